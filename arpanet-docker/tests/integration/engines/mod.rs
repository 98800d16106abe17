//! Fixtures for tests with real engines.

use std::time::Duration;

use arpanet_core::runtime::ContainerSpec;
use arpanet_docker::{DockerConfig, DockerRuntime};
use arpanet_lab::{DockerVariant, Engine, IMAGE};
use arpanet_testkit::prerequisites;

/// Returns the Docker engine of `ARPANET_DOCKER` with the containerd image store, or else the installed one.
pub(crate) fn default_variant() -> DockerVariant {
    match prerequisites::current_docker() {
        None => DockerVariant::default(),
        current => DockerVariant::new(current).with_containerd_image_store(),
    }
}

/// Starts the [default](default_variant) engine.
pub(crate) async fn start_docker() -> Engine {
    Engine::start_variant(default_variant()).await.unwrap()
}

/// Splits a command line as a shell does. `$IMAGE` stands for the image of the lab.
pub(crate) fn arguments(line: &str) -> Vec<String> {
    shlex::split(&line.replace("$IMAGE", IMAGE)).unwrap()
}

/// Returns the spec of a container that runs a shell script.
pub(crate) fn shell(name: &str, script: &str) -> ContainerSpec {
    let mut spec = ContainerSpec::image(IMAGE).named(name.parse().unwrap());
    spec.command = ["sh", "-c", script].map(str::to_owned).to_vec();
    spec
}

/// Waits for a future, and fails with this message after the time limit.
pub(crate) async fn within<T>(
    limit: Duration,
    failure: &str,
    future: impl Future<Output = T>,
) -> T {
    tokio::time::timeout(limit, future).await.expect(failure)
}

/// An engine with a runtime.
pub(crate) struct EngineFixture {
    pub(crate) engine: Engine,
    pub(crate) config: DockerConfig,
    pub(crate) runtime: DockerRuntime,
}

impl EngineFixture {
    /// Starts Docker.
    pub(crate) async fn start() -> Self {
        Self::start_variant(default_variant()).await
    }

    /// Starts a variant of Docker.
    pub(crate) async fn start_variant(variant: DockerVariant) -> Self {
        Self::connect(Engine::start_variant(variant).await.unwrap()).await
    }

    /// Starts Podman.
    pub(crate) async fn start_podman() -> Self {
        Self::connect(Engine::start_podman().await.unwrap()).await
    }

    async fn connect(engine: Engine) -> Self {
        let config = DockerConfig::default().socket(engine.socket());
        Self {
            runtime: DockerRuntime::connect(config.clone()).await.unwrap(),
            engine,
            config,
        }
    }

    /// Runs a `docker` command, as another client of the engine. Returns its output.
    pub(crate) fn docker(&self, line: &str) -> String {
        let mut command = self.engine.command("/usr/bin/docker");
        let output = command.args(arguments(line)).output().unwrap();
        assert!(output.status.success(), "docker {line}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }
}
