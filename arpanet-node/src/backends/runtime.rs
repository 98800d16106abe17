//! Opens the container runtime of a node.

use std::path::Path;
use std::sync::Arc;

use arpanet_core::{ErrorKind, Result, Runtime};
use arpanet_docker::{DockerConfig, DockerRuntime};
use arpanet_process::{ProcessConfig, ProcessRuntime, ShimCommand};

use crate::Paths;
use crate::config::DEFAULT_CONFIG_FILE;
use crate::process::helper_program::HelperProgram;

#[derive(Debug)]
pub(crate) enum RuntimeSettings {
    Process(ProcessConfig),
    Docker(DockerConfig),
    Custom(Arc<dyn Runtime>),
}

impl RuntimeSettings {
    pub(crate) fn process(paths: &Paths, helper: &HelperProgram) -> Result<Self> {
        let shim = ShimCommand::new(helper.path()?).arg("shim");
        let hidden = [paths.state_dir(), paths.run_dir()].into_iter();
        let hidden = hidden.chain(Path::new(DEFAULT_CONFIG_FILE).parent());
        let config = ProcessConfig::new(paths.containers_dir(), shim);
        Ok(Self::Process(hidden.fold(config, ProcessConfig::hide)))
    }

    pub(crate) const fn engine(&self) -> Option<&DockerConfig> {
        match self {
            Self::Docker(engine) => Some(engine),
            _ => None,
        }
    }

    /// Also returns the process runtime as itself, because it must be closed. A member needs no running engine.
    pub(crate) async fn open(
        &self,
        is_new: bool,
    ) -> Result<(Arc<dyn Runtime>, Option<ProcessRuntime>)> {
        match self {
            Self::Custom(runtime) => Ok((Arc::clone(runtime), None)),
            Self::Process(config) => {
                let runtime = ProcessRuntime::open(config.clone()).await?;
                Ok((Arc::new(runtime.clone()), Some(runtime)))
            }
            Self::Docker(config) => {
                let runtime = DockerRuntime::open(config.clone())?;
                if is_new {
                    let api_version = runtime.api_version().await.map_err(|error| {
                        error.with_hint(
                            "start the engine or wait until it has started, or use --runtime process",
                        )
                    })?;
                    tracing::info!(%api_version, "found the Docker engine");
                }
                Ok((Arc::new(runtime), None))
            }
        }
    }
}

/// Restores the original DNS settings of running Docker containers. Does nothing if the engine is not running.
///
/// # Errors
/// If the `resolv.conf` of a container cannot be written.
pub(crate) async fn restore_container_resolvers(engine: DockerConfig) -> Result<()> {
    if !engine.socket.exists() {
        return Ok(());
    }
    match DockerRuntime::open(engine)?.restore_resolvers().await {
        Err(error) if error.kind() == ErrorKind::Unavailable => Ok(()),
        result => result,
    }
}
