//! The backends of a node, as flags and `config.toml` name them.

#[cfg(feature = "weave")]
use arpanet_weave::RouterPassword;
use arpanet_wireguard::TunnelKind;
use serde::{Deserialize, Serialize};

/// The stored password of a weave network. Without the feature `weave`, it is only retained.
#[cfg(not(feature = "weave"))]
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("RouterPassword(secret)")]
pub struct RouterPassword(String);

/// The settings with which a node booted or joined. [Edits of the configuration](crate::config_edits) change some of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSettings {
    /// The port for joins (TCP), gossip and the WireGuard implementation of the agent (UDP).
    pub port: u16,
    /// `HOST:PORT` at which other nodes look for this one while it is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertised_name: Option<String>,
    /// The container runtime.
    #[serde(default)]
    pub runtime: RuntimeKind,
    /// The service discovery.
    #[serde(default)]
    pub discovery: DiscoveryKind,
    /// The DNS server for service names.
    #[serde(default)]
    pub dns: DnsKind,
    /// The overlay network.
    #[serde(default)]
    pub overlay: OverlayKind,
    /// The WireGuard implementation.
    #[serde(default)]
    pub tunnel: TunnelMode,
    /// The password of an existing weave network to join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weave_password: Option<RouterPassword>,
}

impl NodeSettings {
    /// Whether the cluster key cannot be rotated. Weave derives its password from the key, and reads it only when it starts.
    pub(crate) fn requires_fixed_key(&self) -> bool {
        self.overlay == OverlayKind::Weave
    }
}

/// The overlay network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum OverlayKind {
    /// WireGuard, in the kernel or in the agent
    #[default]
    Wireguard,
    /// A weave router, which the agent launches
    Weave,
}

/// The WireGuard implementation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum TunnelMode {
    /// The kernel if it supports WireGuard, otherwise the agent
    #[default]
    Auto,
    /// The kernel, which forwards packets also while no agent runs
    Kernel,
    /// The agent
    User,
}

impl From<TunnelMode> for TunnelKind {
    fn from(mode: TunnelMode) -> Self {
        match mode {
            TunnelMode::Auto => Self::Auto,
            TunnelMode::Kernel => Self::Kernel,
            TunnelMode::User => Self::Userspace,
        }
    }
}

/// A set of backends. Each backend can also be chosen separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum StackKind {
    /// WireGuard and gossip, with nothing to install
    Embedded,
    /// Weave, Consul and Docker
    Classic,
}

impl StackKind {
    /// The overlay network of this stack.
    #[must_use]
    pub const fn overlay(self) -> OverlayKind {
        match self {
            Self::Embedded => OverlayKind::Wireguard,
            Self::Classic => OverlayKind::Weave,
        }
    }

    /// The service discovery of this stack.
    #[must_use]
    pub const fn discovery(self) -> DiscoveryKind {
        match self {
            Self::Embedded => DiscoveryKind::Gossip,
            Self::Classic => DiscoveryKind::Consul,
        }
    }

    /// The container runtime of this stack. `None` stands for the one that the host has.
    #[must_use]
    pub const fn runtime(self) -> Option<RuntimeKind> {
        match self {
            Self::Embedded => None,
            Self::Classic => Some(RuntimeKind::Docker),
        }
    }
}

/// The service discovery.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum DiscoveryKind {
    /// The agents themselves
    #[default]
    Gossip,
    /// Consul, which the agents run
    Consul,
}

/// The DNS server for service names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum DnsKind {
    /// The agent, which watches the service catalog: faster, and independent of Consul's leader
    #[default]
    Watch,
    /// Consul itself
    Consul,
}

/// The container runtime.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum RuntimeKind {
    /// Processes with their own network namespaces
    #[default]
    Process,
    /// Containers of a Docker engine
    Docker,
}

/// Returns the serialized name of an enum's variant.
pub(crate) fn name_of(variant: impl Serialize) -> String {
    let name = serde_json::to_value(variant).unwrap_or_default();
    name.as_str().unwrap_or_default().to_owned()
}
