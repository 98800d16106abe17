//! Containers in the host's network namespace, for privileged services such as the Weave router.

use std::fmt;
use std::path::PathBuf;

use async_trait::async_trait;

use super::Environment;
use crate::Result;

/// A container in the network and process namespaces of the host, with the capability to change the network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostContainerSpec {
    /// The container's name, unique on the host.
    pub name: String,
    /// The image. Its own program is started.
    pub image: String,
    /// Arguments of the program.
    pub arguments: Vec<String>,
    /// Environment of the program.
    pub env: Environment,
    /// Directories of the host that are mounted at the same path.
    pub mounts: Vec<PathBuf>,
    /// Working directory, or `None` for the one of the image.
    pub workdir: Option<PathBuf>,
}

impl HostContainerSpec {
    /// Creates a spec with the image's default settings.
    #[must_use]
    pub fn new(name: impl Into<String>, image: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            image: image.into(),
            ..Self::default()
        }
    }

    /// Adds arguments.
    #[must_use]
    pub fn arguments(mut self, arguments: impl IntoIterator<Item = String>) -> Self {
        self.arguments.extend(arguments);
        self
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.env.0.insert(name.into(), value.into());
        self
    }

    /// Mounts a directory of the host.
    #[must_use]
    pub fn mount(mut self, directory: impl Into<PathBuf>) -> Self {
        self.mounts.push(directory.into());
        self
    }

    /// Sets the working directory.
    #[must_use]
    pub fn workdir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.workdir = Some(directory.into());
        self
    }
}

/// Runs containers in the host's network namespace. Callers restart them if they end.
#[async_trait]
pub trait HostContainerRuntime: fmt::Debug + Send + Sync + 'static {
    /// Pulls the image if needed, and starts a container in place of an existing one with the same name. Returns the
    /// process id on the host.
    ///
    /// # Errors
    /// The errors of [`Runtime::pull`](super::Runtime::pull) and of the container engine.
    async fn start(&self, program: &HostContainerSpec) -> Result<i32>;

    /// Stops and removes a container. A second call does nothing.
    ///
    /// # Errors
    /// The errors of the container engine.
    async fn remove(&self, name: &str) -> Result<()>;

    /// Returns the end of a container's output, or an empty string for an unknown container.
    ///
    /// # Errors
    /// The errors of the container engine.
    async fn recent_output(&self, name: &str) -> Result<String>;
}
