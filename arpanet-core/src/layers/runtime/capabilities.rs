//! The optional features of runtimes.

use serde::{Deserialize, Serialize};

use super::ContainerSpec;
use crate::{Error, ErrorKind, Result};

/// The optional features of a runtime backend. Calls that need a missing feature return
/// [`Unsupported`](ErrorKind::Unsupported).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RuntimeCapabilities {
    /// Whether the backend runs and pulls images. Otherwise it runs commands of the host.
    pub images: bool,
    /// Whether containers can be attached to networks before they start.
    pub attach_before_start: bool,
    /// Whether commands can run in running containers.
    pub exec: bool,
    /// Whether the labels of existing containers can be changed.
    pub relabel: bool,
    /// Whether the DNS configuration of running containers can be changed.
    pub resolver: bool,
    /// Whether containers can have [mounts](ContainerSpec::mounts).
    #[serde(default)]
    pub mounts: bool,
    /// Whether containers can have [published ports](ContainerSpec::ports).
    #[serde(default)]
    pub ports: bool,
    /// Whether the memory and the CPU time of containers can be limited.
    #[serde(default)]
    pub limits: bool,
    /// Whether containers can have an entrypoint, capabilities, a read-only root and the other settings of a container engine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub engine_options: bool,
}

impl RuntimeCapabilities {
    /// Enables all features except mounts, published ports and limits.
    ///
    /// A backend enables those one by one, because a backend that does not know them would ignore their fields of a spec.
    #[must_use]
    pub const fn all() -> Self {
        Self {
            images: true,
            attach_before_start: true,
            exec: true,
            relabel: true,
            resolver: true,
            mounts: false,
            ports: false,
            limits: false,
            engine_options: false,
        }
    }

    /// Enables mounts.
    #[must_use]
    pub const fn with_mounts(mut self) -> Self {
        self.mounts = true;
        self
    }

    /// Enables published ports.
    #[must_use]
    pub const fn with_ports(mut self) -> Self {
        self.ports = true;
        self
    }

    /// Enables limits of memory and CPU time.
    #[must_use]
    pub const fn with_limits(mut self) -> Self {
        self.limits = true;
        self
    }

    /// Enables an entrypoint, capabilities and the other settings of a container engine.
    #[must_use]
    pub const fn with_engine_options(mut self) -> Self {
        self.engine_options = true;
        self
    }

    /// Checks the mounts, published ports and limits of a spec. `backend` is the [name](super::Runtime::name) of the backend.
    ///
    /// # Errors
    /// [`Unsupported`](ErrorKind::Unsupported) if the spec needs a missing feature.
    /// [`InvalidInput`](ErrorKind::InvalidInput) if a limit is too low, or if two mounts or two ports collide.
    pub fn check(&self, backend: &'static str, spec: &ContainerSpec) -> Result<()> {
        let operation = if !self.mounts && !spec.mounts.is_empty() {
            "mount volumes or directories"
        } else if !self.ports && !spec.ports.is_empty() {
            "publish ports"
        } else if !self.limits && spec.has_limits() {
            "limit memory or CPU time"
        } else if !self.engine_options && spec.has_engine_options() {
            "set an entrypoint, capabilities, or other options of Docker"
        } else {
            return spec.validate_host_resources();
        };
        let message = format!("the {backend} runtime cannot {operation}");
        Err(Error::new(ErrorKind::Unsupported, message)
            .backend(backend)
            .with_hint("run the container without that setting, or on a node with Docker"))
    }

    /// Disables images.
    #[must_use]
    pub const fn without_images(mut self) -> Self {
        self.images = false;
        self
    }

    /// Disables running commands in containers.
    #[must_use]
    pub const fn without_exec(mut self) -> Self {
        self.exec = false;
        self
    }

    /// Disables changing labels.
    #[must_use]
    pub const fn without_relabel(mut self) -> Self {
        self.relabel = false;
        self
    }

    /// Disables changing the DNS configuration.
    #[must_use]
    pub const fn without_resolver(mut self) -> Self {
        self.resolver = false;
        self
    }

    /// Disables attaching containers before they start.
    #[must_use]
    pub const fn without_attach_before_start(mut self) -> Self {
        self.attach_before_start = false;
        self
    }
}
