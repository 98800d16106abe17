//! Tests of the conformance suite for runtimes.

use std::sync::Arc;

use arpanet_core::runtime::RuntimeCapabilities;
use arpanet_core::{Cluster, Runtime};
use arpanet_testkit_base::conformance::{self, RuntimeHarness, SuiteReport, TestProgram};
use arpanet_testkit_base::simulation::World;
use async_trait::async_trait;

use crate::conformance::defective::{Defective, assert_detected};
use crate::conformance::defective_runtime::{DEFECTS, RuntimeDefect};

const ALL_FEATURES: RuntimeCapabilities = RuntimeCapabilities::all()
    .with_mounts()
    .with_ports()
    .with_limits();

struct SimulatedRuntime {
    world: World,
    capabilities: RuntimeCapabilities,
    defect: Option<RuntimeDefect>,
}

#[async_trait]
impl RuntimeHarness for SimulatedRuntime {
    fn runtime(&self) -> Arc<dyn Runtime> {
        let runtime = self.world.runtime("0.1");
        let inner = runtime.with_capabilities(self.capabilities);
        match self.defect {
            Some(defect) => Arc::new(Defective { inner, defect }),
            None => Arc::new(inner),
        }
    }

    fn image(&self) -> Option<String> {
        self.capabilities.images.then(|| "busybox".to_owned())
    }

    fn remote_image(&self) -> Option<String> {
        self.capabilities.images.then(|| "nginx:1".to_owned())
    }

    fn unknown_image(&self) -> Option<String> {
        self.capabilities.images.then(|| "nonexistent:1".to_owned())
    }

    fn command(&self, program: TestProgram<'_>) -> Vec<String> {
        match program {
            TestProgram::Wait => vec!["wait".to_owned()],
            TestProgram::IgnoreTerm => vec!["ignore-term".to_owned()],
            TestProgram::Exit(code) => vec!["exit".to_owned(), code.to_string()],
            TestProgram::Print(out, err) => {
                vec!["print-both".to_owned(), out.to_owned(), err.to_owned()]
            }
            TestProgram::Lines(count) => vec!["lines".to_owned(), count.to_string()],
            TestProgram::Env(name) => vec!["env".to_owned(), name.to_owned()],
            TestProgram::Cat => vec!["cat".to_owned()],
            TestProgram::Servers => vec!["servers".to_owned()],
            TestProgram::Missing => vec!["/nonexistent/program".to_owned()],
            _ => unreachable!("no other programs are known"),
        }
    }

    fn can_crash(&self) -> bool {
        true
    }

    async fn crash(&self) {
        self.world.kill_agent("0.1");
    }
}

async fn report(capabilities: RuntimeCapabilities, defect: Option<RuntimeDefect>) -> SuiteReport {
    conformance::runtime(|| async move {
        SimulatedRuntime {
            world: World::new(1),
            capabilities,
            defect,
        }
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn simulation_passes_the_suite() {
    let report = report(ALL_FEATURES, None).await;
    report.assert_passed();
    assert_eq!(report.skipped().count(), 0, "{report}");
    assert!(report.tests().len() > 30);
}

#[tokio::test(start_paused = true)]
async fn skips_and_reports_unsupported_features() {
    let limited = RuntimeCapabilities::all()
        .without_images()
        .without_exec()
        .without_relabel()
        .without_resolver();
    let report = report(limited, None).await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|test| test.name()).collect();
    assert!(skipped.contains(&"reports_a_missing_command"), "{report}");
    assert!(
        skipped.contains(&"does_not_pull_existing_images"),
        "{report}"
    );
    assert!(!skipped.contains(&"missing_features_return_unsupported"));
}

#[tokio::test(start_paused = true)]
async fn detects_every_defect() {
    assert_detected(DEFECTS, |defect| report(ALL_FEATURES, Some(defect))).await;
}

/// The runtime of node 0.1, as node 0.2 calls it.
struct RemoteRuntime {
    local: SimulatedRuntime,
    nodes: Vec<Cluster>,
}

#[async_trait]
impl RuntimeHarness for RemoteRuntime {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(self.nodes[1].on(self.nodes[0].local_node()))
    }

    fn image(&self) -> Option<String> {
        self.local.image()
    }

    fn remote_image(&self) -> Option<String> {
        self.local.remote_image()
    }

    fn unknown_image(&self) -> Option<String> {
        self.local.unknown_image()
    }

    fn command(&self, program: TestProgram<'_>) -> Vec<String> {
        self.local.command(program)
    }
}

#[tokio::test(start_paused = true)]
async fn the_runtime_of_another_node_passes() {
    let report = conformance::runtime(|| async {
        let (world, nodes) = World::with_clusters(2).await;
        let local = SimulatedRuntime {
            world,
            capabilities: ALL_FEATURES,
            defect: None,
        };
        RemoteRuntime { local, nodes }
    });
    report.await.assert_passed();
}
