//! Configuration of a lab.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::docker::DockerVariant;

/// The address families that a host has on the underlay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum IpFamily {
    /// Only IPv4.
    #[default]
    Ipv4,
    /// Only IPv6.
    Ipv6,
    /// IPv4 and IPv6.
    Dual,
}

/// Command line that runs the embedding program as a host supervisor.
///
/// The program must pass all arguments that follow these to [`host_supervisor::main`](crate::host_supervisor::main).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostSupervisorCommand {
    /// Path of the program.
    pub program: PathBuf,
    /// The first arguments.
    pub args: Vec<OsString>,
}

impl HostSupervisorCommand {
    /// Creates a command line from a program and its first arguments.
    pub fn new<S: Into<OsString>>(
        program: impl Into<PathBuf>,
        args: impl IntoIterator<Item = S>,
    ) -> Self {
        Self {
            program: program.into(),
            args: args.into_iter().map(Into::into).collect(),
        }
    }
}

/// Configuration of a [`Lab`](crate::Lab).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LabConfig {
    /// Directory for the files of the lab. `up` creates it and `down` removes it, so each lab needs its own.
    pub directory: PathBuf,
    /// Command line that starts a host supervisor.
    pub supervisor: HostSupervisorCommand,
    /// The variant of the hosts' Docker engines.
    pub docker_variant: DockerVariant,
    /// The variants of the hosts that differ from `docker_variant`, by host name.
    pub host_docker_variants: BTreeMap<String, DockerVariant>,
    /// Whether each host has a Docker engine with the lab's image.
    pub docker: bool,
    /// The address families with which all hosts start.
    pub family: IpFamily,
}

impl LabConfig {
    /// Creates a configuration with IPv4 and without Docker.
    pub fn new(directory: impl Into<PathBuf>, supervisor: HostSupervisorCommand) -> Self {
        Self {
            directory: directory.into(),
            supervisor,
            docker_variant: DockerVariant::default(),
            host_docker_variants: BTreeMap::new(),
            docker: false,
            family: IpFamily::Ipv4,
        }
    }

    /// Sets the variant of the hosts' Docker engines.
    #[must_use]
    pub fn docker_variant(mut self, variant: DockerVariant) -> Self {
        self.docker_variant = variant;
        self
    }

    /// Sets the variant of one host's Docker engine. Hosts are named `node1`, `node2` and so on.
    #[must_use]
    pub fn host_docker_variant(mut self, host: impl Into<String>, variant: DockerVariant) -> Self {
        self.host_docker_variants.insert(host.into(), variant);
        self
    }

    /// Sets whether `up` starts a Docker engine on each host.
    #[must_use]
    pub const fn docker(mut self, docker: bool) -> Self {
        self.docker = docker;
        self
    }

    /// Sets the address families with which all hosts start.
    #[must_use]
    pub const fn family(mut self, family: IpFamily) -> Self {
        self.family = family;
        self
    }
}
