//! Runs the conformance suites of both traits on real Consul agents.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::consul_cluster::{self, ConsulCluster};
use arpanet_consul::{ConsulDiscovery, ConsulKeyValue};
use arpanet_core::admission::Membership;
use arpanet_core::roster::{NodePublicKey, Role, RosterEntry};
use arpanet_core::{Discovery, KeyValue};
use arpanet_testkit::conformance::{self, DiscoveryHarness, KeyValueHarness};
use async_trait::async_trait;

const NODES: u8 = 3;

/// Exceeds the time in which Consul detects a failure on a busy host.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Checks that need capabilities which Consul lacks. The first two register instances in the minority of a partition,
/// which Consul rejects; `live/catalog.rs` tests its behavior.
const SKIPPED: [&str; 17] = [
    "suspends_and_restores_a_disconnected_node",
    "replicates_changes_after_a_reconnect",
    "publishes_replaces_and_retracts_records",
    "acknowledged_records_are_visible_at_once",
    "watches_records_by_prefix",
    "rejects_invalid_records",
    "suspends_the_records_of_a_dead_node",
    "changes_records_after_cancelled_calls",
    "adds_an_admitted_node_to_all_rosters",
    "rejects_taken_addresses_and_names",
    "admits_one_of_two_competing_nodes",
    "removes_a_dead_member_permanently",
    "a_node_can_remove_itself",
    "distributes_a_new_key",
    "returning_members_receive_the_new_key",
    "adopts_one_of_several_independent_keys",
    "rotates_the_key_after_a_removal",
];

struct ConsulDiscoveryHarness {
    cluster: ConsulCluster,
    memberships: Vec<Membership>,
    backends: Mutex<Vec<Arc<ConsulDiscovery>>>,
}

impl ConsulDiscoveryHarness {
    async fn new() -> Self {
        let cluster = ConsulCluster::servers(NODES).await;
        let backends = (0..usize::from(NODES))
            .map(|node| backend(&cluster, node))
            .collect();
        Self {
            cluster,
            memberships: consul_cluster::memberships(NODES),
            backends: Mutex::new(backends),
        }
    }
}

fn backend(cluster: &ConsulCluster, node: usize) -> Arc<ConsulDiscovery> {
    Arc::new(ConsulDiscovery::new(cluster.agents[node].client_config()).unwrap())
}

#[async_trait]
impl DiscoveryHarness for ConsulDiscoveryHarness {
    fn memberships(&self) -> &[Membership] {
        &self.memberships
    }

    fn discovery(&self, node: usize) -> Arc<dyn Discovery> {
        self.backends.lock().unwrap()[node].clone()
    }

    async fn kill(&self, node: usize) {
        self.cluster.agents[node].kill();
        // A killed host also loses the process that uses the agent.
        self.discovery(node).stop().await.unwrap();
    }

    async fn restart(&self, node: usize) {
        self.backends.lock().unwrap()[node] = backend(&self.cluster, node);
        self.cluster.agents[node].start();
        self.cluster.join().await;
    }

    fn joining_node(&self, node: arpanet_core::NodeAddr, name: &str) -> Option<RosterEntry> {
        let name = name.parse().unwrap();
        Some(RosterEntry::new(
            node,
            name,
            Role::Server,
            NodePublicKey::from_bytes([9; 32]),
            9,
        ))
    }

    fn timeout(&self) -> Duration {
        TIMEOUT
    }
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn discovery_conforms_to_its_contract() {
    let report = conformance::discovery(ConsulDiscoveryHarness::new).await;
    eprintln!("{report}");
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|check| check.name()).collect();
    assert_eq!(skipped, SKIPPED);
}

struct ConsulKeyValueHarness(ConsulCluster);

#[async_trait]
impl KeyValueHarness for ConsulKeyValueHarness {
    fn node_count(&self) -> usize {
        self.0.agents.len()
    }

    fn key_value(&self, node: usize) -> Arc<dyn KeyValue> {
        Arc::new(ConsulKeyValue::new(self.0.agents[node].client_config()).unwrap())
    }

    fn can_cut(&self) -> bool {
        true
    }

    async fn cut(&self, node: usize) {
        self.0.cut(node).await;
    }

    async fn heal(&self, node: usize) {
        self.0.heal(node).await;
    }

    fn timeout(&self) -> Duration {
        TIMEOUT
    }
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn key_value_conforms_to_its_contract() {
    let report =
        conformance::key_value(async || ConsulKeyValueHarness(ConsulCluster::servers(NODES).await))
            .await;
    eprintln!("{report}");
    report.assert_passed();
    assert_eq!(report.skipped().count(), 0);
}
