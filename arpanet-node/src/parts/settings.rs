//! The settings of each part. `node/settings.rs` resolves them.

use arpanet_core::network::SubnetPool;
use arpanet_docker::DockerConfig;

use crate::Paths;
use crate::backends::consul::ConsulSetup;
use crate::backends::overlay::OverlaySettings;
use crate::backends::runtime::RuntimeSettings;
use crate::dns::DnsSettings;
use crate::process::helper_program::HelperProgram;
use crate::process::start_protocol::NodeSpec;
use crate::process::systemd;

/// The settings of one start. Parts receive their own fields, and never the [`HostConfig`](crate::HostConfig).
#[derive(Debug)]
pub(crate) struct ResolvedSettings {
    pub(crate) paths: Paths,
    pub(crate) node: NodeSpec,
    /// Whether the host is not a member yet. Only such hosts fail without the Docker engine, and download images.
    pub(crate) is_new: bool,
    pub(crate) subnet_pool: SubnetPool,
    pub(crate) overlay: OverlaySettings,
    /// `None` with gossip alone.
    pub(crate) consul: Option<ConsulSetup>,
    pub(crate) runtime: RuntimeSettings,
    pub(crate) dns: DnsSettings,
    /// `None` if the node serves no Docker engine.
    pub(crate) docker: Option<DockerSettings>,
    /// Whether the node runs in the agent, which reports to systemd. An embedding program does that itself.
    pub(crate) is_agent: bool,
}

impl ResolvedSettings {
    /// Whether systemd starts the Docker engine only when the node is ready.
    pub(crate) fn starts_before_engine(&self) -> bool {
        self.is_agent && systemd::is_service()
    }
}

/// The settings of the network driver and the Docker API.
#[derive(Debug)]
pub(crate) struct DockerSettings {
    pub(crate) engine: DockerConfig,
    pub(crate) has_plaintext_api: bool,
    pub(crate) kept_logs_days: Option<u32>,
    pub(crate) kept_logs_mib: Option<u32>,
    pub(crate) helper: HelperProgram,
}
