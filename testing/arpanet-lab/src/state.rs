//! The state of a lab. It is saved in the lab's directory, so that other processes can use the lab.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::file::replace_file_unsynced;
use arpanet_util::process::ProcessIdentity;
use serde::{Deserialize, Serialize};

use crate::config::IpFamily;
use crate::docker::DockerVariant;
use crate::error::file_error;
use crate::lab::Protocol;
use crate::nat::Nat;

const FILE: &str = "lab.json";

/// State of a lab.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LabState {
    /// The process that keeps the switch's network namespace open.
    pub(crate) switch: Option<ProcessIdentity>,
    pub(crate) hosts: BTreeMap<String, HostState>,
    #[serde(default)]
    pub(crate) docker_variant: DockerVariant,
    #[serde(default)]
    pub(crate) host_docker_variants: BTreeMap<String, DockerVariant>,
    /// Whether each host has a Docker engine.
    #[serde(default)]
    pub(crate) docker: bool,
    /// Pairs of hosts that cannot reach each other, with their names in alphabetical order.
    pub(crate) cuts: BTreeSet<(String, String)>,
}

/// State of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostState {
    /// Determines the addresses of both families.
    pub(crate) ip: Ipv4Addr,
    #[serde(default)]
    pub(crate) family: IpFamily,
    #[serde(default)]
    pub(crate) nat: Nat,
    /// The host's init process. `None` while the host is powered off.
    pub(crate) init: Option<ProcessIdentity>,
    /// Whether the host is disconnected from all others.
    pub(crate) unplugged: bool,
    pub(crate) blocked: BTreeSet<Protocol>,
}

impl HostState {
    pub(crate) fn ipv4(&self) -> Option<Ipv4Addr> {
        (self.family != IpFamily::Ipv6).then_some(self.ip)
    }

    /// Returns the IPv4 address at which other hosts see it.
    pub(crate) fn public_ipv4(&self) -> Option<Ipv4Addr> {
        self.ipv4().map(|ip| self.nat.public_ip(ip))
    }

    pub(crate) fn ipv6(&self) -> Option<Ipv6Addr> {
        (self.family != IpFamily::Ipv4).then(|| crate::switch::ipv6_twin(self.ip))
    }

    /// Returns the init process if the host runs.
    pub(crate) fn running_init(&self) -> Option<&ProcessIdentity> {
        self.init.as_ref().filter(|init| init.is_alive())
    }
}

impl LabState {
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no lab, [`ErrorKind::Corrupt`] if the file is damaged.
    pub(crate) fn read(directory: &Path) -> Result<Self> {
        let path = directory.join(FILE);
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(Error::new(
                    ErrorKind::NotFound,
                    format!("there is no lab in {}", directory.display()),
                )
                .with_hint("create one with lab up"));
            }
            result => result.map_err(file_error("read", &path))?,
        };
        serde_json::from_slice(&bytes).map_err(|source| {
            Error::new(
                ErrorKind::Corrupt,
                format!("the state file {} is corrupt", path.display()),
            )
            .with_source(source)
        })
    }

    /// Replaces the file atomically.
    pub(crate) fn write(&self, directory: &Path) -> Result<()> {
        let save =
            || replace_file_unsynced(&directory.join(FILE), &serde_json::to_vec(self)?, 0o600);
        save().map_err(file_error("save the state of the lab in", directory))
    }

    pub(crate) fn host(&self, name: &str) -> Result<&HostState> {
        self.hosts.get(name).ok_or_else(|| {
            let names: Vec<&str> = self.hosts.keys().map(String::as_str).collect();
            Error::new(ErrorKind::NotFound, format!("the lab has no host {name}"))
                .with_hint(format!("its hosts are {}", names.join(", ")))
        })
    }
}
