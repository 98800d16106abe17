//! The settings of each part. `node/settings.rs` resolves them.

use arpanet_core::network::SubnetPool;
use arpanet_docker::DockerConfig;

use crate::Paths;
use crate::backends::consul::ConsulSetup;
use crate::backends::overlay::OverlaySettings;
use crate::backends::runtime::RuntimeSettings;
use crate::dns::DnsSettings;
use crate::process::helper_program::HelperProgram;
use crate::process::service_manager::ServiceManager;
use crate::process::start_protocol::NodeSpec;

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
    pub(crate) service_manager: Option<&'static dyn ServiceManager>,
}

/// The settings of the network driver and the Docker API.
#[derive(Debug)]
pub(crate) struct DockerSettings {
    pub(crate) engine: DockerConfig,
    pub(crate) has_plaintext_api: bool,
    pub(crate) helper: HelperProgram,
}
