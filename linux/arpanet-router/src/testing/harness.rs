//! The harness for arpanet-testkit's conformance tests of overlays.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arpanet_core::admission::Membership;
use arpanet_core::overlay::{Attachment, NetNamespace, Overlay};
use arpanet_netlink::Namespace;
use arpanet_testkit_base::conformance::{OverlayHarness, PingResult, PingSource};
use async_trait::async_trait;

use super::{ProbeResult, TEST_TIMEOUT, TestBackend, TestContainer, TestHost, probe};

/// Hosts on a switch, for [`conformance::overlay`](arpanet_testkit_base::conformance::overlay).
#[derive(Debug)]
pub struct TestHarness<B: TestBackend> {
    memberships: Vec<Membership>,
    // The tests never call the harness concurrently.
    hosts: tokio::sync::Mutex<Vec<TestHost<B>>>,
    containers: Mutex<Vec<TestContainer>>,
}

impl<B: TestBackend> TestHarness<B> {
    /// Creates a harness.
    #[must_use]
    pub fn new(hosts: Vec<TestHost<B>>) -> Self {
        Self {
            memberships: hosts.iter().map(TestHost::membership).collect(),
            hosts: hosts.into(),
            containers: Mutex::default(),
        }
    }
}

#[async_trait]
impl<B: TestBackend> OverlayHarness for TestHarness<B> {
    fn memberships(&self) -> &[Membership] {
        &self.memberships
    }

    fn overlay(&self, node: usize) -> Arc<dyn Overlay> {
        self.hosts.try_lock().unwrap()[node].overlay.clone()
    }

    fn endpoint(&self, node: usize) -> Option<SocketAddr> {
        Some(self.hosts.try_lock().unwrap()[node].endpoint())
    }

    async fn ping(&self, from: PingSource<'_>, to: Ipv4Addr) -> PingResult {
        let namespace = match from {
            PingSource::Host(node) => self.hosts.lock().await[node].namespace().clone(),
            PingSource::Container(_, attachment) => {
                Namespace::open(path_of(&attachment.namespace)).unwrap()
            }
            _ => unreachable!("unknown source of a ping"),
        };
        let result = tokio::task::spawn_blocking(move || probe(&namespace, to));
        match result.await.unwrap() {
            ProbeResult::Reached => PingResult::Answered,
            ProbeResult::Rejected => PingResult::Rejected,
            ProbeResult::Lost => PingResult::TimedOut,
        }
    }

    fn can_connect(&self) -> bool {
        true
    }

    async fn connects(
        &self,
        client: (usize, &Attachment),
        ip: Ipv4Addr,
        server: (usize, &Attachment),
    ) -> bool {
        let [client, server] =
            [client, server].map(|(_, it)| Namespace::open(path_of(&it.namespace)).unwrap());
        let connect = move || {
            let listener = server
                .run(|| TcpListener::bind("0.0.0.0:0"))
                .unwrap()
                .unwrap();
            let address = (ip, listener.local_addr().unwrap().port()).into();
            let stream =
                client.run(|| TcpStream::connect_timeout(&address, Duration::from_secs(2)));
            stream.unwrap().is_ok()
        };
        tokio::task::spawn_blocking(connect).await.unwrap()
    }

    fn can_crash(&self) -> bool {
        true
    }

    async fn crash(&self, node: usize) {
        self.hosts.lock().await[node].crash_and_restart().await;
    }

    fn can_cut(&self) -> bool {
        true
    }

    async fn cut(&self, node: usize) {
        self.hosts.lock().await[node].set_connected(false).await;
    }

    async fn heal(&self, node: usize) {
        self.hosts.lock().await[node].set_connected(true).await;
    }

    async fn namespace(&self, _: usize) -> Option<NetNamespace> {
        let container = TestContainer::new("container").await;
        let path = container.namespace_path();
        self.containers.lock().unwrap().push(container);
        Some(path)
    }

    async fn remove_namespace(&self, _: usize, namespace: &NetNamespace) {
        let mut containers = self.containers.lock().unwrap();
        containers.retain(|container| container.namespace_path() != *namespace);
    }

    fn host_namespace(&self, node: usize) -> Option<NetNamespace> {
        Some(self.hosts.try_lock().unwrap()[node].namespace_path())
    }

    async fn host_state(&self, node: usize) -> Option<Vec<String>> {
        Some(self.hosts.lock().await[node].leftover_changes().await)
    }

    fn timeout(&self) -> Duration {
        TEST_TIMEOUT
    }
}

fn path_of(namespace: &NetNamespace) -> &PathBuf {
    match namespace {
        NetNamespace::Path(path) => path,
        other => unreachable!("{other:?} was not created by this harness"),
    }
}
