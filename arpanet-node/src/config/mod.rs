//! The settings of a host, from `config.toml`.

pub(crate) mod file;
pub mod settings;
mod values;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use arpanet_core::network::SubnetPool;
use arpanet_core::{AppNet, Error, ErrorKind, Result};
use arpanet_docker::DockerConfig;
use ipnet::Ipv4Net;
use serde::Deserialize;

use crate::config::settings::{
    DiscoveryKind, DnsKind, OverlayKind, RuntimeKind, StackKind, TunnelMode,
};
#[doc(inline)]
pub use crate::config_edits as edits;
use crate::paths::Paths;

/// From the maintained fork of weave.
const DEFAULT_WEAVE_IMAGE: &str = "rajchaudhuri/weave:2.9.0";

/// The path of `config.toml` unless a flag names another one.
pub const DEFAULT_CONFIG_FILE: &str = "/etc/arpanet2/config.toml";

/// A `config.toml` in which all settings are comments with their default or an example.
pub const CONFIG_TEMPLATE: &str = include_str!("config.toml");

/// The settings of this host. [`CONFIG_TEMPLATE`] has their defaults.
///
/// Later versions add fields, so end a literal with `..HostConfig::default()`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HostConfig {
    /// The directory for persistent state.
    pub state_dir: Option<PathBuf>,
    /// The directory for sockets.
    pub run_dir: Option<PathBuf>,
    /// The name of the node.
    pub name: Option<String>,
    /// `HOST[:PORT]` at which other nodes reach this one.
    pub advertise: Option<String>,
    /// The port for joins, gossip and the WireGuard implementation of the agent.
    pub port: Option<u16>,
    /// The domain of all DNS names.
    pub domain: Option<String>,
    /// DNS servers for all other domains.
    pub upstreams: Option<Vec<SocketAddr>>,
    /// Whether programs of this host resolve names of the cluster. By default they do, unless another program manages
    /// `/etc/resolv.conf`. `true` lets the agent change that file, too.
    pub host_dns: Option<bool>,
    /// The TCP address for `/metrics`.
    pub metrics_address: Option<SocketAddr>,
    /// The format of the agent's log.
    pub log_format: LogFormat,
    /// Application networks that no other network of this host may overlap.
    pub networks: Vec<AppNet>,
    /// The ranges from which networks without a subnet get theirs.
    pub subnet_pool: Option<Vec<Ipv4Net>>,
    /// The prefix length of the subnets from `subnet_pool`.
    pub subnet_size: Option<u8>,
    /// Whether this node forwards packets between members that have no direct path. The default is `true`.
    pub relay: Option<bool>,
    /// The container runtime.
    pub runtime: Option<RuntimeKind>,
    /// The set of backends.
    pub stack: Option<StackKind>,
    /// The overlay network.
    pub overlay: Option<OverlayKind>,
    /// The WireGuard implementation.
    pub tunnel: Option<TunnelMode>,
    /// The UDP port of WireGuard in the kernel.
    pub tunnel_port: Option<u16>,
    /// The program weaver.
    pub weaver: Option<PathBuf>,
    /// The image of weave.
    pub weave_image: Option<String>,
    /// The service discovery.
    pub discovery: Option<DiscoveryKind>,
    /// The DNS server for service names.
    pub dns: Option<DnsKind>,
    /// The program consul.
    pub consul: Option<PathBuf>,
    /// The image of Consul.
    pub consul_image: Option<String>,
    /// The datacenter of Consul.
    pub consul_datacenter: Option<String>,
    /// The file with the ACL token of Consul.
    pub consul_token_file: Option<PathBuf>,
    /// The certificate authority of Consul's agents.
    pub consul_ca: Option<PathBuf>,
    /// The certificate of this node's Consul agent.
    pub consul_certificate: Option<PathBuf>,
    /// The private key for `consul_certificate`.
    pub consul_key: Option<PathBuf>,
    /// The socket of the Docker engine.
    pub docker_socket: Option<PathBuf>,
    /// Whether all users of this host can reach the Docker APIs and Consul's API of the cluster.
    pub unprivileged_api_access: bool,
    /// Whether this node serves its Docker API also without TLS. The default is `true`.
    pub docker_api_plaintext: Option<bool>,
    /// The days for which this node keeps the log of a removed container. The default is 7.
    pub kept_logs_days: Option<u32>,
    /// The limit of those logs together, in MiB. The default is 1024.
    pub kept_logs_mib: Option<u32>,
}

/// The format of the agent's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// A message, followed by `name=value` pairs.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl HostConfig {
    /// Reads this file, or [`DEFAULT_CONFIG_FILE`] if that exists. Accepts more spellings than `Deserialize`, such as capital letters.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] for a file that is unreadable, invalid, or larger than 1 MiB.
    pub fn load(path: Option<&Path>) -> Result<Self> {
        file::load(path, |settings| {
            let config: Self = settings.try_into().map_err(|error: toml::de::Error| {
                Error::new(ErrorKind::InvalidInput, Error::sanitize(error.message()))
            })?;
            config.subnet_pool()?;
            Ok(config)
        })
    }

    /// Returns the pool that `subnet_pool` and `subnet_size` describe.
    ///
    /// # Errors
    /// Those of [`SubnetPool::new`].
    pub fn subnet_pool(&self) -> Result<SubnetPool> {
        let default = SubnetPool::default();
        let ranges = self.subnet_pool.as_deref().unwrap_or(default.ranges());
        let prefix_len = self.subnet_size.unwrap_or(default.prefix_len());
        SubnetPool::new(ranges.to_vec(), prefix_len)
    }

    /// The files of this host's node.
    #[must_use]
    pub fn paths(&self) -> Paths {
        let default = Paths::default();
        let or_default = |path: &Option<PathBuf>, default: &Path| {
            path.clone().unwrap_or_else(|| default.to_owned())
        };
        Paths::new(
            or_default(&self.state_dir, default.state_dir()),
            or_default(&self.run_dir, default.run_dir()),
        )
    }

    /// The overlay network: `overlay`, or the one of the stack.
    #[must_use]
    pub fn overlay_kind(&self) -> OverlayKind {
        let from_stack = self.stack.map(StackKind::overlay);
        self.overlay.or(from_stack).unwrap_or_default()
    }

    /// The service discovery: `discovery`, or the one of the stack.
    #[must_use]
    pub fn discovery_kind(&self) -> DiscoveryKind {
        let from_stack = self.stack.map(StackKind::discovery);
        self.discovery.or(from_stack).unwrap_or_default()
    }

    /// The container runtime: `runtime`, the one of the stack, or Docker if its engine is installed.
    #[must_use]
    pub fn runtime_kind(&self) -> RuntimeKind {
        match self.runtime.or(self.stack.and_then(StackKind::runtime)) {
            Some(runtime) => runtime,
            None if self.docker_config().socket.exists() => RuntimeKind::Docker,
            None => RuntimeKind::Process,
        }
    }

    /// The image of weave.
    #[must_use]
    pub fn weave_image(&self) -> &str {
        self.weave_image.as_deref().unwrap_or(DEFAULT_WEAVE_IMAGE)
    }

    /// The Docker engine of this host.
    #[must_use]
    pub fn docker_config(&self) -> DockerConfig {
        let config = DockerConfig::default();
        match &self.docker_socket {
            Some(socket) => config.socket(socket),
            None => config,
        }
    }
}

#[cfg(test)]
mod tests;
