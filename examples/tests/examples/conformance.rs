//! Tests the discovery backend with the conformance suite.

use std::sync::Arc;

use arpanet_core::Discovery;
use arpanet_core::admission::Membership;
use arpanet_testkit::conformance::{self, DiscoveryHarness};
use arpanet_testkit::simulation::World;
use async_trait::async_trait;
use examples::directory::DirectoryDiscovery;

/// Uses a temporary directory, which is removed at the end.
struct DirectoryHarness {
    _directory: tempfile::TempDir,
    memberships: Vec<Membership>,
    nodes: Vec<Arc<dyn Discovery>>,
}

impl DirectoryHarness {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        // The simulation only creates the memberships.
        let memberships = World::new(1).memberships(3).await.unwrap();
        let node = |_| Arc::new(DirectoryDiscovery::new(directory.path())) as Arc<dyn Discovery>;
        let nodes = (0..3).map(node).collect();
        Self {
            _directory: directory,
            memberships,
            nodes,
        }
    }
}

#[async_trait]
impl DiscoveryHarness for DirectoryHarness {
    fn memberships(&self) -> &[Membership] {
        &self.memberships
    }

    fn discovery(&self, node: usize) -> Arc<dyn Discovery> {
        Arc::clone(&self.nodes[node])
    }

    async fn kill(&self, node: usize) {
        // The node's file remains, without heartbeats.
        self.nodes[node].stop().await.unwrap();
    }

    async fn restart(&self, _: usize) {}
}

#[tokio::test(start_paused = true)]
async fn directory_discovery_passes_the_suite() {
    let report = conformance::discovery(DirectoryHarness::new).await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|check| check.name()).collect();
    assert!(skipped.contains(&"adds_an_admitted_node_to_all_rosters"));
    assert!(report.tests().len() - skipped.len() > 30, "{report}");
}
