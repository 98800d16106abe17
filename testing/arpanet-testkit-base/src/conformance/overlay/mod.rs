//! The conformance suite for [`Overlay`].

mod containers;
mod endpoints;
mod ingress;
mod isolation;
mod lifecycle;
mod peers;
mod replacements;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::contract_test::{ContractTest, TestResult, Violation, ensure, retry_until, run_test};
use super::report::SuiteReport;
use arpanet_core::admission::Membership;
use arpanet_core::overlay::{Announcement, AttachAddr, Attachment, NetNamespace, PeerSpec};
use arpanet_core::{AppAddr, ContainerName, NodeAddr, Overlay, Result};

/// The source of a ping.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum PingSource<'a> {
    /// The host of a node.
    Host(usize),
    /// An attached container on a node.
    Container(usize, &'a Attachment),
}

/// The result of a ping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum PingResult {
    /// The destination responded.
    Answered,
    /// The ping was rejected, or the destination was reported as unreachable within 1.2 s.
    Rejected,
    /// There was no response.
    TimedOut,
}

const ANSWERED: &[PingResult] = &[PingResult::Answered];
const UNREACHABLE: &[PingResult] = &[PingResult::Rejected, PingResult::TimedOut];

/// Provides at least three nodes of one cluster for testing an [`Overlay`] backend. None of them is launched.
#[async_trait]
pub trait OverlayHarness: Send + Sync + 'static {
    /// Returns the membership of each node. All have the same roster.
    fn memberships(&self) -> &[Membership];

    /// Returns the backend of a node. It is the same for all calls until [`crash`](Self::crash).
    fn overlay(&self, node: usize) -> Arc<dyn Overlay>;

    /// Returns the endpoint of a node on the underlay.
    fn endpoint(&self, node: usize) -> Option<SocketAddr>;

    /// Sends a ping. Gives up after 2 s.
    async fn ping(&self, from: PingSource<'_>, to: Ipv4Addr) -> PingResult;

    /// Whether the harness supports [`crash`](Self::crash).
    fn can_crash(&self) -> bool {
        false
    }

    /// Kills a node's process and creates a new one, without launching the overlay.
    async fn crash(&self, node: usize) {
        let _ = node;
    }

    /// Whether the harness supports [`cut`](Self::cut) and [`heal`](Self::heal).
    fn can_cut(&self) -> bool {
        false
    }

    /// Disconnects a node from the underlay.
    async fn cut(&self, node: usize) {
        let _ = node;
    }

    /// Reconnects a node to the underlay.
    async fn heal(&self, node: usize) {
        let _ = node;
    }

    /// Creates a network namespace for a container on a node's host. Returns `None` if the harness does not support it.
    async fn namespace(&self, node: usize) -> Option<NetNamespace> {
        let _ = node;
        None
    }

    /// Removes a namespace, as when its container ends.
    async fn remove_namespace(&self, node: usize, namespace: &NetNamespace) {
        let _ = (node, namespace);
    }

    /// Returns the host's own namespace, in which no address may be attached.
    fn host_namespace(&self, node: usize) -> Option<NetNamespace> {
        let _ = node;
        None
    }

    /// Returns a comparable description of everything that the backend can change on a host. Returns `None` if the
    /// harness does not support it.
    async fn host_state(&self, node: usize) -> Option<Vec<String>> {
        let _ = node;
        None
    }

    /// Whether the harness supports [`connects`](Self::connects).
    fn can_connect(&self) -> bool {
        false
    }

    /// Whether a new TCP connection from the container `client` to `ip` reaches the container `server`. Gives up after 2 s.
    ///
    /// Each container comes with its node. The harness chooses the port, and listens on it in the server's namespace.
    async fn connects(
        &self,
        client: (usize, &Attachment),
        ip: Ipv4Addr,
        server: (usize, &Attachment),
    ) -> bool {
        let _ = (client, ip, server);
        false
    }

    /// Returns the time limit for results without a specified time.
    fn timeout(&self) -> Duration {
        Duration::from_secs(15)
    }
}

type Harness = dyn OverlayHarness;

/// Tests an [`Overlay`] backend. `make` creates a harness for each test.
pub async fn overlay<F: Future<Output: OverlayHarness>>(make: impl Fn() -> F) -> SuiteReport {
    let mut report = SuiteReport::new("overlay");
    for test in SUITE.iter().copied().flatten() {
        let harness: &Harness = &make().await;
        report.backend = harness.overlay(0).name();
        // A test waits several times.
        let limit = harness.timeout() * 8;
        report.tests.push(run_test(test, harness, limit).await);
    }
    report
}

const SUITE: &[&[ContractTest<Harness>]] = &[
    lifecycle::TESTS,
    peers::TESTS,
    containers::TESTS,
    isolation::TESTS,
    replacements::TESTS,
    endpoints::TESTS,
    ingress::TESTS,
];

