//! Runs the conformance suite for runtimes on real engines.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arpanet_core::Runtime;
use arpanet_core::runtime::{ContainerState, RestartPolicy};
use arpanet_docker::{DockerConfig, DockerRuntime};
use arpanet_lab::{DockerVariant, IMAGE};
use arpanet_test_support::registry::TestRegistry;
use arpanet_testkit::conformance::{self, RuntimeHarness};
use async_trait::async_trait;

use crate::engines::{EngineFixture, shell};

/// A host with an engine and a registry.
struct EngineHost {
    registry: TestRegistry,
    config: DockerConfig,
    /// The runtime of the current process. It is shared, because Podman takes a second to negotiate its version.
    runtime: Mutex<Arc<DockerRuntime>>,
}

struct DockerHarness {
    host: Arc<EngineHost>,
    number: usize,
}

#[async_trait]
impl RuntimeHarness for DockerHarness {
    fn runtime(&self) -> Arc<dyn Runtime> {
        let runtime = self.host.runtime.lock().unwrap();
        Arc::clone(&*runtime) as Arc<dyn Runtime>
    }

    fn image(&self) -> Option<String> {
        Some(IMAGE.to_owned())
    }

    fn remote_image(&self) -> Option<String> {
        let name = format!("conformance-{}:1", self.number);
        Some(self.host.registry.image(&name))
    }

    fn unknown_image(&self) -> Option<String> {
        Some(self.host.registry.image("nonexistent:1"))
    }

    fn can_crash(&self) -> bool {
        true
    }

    async fn crash(&self) {
        let runtime = DockerRuntime::open(self.host.config.clone()).unwrap();
        *self.host.runtime.lock().unwrap() = Arc::new(runtime);
    }
}

/// Runs the whole suite, and checks that nothing was skipped.
async fn run_conformance_suite(fixture: &EngineFixture) {
    let directory = tempfile::tempdir().unwrap();
    let labels = directory.path().join("labels.json");
    let config = fixture.config.clone().labels(labels);
    let host = Arc::new(EngineHost {
        registry: TestRegistry::serve(&fixture.engine.namespace().unwrap()).await,
        runtime: Mutex::new(Arc::new(DockerRuntime::open(config.clone()).unwrap())),
        config,
    });
    let harness_count = AtomicUsize::new(0);
    let report = conformance::runtime(|| async {
        let number = harness_count.fetch_add(1, Ordering::Relaxed);
        let host = Arc::clone(&host);
        DockerHarness { host, number }
    })
    .await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|check| check.name()).collect();
    assert_eq!(skipped, [""; 0]);
}

#[arpanet_live::needs(docker, current-docker)]
#[tokio::test(flavor = "multi_thread")]
async fn current_docker_with_the_containerd_image_store_passes_the_conformance_suite() {
    run_conformance_suite(&EngineFixture::start().await).await;
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn installed_docker_passes_the_conformance_suite() {
    run_conformance_suite(&EngineFixture::start_variant(DockerVariant::default()).await).await;
}

#[arpanet_live::needs(podman)]
#[tokio::test(flavor = "multi_thread")]
async fn podman_passes_the_conformance_suite() {
    run_conformance_suite(&EngineFixture::start_podman().await).await;
}

/// Podman before 5 cannot change the restart policy of an existing container.
#[arpanet_live::needs(podman)]
#[tokio::test(flavor = "multi_thread")]
async fn podman_stops_and_restarts_a_container_with_restart_policy_always() {
    let fixture = EngineFixture::start_podman().await;
    let runtime = &fixture.runtime;
    let mut spec = shell("always", "exec sleep 600");
    spec.restart = RestartPolicy::Always;
    spec.stop_grace = Some(Duration::ZERO);
    let name = runtime.create(&spec).await.unwrap().name;
    for _ in 0..2 {
        runtime.start(&name).await.unwrap();
        let running = runtime.inspect(&name).await.unwrap().state;
        assert_eq!(running, ContainerState::Running);
        for _ in 0..2 {
            assert_eq!(runtime.stop(&name).await.unwrap(), 137);
        }
    }
    runtime.remove(&name).await.unwrap();
}
