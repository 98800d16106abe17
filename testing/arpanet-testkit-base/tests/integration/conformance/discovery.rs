//! Tests of the conformance suite for discovery.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};

use arpanet_core::admission::Membership;
use arpanet_core::discovery::{DiscoveryCapabilities, LayeredDiscovery};
use arpanet_core::roster::{NodePublicKey, Role, RosterEntry};
use arpanet_core::{Discovery, NodeAddr};
use arpanet_testkit_base::conformance::{self, DiscoveryHarness, SuiteReport};
use arpanet_testkit_base::simulation::World;
use async_trait::async_trait;

use crate::conformance::defective::{Defective, assert_detected};
use crate::conformance::defective_discovery::{DEFECTS, DiscoveryDefect};

const ALL_FEATURES: DiscoveryCapabilities = DiscoveryCapabilities::all().with_key_rotation();

struct SimulatedDiscovery {
    world: World,
    memberships: Vec<Membership>,
    capabilities: DiscoveryCapabilities,
    defect: Option<DiscoveryDefect>,
    joining_nodes: AtomicU8,
}

impl SimulatedDiscovery {
    async fn new(capabilities: DiscoveryCapabilities, defect: Option<DiscoveryDefect>) -> Self {
        let world = World::new(1);
        let memberships = world.memberships(3).await.unwrap();
        Self {
            world,
            memberships,
            capabilities,
            defect,
            joining_nodes: Default::default(),
        }
    }

    fn node(&self, node: usize) -> NodeAddr {
        self.memberships[node].local_node.node
    }
}

#[async_trait]
impl DiscoveryHarness for SimulatedDiscovery {
    fn memberships(&self) -> &[Membership] {
        &self.memberships
    }

    fn discovery(&self, node: usize) -> Arc<dyn Discovery> {
        let discovery = self.world.discovery(self.node(node));
        let inner = discovery.with_capabilities(self.capabilities);
        match self.defect {
            Some(defect) => Arc::new(Defective { inner, defect }),
            None => Arc::new(inner),
        }
    }

    async fn kill(&self, node: usize) {
        self.world.power_off(self.node(node));
    }

    async fn restart(&self, node: usize) {
        self.world.power_on(self.node(node));
    }

    fn can_cut(&self) -> bool {
        true
    }

    async fn cut(&self, node: usize) {
        self.world.cut(self.node(node));
    }

    async fn heal(&self, node: usize) {
        self.world.heal(self.node(node));
    }

    fn joining_node(&self, node: NodeAddr, name: &str) -> Option<RosterEntry> {
        let number = self.joining_nodes.fetch_add(1, Ordering::Relaxed);
        let public_key = NodePublicKey::from_bytes([200 + number; 32]);
        let name = name.parse().unwrap();
        Some(RosterEntry::new(node, name, Role::Server, public_key, 1))
    }
}

async fn report(
    capabilities: DiscoveryCapabilities,
    defect: Option<DiscoveryDefect>,
) -> SuiteReport {
    conformance::discovery(|| SimulatedDiscovery::new(capabilities, defect)).await
}

#[tokio::test(start_paused = true)]
async fn simulation_passes_the_suite() {
    let report = report(ALL_FEATURES, None).await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|test| test.name()).collect();
    assert_eq!(skipped, ["missing_key_rotation_returns_unsupported"]);
    assert!(report.tests().len() > 40);
}

/// Uses separate simulations for members and instances. Hosts fail in both at the same time.
struct LayeredDiscoveryHarness {
    members: SimulatedDiscovery,
    catalog: SimulatedDiscovery,
    layered: Mutex<BTreeMap<usize, Arc<LayeredDiscovery>>>,
}

#[async_trait]
impl DiscoveryHarness for LayeredDiscoveryHarness {
    fn memberships(&self) -> &[Membership] {
        self.members.memberships()
    }

    fn discovery(&self, node: usize) -> Arc<dyn Discovery> {
        let mut layered = self.layered.lock().unwrap();
        let discovery = layered.entry(node).or_insert_with(|| {
            let (members, catalog) = (&self.members, &self.catalog);
            let layered = LayeredDiscovery::new(members.discovery(node), catalog.discovery(node));
            Arc::new(layered)
        });
        Arc::clone(discovery) as _
    }

    async fn kill(&self, node: usize) {
        self.members.kill(node).await;
        self.catalog.kill(node).await;
        self.layered.lock().unwrap().remove(&node);
    }

    async fn restart(&self, node: usize) {
        self.members.restart(node).await;
        self.catalog.restart(node).await;
    }

    fn can_cut(&self) -> bool {
        true
    }

    async fn cut(&self, node: usize) {
        self.members.cut(node).await;
        self.catalog.cut(node).await;
    }

    async fn heal(&self, node: usize) {
        self.members.heal(node).await;
        self.catalog.heal(node).await;
    }

    fn joining_node(&self, node: NodeAddr, name: &str) -> Option<RosterEntry> {
        self.members.joining_node(node, name)
    }
}

#[tokio::test(start_paused = true)]
async fn layered_discovery_passes_the_suite() {
    let limited = DiscoveryCapabilities::all()
        .without_records()
        .without_admission();
    let report = conformance::discovery(async || LayeredDiscoveryHarness {
        members: SimulatedDiscovery::new(ALL_FEATURES, None).await,
        catalog: SimulatedDiscovery::new(limited, None).await,
        layered: Mutex::default(),
    })
    .await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|test| test.name()).collect();
    assert_eq!(skipped, ["missing_key_rotation_returns_unsupported"]);
}

#[tokio::test(start_paused = true)]
async fn skips_and_reports_unsupported_features() {
    let limited = DiscoveryCapabilities::all()
        .without_records()
        .without_admission();
    let report = report(limited, None).await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|test| test.name()).collect();
    assert!(skipped.contains(&"rejects_invalid_records"), "{report}");
    assert!(skipped.contains(&"a_node_can_remove_itself"), "{report}");
    assert!(!skipped.contains(&"missing_features_return_unsupported"));
    assert!(skipped.contains(&"distributes_a_new_key"));
    assert!(!skipped.contains(&"missing_key_rotation_returns_unsupported"));
    assert!(
        report
            .to_string()
            .contains("skipped rejects_invalid_records: the backend does not support records")
    );
}

#[tokio::test(start_paused = true)]
async fn detects_every_defect() {
    assert_detected(DEFECTS, |defect| report(ALL_FEATURES, Some(defect))).await;
}
