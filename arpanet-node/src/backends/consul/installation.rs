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

#[derive(Debug, PartialEq, Eq)]
enum InstallationChoice<'a> {
    Program,
    Image(&'a str),
}

/// Prefers a configured image, then a configured program, then the container of an earlier start, then a program in `PATH`.
fn choose(
    image: Option<&str>,
    is_program_configured: bool,
    is_program_in_path: bool,
    has_docker: bool,
    was_container: bool,
) -> InstallationChoice<'_> {
    match image {
        Some(image) => InstallationChoice::Image(image),
        None if is_program_configured => InstallationChoice::Program,
        None if was_container && has_docker => InstallationChoice::Image(DEFAULT_IMAGE),
        None if !is_program_in_path && has_docker => InstallationChoice::Image(DEFAULT_IMAGE),
        None => InstallationChoice::Program,
    }
}

fn choose_for_host(config: &HostConfig, runtime: RuntimeKind) -> InstallationChoice<'_> {
    choose(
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
    match choose_for_host(config, config.runtime_kind()) {
        InstallationChoice::Image(image) => Some(image),
        InstallationChoice::Program => None,
    }
}

impl ConsulInstallation {
    /// Chooses the installation for a node with this runtime.
    ///
    /// # Errors
    /// [`NotFound`](ErrorKind::NotFound) if the program is missing, [`InvalidInput`](ErrorKind::InvalidInput) for an image without
    /// Docker.
    pub(crate) fn from_config(config: &HostConfig, runtime: RuntimeKind) -> Result<Self> {
        let has_docker = runtime == RuntimeKind::Docker;
        match choose_for_host(config, runtime) {
            InstallationChoice::Program => {
                host::find_consul(config.consul.as_deref()).map(Self::Program)
            }
            InstallationChoice::Image(_) if !has_docker => {
                let message = "consul in a container needs a docker engine";
                Err(Error::new(ErrorKind::InvalidInput, message)
                    .with_hint("remove consul_image from config.toml, or use --runtime docker"))
            }
            InstallationChoice::Image(image) => {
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
            Self::Container(container) => Arc::clone(container).spawner(router),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefers_a_program_unless_an_image_is_configured() {
        use InstallationChoice::{Image, Program};
        for (image, is_configured, is_in_path, has_docker, was_container, expected) in [
            (Some("own:1"), true, true, true, false, Image("own:1")),
            (None, true, false, true, true, Program),
            (None, false, true, true, false, Program),
            (None, false, false, true, false, Image(DEFAULT_IMAGE)),
            (None, false, true, true, true, Image(DEFAULT_IMAGE)),
            (None, false, false, false, true, Program),
        ] {
            let choice = choose(image, is_configured, is_in_path, has_docker, was_container);
            assert_eq!(choice, expected);
        }
    }
}
