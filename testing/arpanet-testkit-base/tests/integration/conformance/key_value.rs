//! Tests of the conformance suite for key-value stores.

use std::sync::Arc;

use arpanet_core::KeyValue;
use arpanet_testkit_base::conformance::{self, KeyValueHarness, SuiteReport};
use arpanet_testkit_base::simulation::World;
use async_trait::async_trait;

use crate::conformance::defective::{Defective, assert_detected};
use crate::conformance::defective_key_value::{DEFECTS, KeyValueDefect};

const NODES: [&str; 3] = ["0.1", "0.2", "0.3"];

struct SimulatedKeyValue {
    world: World,
    defect: Option<KeyValueDefect>,
}

#[async_trait]
impl KeyValueHarness for SimulatedKeyValue {
    fn node_count(&self) -> usize {
        NODES.len()
    }

    fn key_value(&self, node: usize) -> Arc<dyn KeyValue> {
        let inner = self.world.key_value(NODES[node]);
        match self.defect {
            Some(defect) => Arc::new(Defective { inner, defect }),
            None => Arc::new(inner),
        }
    }

    fn can_cut(&self) -> bool {
        true
    }

    async fn cut(&self, node: usize) {
        self.world.cut(NODES[node]);
    }

    async fn heal(&self, node: usize) {
        self.world.heal(NODES[node]);
    }
}

async fn report(defect: Option<KeyValueDefect>) -> SuiteReport {
    conformance::key_value(|| async move {
        let world = World::new(1);
        for node in NODES {
            // Creates the host.
            let _ = world.host(node);
        }
        SimulatedKeyValue { world, defect }
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn simulation_passes_the_suite() {
    let report = report(None).await;
    report.assert_passed();
    assert_eq!(report.skipped().count(), 0, "{report}");
    assert!(report.tests().len() > 20);
}

#[tokio::test(start_paused = true)]
async fn detects_every_defect() {
    assert_detected(DEFECTS, |defect| report(Some(defect))).await;
}
