//! The conformance suite for [`Discovery`].

mod admission;
mod catalog;
mod keys;
mod lifecycle;
mod records;
mod recovery;
mod watches;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::contract_test::{ContractTest, TestResult, ensure, expect_eq, retry_until, run_test};
use super::report::SuiteReport;
use super::watched::Watched;
use arpanet_core::admission::Membership;
use arpanet_core::discovery::{Health, Instance, Member, MemberState, Selector};
use arpanet_core::roster::RosterEntry;
use arpanet_core::{Discovery, InstanceId, NodeAddr, ServiceName};

/// Provides at least three nodes of one cluster for testing a [`Discovery`] backend. None of them is started.
#[async_trait]
pub trait DiscoveryHarness: Send + Sync + 'static {
    /// Returns the membership of each node. All have the same roster.
    fn memberships(&self) -> &[Membership];

    /// Returns the backend of a node. It is the same for all calls until [`restart`](Self::restart).
    fn discovery(&self, node: usize) -> Arc<dyn Discovery>;

    /// Kills a node's process, as in a power failure. The suite calls [`restart`](Self::restart) before it kills the
    /// node again.
    async fn kill(&self, node: usize);

    /// Creates a new process for a killed node with the same disk content, without starting the backend.
    async fn restart(&self, node: usize);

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

    /// Creates the roster entry of a joining node with a new public key, the first logical time and the first
    /// generation. Returns `None` if the harness does not support it.
    fn joining_node(&self, node: NodeAddr, name: &str) -> Option<RosterEntry> {
        let _ = (node, name);
        None
    }

    /// Returns the time limit for results without a specified time.
    fn timeout(&self) -> Duration {
        Duration::from_secs(15)
    }
}

type Harness = dyn DiscoveryHarness;

/// Tests a [`Discovery`] backend. `make` creates a harness for each test.
pub async fn discovery<F: Future<Output: DiscoveryHarness>>(make: impl Fn() -> F) -> SuiteReport {
    let mut report = SuiteReport::new("discovery");
    for test in SUITE.iter().copied().flatten() {
        let harness: &Harness = &make().await;
        report.backend = harness.discovery(0).name();
        // A test waits several times.
        let limit = harness.timeout() * 8;
        report.tests.push(run_test(test, harness, limit).await);
    }
    report
}

const SUITE: &[&[ContractTest<Harness>]] = &[
    lifecycle::TESTS,
    catalog::TESTS,
    watches::TESTS,
    records::TESTS,
    admission::TESTS,
    keys::TESTS,
    recovery::TESTS,
];

fn needs_records(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.discovery(0).capabilities().records;
    (!is_supported).then_some("the backend does not support records")
}

fn needs_admission(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.discovery(0).capabilities().admission;
    let node = NodeAddr::from_index(1)?;
    match harness.joining_node(node, "applicant") {
        _ if !is_supported => Some("the backend does not support admission"),
        None => Some("the harness creates no joining nodes"),
        Some(_) => None,
    }
}

fn needs_cuts(harness: &Harness) -> Option<&'static str> {
    (!harness.can_cut()).then_some("the harness cannot disconnect nodes")
}

fn node_addr(harness: &Harness, node: usize) -> NodeAddr {
    harness.memberships()[node].local_node.node
}

/// Starts a node whose overlay is connected.
async fn start_node(harness: &Harness, node: usize) -> arpanet_core::Result<()> {
    let discovery = harness.discovery(node);
    discovery.start(&harness.memberships()[node]).await?;
    discovery.start_after_overlay(false).await
}

/// Starts all nodes and waits until they see each other.
async fn start_all(harness: &Harness) -> TestResult {
    let count = harness.memberships().len();
    ensure!(count >= 3, "the harness has fewer than three nodes");
    for node in 0..count {
        start_node(harness, node).await?;
    }
    for observer in 0..count {
        for other in 0..count {
            wait_for_member(harness, observer, other, MemberState::Alive).await?;
        }
    }
    Ok(())
}

fn service(name: &str) -> TestResult<ServiceName> {
    Ok(name.parse()?)
}

/// Creates an instance of a node. Its id and service contain `name`.
fn instance(harness: &Harness, at: usize, name: &str) -> TestResult<Instance> {
    let at = node_addr(harness, at);
    let [a, b] = at.octets();
    let (id, ip) = (format!("{at}:{name}").parse()?, Ipv4Addr::new(10, 1, a, b));
    Ok(Instance::new(id, service(name)?, ip, 80, at))
}

/// Creates an [`instance`] and registers it on its node.
async fn register(harness: &Harness, at: usize, name: &str) -> TestResult<Instance> {
    let instance = instance(harness, at, name)?;
    harness.discovery(at).register(instance.clone()).await?;
    Ok(instance)
}

/// Checks that a node finds exactly these instances.
async fn check_lookup(
    harness: &Harness,
    observer: usize,
    name: &str,
    expected: &[&Instance],
) -> TestResult {
    let found = harness.discovery(observer).lookup(&service(name)?).await?;
    let found: Vec<&Instance> = found.iter().collect();
    expect_eq(&format!("{name} on node {observer}"), found, expected)
}

/// Repeats the check until it passes.
async fn wait_for_lookup(
    harness: &Harness,
    observer: usize,
    name: &str,
    expected: &[&Instance],
) -> TestResult {
    let check = async || check_lookup(harness, observer, name, expected).await;
    retry_until(harness.timeout(), check).await
}

/// Waits until every node finds exactly these instances.
async fn wait_for_all_lookups(harness: &Harness, name: &str, expected: &[&Instance]) -> TestResult {
    for observer in 0..harness.memberships().len() {
        wait_for_lookup(harness, observer, name, expected).await?;
    }
    Ok(())
}

/// Returns a member as seen by another one.
async fn member(harness: &Harness, observer: usize, other: usize) -> TestResult<Option<Member>> {
    let mut members = harness.discovery(observer).members().await?.into_iter();
    Ok(members.find(|member| member.node == node_addr(harness, other)))
}

/// Checks the state of a member as seen by another one.
async fn check_member(
    harness: &Harness,
    observer: usize,
    other: usize,
    state: MemberState,
) -> TestResult {
    let found = member(harness, observer, other).await?;
    let what = format!("node {other} as seen by node {observer}");
    expect_eq(&what, found.map(|member| member.state), Some(state))
}

/// Repeats the check until it passes.
async fn wait_for_member(
    harness: &Harness,
    observer: usize,
    other: usize,
    state: MemberState,
) -> TestResult {
    let check = async || check_member(harness, observer, other, state).await;
    retry_until(harness.timeout(), check).await
}

type Instances = Watched<InstanceId, Instance>;

async fn watch(harness: &Harness, observer: usize, selector: Selector) -> TestResult<Instances> {
    let watch = harness.discovery(observer).watch(selector).await?;
    Watched::new(watch, harness.timeout()).await
}

impl Instances {
    async fn wait_for_health(&mut self, instance: &Instance, health: Health) -> TestResult {
        self.wait_for(&instance.id, |found| found.health, Some(health))
            .await
    }

    async fn wait_for_removal(&mut self, instance: &Instance) -> TestResult {
        self.wait_for(&instance.id, Instance::clone, None).await
    }
}

#[test]
fn every_test_quotes_the_contract() {
    let source = include_str!("../../../../../arpanet-core/src/layers/discovery/mod.rs");
    super::contract_test::assert_quoted(source, SUITE);
}