fn needs_attach(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.overlay(0).capabilities().attach;
    (!is_supported).then_some("the backend does not support attaching containers")
}

fn needs_isolation(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.overlay(0).capabilities().isolation;
    needs_attach(harness).or((!is_supported).then_some("the backend does not support isolation"))
}

fn needs_crashes(harness: &Harness) -> Option<&'static str> {
    (!harness.can_crash()).then_some("the harness cannot kill a process")
}

fn needs_cuts(harness: &Harness) -> Option<&'static str> {
    (!harness.can_cut()).then_some("the harness cannot disconnect nodes")
}

fn node_addr(harness: &Harness, node: usize) -> NodeAddr {
    harness.memberships()[node].local_node.node
}

fn host_ip(harness: &Harness, node: usize) -> Ipv4Addr {
    node_addr(harness, node).overlay()
}

async fn wait_reachable(harness: &Harness, from: usize, to: usize, limit: Duration) -> Result<()> {
    let peer = node_addr(harness, to);
    harness.overlay(from).wait_reachable(peer, limit).await
}

/// Returns the peer configuration of a node.
fn peer(harness: &Harness, of: usize, announcement: &Announcement) -> PeerSpec {
    PeerSpec::new(
        node_addr(harness, of),
        harness.endpoint(of),
        announcement.clone(),
    )
}

/// Launches all nodes and returns their announcements.
async fn launch_all(harness: &Harness) -> TestResult<Vec<Announcement>> {
    ensure!(
        harness.memberships().len() >= 3,
        "the harness has fewer than three nodes"
    );
    let mut announcements = Vec::new();
    for (node, membership) in harness.memberships().iter().enumerate() {
        announcements.push(harness.overlay(node).launch(membership).await?);
    }
    Ok(announcements)
}

/// Configures all peers on all nodes, with their container addresses.
async fn configure_peers(
    harness: &Harness,
    announcements: &[Announcement],
    allowed_ips: &[(usize, AppAddr)],
) -> TestResult {
    for (other, announcement) in announcements.iter().enumerate() {
        let addrs = allowed_ips
            .iter()
            .filter(|(holder, _)| *holder == other)
            .map(|(_, addr)| *addr)
            .collect();
        let spec = peer(harness, other, announcement).with_allowed_ips(addrs);
        for observer in (0..announcements.len()).filter(|observer| *observer != other) {
            harness.overlay(observer).connect(spec.clone()).await?;
        }
    }
    Ok(())
}

/// Launches all nodes and waits until they are connected.
async fn connect_all(harness: &Harness) -> TestResult<Vec<Announcement>> {
    let announcements = launch_all(harness).await?;
    configure_peers(harness, &announcements, &[]).await?;
    for observer in 0..announcements.len() {
        for other in (0..announcements.len()).filter(|other| *other != observer) {
            wait_reachable(harness, observer, other, harness.timeout()).await?;
        }
    }
    Ok(announcements)
}

/// Creates a network namespace and an attachment for it.
async fn new_container(
    harness: &Harness,
    at: usize,
    name: &str,
    addr: AttachAddr,
) -> TestResult<Attachment> {
    let name: ContainerName = name.parse()?;
    let namespace = harness.namespace(at).await;
    let namespace = namespace.ok_or_else(|| Violation::new("the harness creates no namespaces"))?;
    Ok(Attachment::new(name, namespace, addr))
}

fn app(text: &str) -> TestResult<AppAddr> {
    Ok(text.parse()?)
}

/// Parses an address that is known to be valid.
fn ip(text: &str) -> Ipv4Addr {
    text.parse()
        .unwrap_or_else(|_| unreachable!("{text} is an address"))
}

/// Creates a container and attaches an application address to it.
async fn attach_container(
    harness: &Harness,
    at: usize,
    name: &str,
    addr: &str,
) -> TestResult<Attachment> {
    let container = new_container(harness, at, name, AttachAddr::Application(app(addr)?)).await?;
    harness.overlay(at).attach(&container).await?;
    Ok(container)
}

/// Checks the result of a ping.
async fn check_ping(
    harness: &Harness,
    from: PingSource<'_>,
    to: Ipv4Addr,
    expected: &[PingResult],
) -> TestResult {
    let ping = harness.ping(from, to).await;
    ensure!(
        expected.contains(&ping),
        "a ping from {from:?} to {to} is {ping:?} instead of {:?}",
        expected[0]
    );
    Ok(())
}

/// Repeats the check until it passes.
async fn wait_for_ping(
    harness: &Harness,
    from: PingSource<'_>,
    to: Ipv4Addr,
    expected: &[PingResult],
) -> TestResult {
    let check = async || check_ping(harness, from, to, expected).await;
    retry_until(harness.timeout(), check).await
}

#[test]
fn every_test_quotes_the_contract() {
    let source = include_str!("../../../../../arpanet-core/src/layers/overlay.rs");
    super::contract_test::assert_quoted(source, SUITE);
}
