//! Decides whether Consul runs as a process of the host or in a container.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use arpanet_consul::agent::SpawnFn;
use arpanet_core::{Error, ErrorKind, Result};

use super::container::{self, ConsulContainer, DEFAULT_IMAGE};
use crate::config::HostConfig;
use crate::config::settings::RuntimeKind;
use crate::host;

/// The program or container image of Consul.
#[derive(Debug)]
pub(crate) enum ConsulInstallation {
    Program(PathBuf),
    Container(Arc<ConsulContainer>),
}

/// Returns `None` for the program.
///
/// Prefers a configured image, then a configured program, then the container of an earlier start, then a program in `PATH`.
fn choose_image(
    image: Option<&str>,
    is_program_configured: bool,
    is_program_in_path: bool,
    has_docker: bool,
    was_container: bool,
) -> Option<&str> {
    let needs_image = !is_program_configured && (was_container || !is_program_in_path);
    image.or((needs_image && has_docker).then_some(DEFAULT_IMAGE))
}

fn image_for_host(config: &HostConfig, runtime: RuntimeKind) -> Option<&str> {
    choose_image(
        config.consul_image.as_deref(),
        config.consul.is_some(),
        host::find_consul(None).is_ok(),
        runtime == RuntimeKind::Docker,
        container::exists(config),
    )
}

/// Returns the image in which this host would run Consul, or `None` if it would run the program.
#[must_use]
pub fn consul_image(config: &HostConfig) -> Option<&str> {
    image_for_host(config, config.runtime_kind())
}

impl ConsulInstallation {
    /// Chooses the installation for a node with this runtime.
    ///
    /// # Errors
    /// [`NotFound`](ErrorKind::NotFound) if the program is missing, [`InvalidInput`](ErrorKind::InvalidInput) for an image without
    /// Docker.
    pub(crate) fn from_config(config: &HostConfig, runtime: RuntimeKind) -> Result<Self> {
        let has_docker = runtime == RuntimeKind::Docker;
        match image_for_host(config, runtime) {
            None => host::find_consul(config.consul.as_deref()).map(Self::Program),
            Some(_) if !has_docker => {
                let message = "consul in a container needs a docker engine";
                Err(Error::new(ErrorKind::InvalidInput, message)
                    .with_hint("remove consul_image from config.toml, or use --runtime docker"))
            }
            Some(image) => {
                let container = ConsulContainer::new(config, image)?;
                Ok(Self::Container(Arc::new(container)))
            }
        }
    }

    /// Pulls the image if there is one.
    pub(crate) async fn prepare(&self) -> Result<()> {
        match self {
            Self::Program(_) => Ok(()),
            Self::Container(container) => container.prepare().await,
        }
    }

    /// The path of the program, on the host or in the image.
    pub(super) fn program(&self) -> PathBuf {
        match self {
            Self::Program(program) => program.clone(),
            Self::Container(_) => PathBuf::from("consul"),
        }
    }

    /// The socket of Consul's API. A container can access only the directory of Consul.
    pub(super) fn socket(&self, config: &HostConfig) -> PathBuf {
        match self {
            Self::Program(_) => config.paths().consul_socket(),
            Self::Container(_) => container::container_socket(config),
        }
    }

    /// Returns a function that starts Consul in the network namespace of the router.
    pub(super) fn spawner(&self, router: &Path) -> SpawnFn {
        let router = router.to_owned();
        match self {
            Self::Program(_) => super::spawn_in_router(router),
            Self::Container(container) => {
                let container = Arc::clone(container);
                Arc::new(move |command| container.spawn(&router, command))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefers_a_program_unless_an_image_is_configured() {
        for (image, is_configured, is_in_path, has_docker, was_container, expected) in [
            (Some("own:1"), true, true, true, false, Some("own:1")),
            (None, true, false, true, true, None),
            (None, false, true, true, false, None),
            (None, false, false, true, false, Some(DEFAULT_IMAGE)),
            (None, false, true, true, true, Some(DEFAULT_IMAGE)),
            (None, false, false, false, true, None),
        ] {
            let choice = choose_image(image, is_configured, is_in_path, has_docker, was_container);
            assert_eq!(choice, expected);
        }
    }
}
