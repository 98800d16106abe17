//! Requests and responses of the API, as JSON. Field names are part of the interface.

mod cluster_wide;
mod ingress;
mod operations;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::SystemTime;

use arpanet_core::admission::PasswordVerifier;
use arpanet_core::cluster::NodeStatus;
use arpanet_core::discovery::Health;
use arpanet_core::health::ContainerHealth;
use arpanet_core::leadership::Group;
use arpanet_core::network::{NetworkId, NetworkProblem, NetworkSettings, NetworkStatus};
use arpanet_core::overlay::RelayedPath;
use arpanet_core::roster::Role;
use arpanet_core::runtime::{Container, PullProgress, PulledImage};
use arpanet_core::why::TraceStep;
use arpanet_core::{AppNet, InstanceId, NodeAddr, NodeName, ServiceName, Tag, time_format};
use serde::{Deserialize, Serialize};

pub use self::cluster_wide::{
    ClusterContainerList, DrainQuery, NodeContainer, NodeLinks, NodeRemovalQuery, RecordValue,
    UnreachableNode,
};
pub use self::ingress::ListedIngress;
pub use self::operations::{
    CommandResult, ImageQuery, InteractiveCommand, OperationLine, ProjectQuery, ScaleRequest,
    SpecQuery,
};
use crate::error_report::ErrorReport;

/// The [reason](ListedInstance::reason) of an instance or container that receives no traffic only because its node is drained.
pub const DRAINED_REASON: &str = "drained";

/// The header of an exec request that contains an [`ExecSpec`](arpanet_core::runtime::ExecSpec) as JSON.
pub const EXEC_HEADER: &str = "arpanet2-exec";

/// The protocol that an exec request upgrades to: [`stdio_frames`](crate::stdio_frames).
pub const UPGRADE_PROTOCOL: &str = "arpanet2-frames";

/// A node and its view of the cluster.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "StatusDetails")
)]
#[non_exhaustive]
pub struct Status {
    /// The node that responds.
    pub node: NodeSummary,
    /// Whether the node can be used.
    pub ready: bool,
    /// Its backends.
    pub stack: StackInfo,
    /// The version of its agent.
    pub version: String,
    /// The id of the cluster.
    pub cluster: String,
    /// The id of the cluster key.
    #[serde(default)]
    pub key: u32,
    /// All nodes of the cluster.
    pub nodes: Vec<NodeStatus>,
    /// All services of the cluster.
    pub services: Vec<ListedService>,
    /// The groups with the label `arpanet.leader`, in which a member runs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<Group>,
    /// Whether the service catalog is unreachable, so that `services` can be outdated.
    #[serde(default)]
    pub stale: bool,
    /// System subnets in which the node rejects packets to its address.
    #[serde(default)]
    pub hidden: Vec<HideableSubnet>,
    /// Recommendations to the operator.
    #[serde(default)]
    pub advice: Vec<String>,
    /// The connections of the weave router, as the lines of `weave status connections`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub connections: Vec<String>,
    /// The nodes that have left by `arpanet2 stop`, and keep their address. They are not in `nodes`.
    #[serde(default)]
    pub stopped_nodes: Vec<NodeStatus>,
    /// The members that are alive, but do not reply to pings over the overlay.
    #[serde(default)]
    pub disconnected_nodes: Vec<NodeAddr>,
    /// The members that this node reaches through another one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub relayed_nodes: BTreeMap<NodeAddr, RelayedPath>,
    /// The members that this node does not reach now, each with the member through which it has last done so.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub last_relays: BTreeMap<NodeAddr, RelayedPath>,
    /// The drained members that have also closed their ports of ingress.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub closed_ingress_nodes: Vec<NodeAddr>,
    /// The time since each node went down or stopped, in seconds. A node is missing if that was before the agent's start.
    #[serde(default)]
    pub downtimes_s: BTreeMap<NodeAddr, u64>,
    /// The time since the agent's start, in seconds.
    pub uptime_s: Option<u64>,
    /// The program that embeds the node, unless that is the agent of `arpanet2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub embedded_in: Option<String>,
}

impl Status {
    /// Creates the status of a ready node, with empty lists.
    #[must_use]
    pub const fn new(
        node: NodeSummary,
        stack: StackInfo,
        version: String,
        cluster: String,
    ) -> Self {
        Self {
            node,
            ready: true,
            stack,
            version,
            cluster,
            key: 0,
            nodes: Vec::new(),
            services: Vec::new(),
            stale: false,
            hidden: Vec::new(),
            advice: Vec::new(),
            connections: Vec::new(),
            stopped_nodes: Vec::new(),
            disconnected_nodes: Vec::new(),
            relayed_nodes: BTreeMap::new(),
            last_relays: BTreeMap::new(),
            closed_ingress_nodes: Vec::new(),
            downtimes_s: BTreeMap::new(),
            uptime_s: None,
            groups: Vec::new(),
            embedded_in: None,
        }
    }

    /// Iterates over the members, and then over the stopped nodes.
    pub fn all_nodes(&self) -> impl Iterator<Item = &NodeStatus> + Clone {
        self.nodes.iter().chain(&self.stopped_nodes)
    }
}

/// The node that responds.
#[derive(Debug, Serialize, Deserialize, derive_more::Constructor)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct NodeSummary {
    /// Its address, A.B.
    pub address: NodeAddr,
    /// Its name.
    pub name: NodeName,
    /// Its role.
    pub role: Role,
}

/// The backends of a node.
#[derive(Debug, Clone, Serialize, Deserialize, derive_more::Constructor)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct StackInfo {
    /// `wireguard` or `weave`.
    pub overlay: String,
    /// The WireGuard implementation: `kernel`, or `user` for the one in the agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel: Option<String>,
    /// `gossip` or `consul`.
    pub discovery: String,
    /// `docker`, `process` or `none`.
    pub runtime: String,
    /// The DNS server for service names: `watch` for the node itself, or `consul`.
    #[serde(default)]
    pub dns: String,
}

/// A service with its instances.
#[derive(Debug, Serialize, Deserialize, derive_more::Constructor)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ListedService {
    /// Its name.
    pub name: ServiceName,
    /// Its instances, healthy or not.
    pub instances: Vec<ListedInstance>,
}

/// An instance of a service.
#[derive(Debug, Serialize, Deserialize, derive_more::Constructor)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ListedInstance {
    /// Its id, which is unique in the cluster.
    pub id: InstanceId,
    /// Its address.
    pub ip: Ipv4Addr,
    /// Its port.
    pub port: u16,
    /// The node that registered it.
    pub node: NodeAddr,
    /// Whether DNS returns it.
    pub health: Health,
    /// The reason if it is unhealthy. Only its own node knows why a check fails.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A service instance that an operator registers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Registration {
    /// The service.
    pub service: ServiceName,
    /// The address. The default is the overlay address of the node.
    pub ip: Option<Ipv4Addr>,
    /// The port.
    pub port: u16,
    /// The id. The default consists of node, service, address and port.
    pub id: Option<InstanceId>,
    /// Names within the service.
    #[serde(default)]
    pub tags: Vec<Tag>,
}

impl Registration {
    /// Describes an instance at the overlay address of the node.
    #[must_use]
    pub const fn new(service: ServiceName, port: u16) -> Self {
        Self {
            service,
            ip: None,
            port,
            id: None,
            tags: Vec::new(),
        }
    }
}

/// A system subnet in which a node can reject all packets to its own address.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[display(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum HideableSubnet {
    /// The Docker API
    Docker,
    /// The discovery agent and DNS
    Discovery,
}

/// An application network.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "NetworkDetails")
)]
#[non_exhaustive]
pub struct ListedNetwork {
    /// Its name, in the cluster or in Docker.
    pub name: String,
    /// Its addresses.
    pub net: AppNet,
    /// `arpanet` for a network that all Docker engines have. Other networks exist only as names for labels and commands.
    pub driver: Option<String>,
    /// Whether the Docker network was removed or pruned. It then exists only on engines that have containers in it.
    #[serde(default)]
    pub removed: bool,
    /// `None` for a removed network.
    pub id: Option<NetworkId>,
    /// The settings that differ from the defaults.
    #[serde(default)]
    pub settings: NetworkSettings,
    /// The reasons why it does not work on all nodes.
    #[serde(default)]
    pub problems: Vec<NetworkProblem>,
}

impl From<NetworkStatus> for ListedNetwork {
    fn from(status: NetworkStatus) -> Self {
        Self {
            name: status.name,
            net: status.net,
            driver: status.is_on_engines.then(|| "arpanet".to_owned()),
            removed: status.network.is_none(),
            id: status.network.as_ref().map(|network| network.id),
            settings: status
                .network
                .map(|network| network.settings)
                .unwrap_or_default(),
            problems: status.problems,
        }
    }
}

/// A network to create.
#[derive(Debug, Clone, Serialize, Deserialize, derive_more::Constructor)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NetworkRequest {
    /// Its name.
    pub name: ServiceName,
    /// Its addresses. The default is a free subnet of `subnet_pool`.
    pub net: Option<AppNet>,
}

/// A container of the node. The values of its environment variables are empty.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ListedContainer {
    /// The container, with its current addresses.
    #[serde(flatten)]
    pub container: Container,
    /// The result of its health checks and the one of its engine. `None` if it has no checks or does not run.
    ///
    /// On a drained node, a container that would receive traffic is failing with [`DRAINED_REASON`].
    pub combined_health: Option<ContainerHealth>,
    /// Addresses from which it reaches all hosts and Docker APIs of the cluster.
    #[serde(default)]
    pub privileged_addresses: Vec<Ipv4Addr>,
}

/// Selects a part of the logs of a container.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct LogQuery {
    /// Only this number of last lines.
    pub tail: Option<usize>,
    /// Whether to continue with new output.
    #[serde(default)]
    pub follow: bool,
    /// Only the output of this number of last seconds.
    pub since: Option<u64>,
    /// Only the output from this time on, as in RFC 3339, such as `2027-01-04T12:00:00.123456789Z`. It replaces `since`.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "time_format::rfc3339"
    )]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub since_time: Option<SystemTime>,
}

/// An event of an image pull. The last one is `Done` or `Failed`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum PullEvent {
    /// The progress of a layer.
    Layer(PullProgress),
    /// The image is present.
    Done(PulledImage),
    /// The pull failed.
    Failed(ErrorReport),
}

/// A new password. The password itself is never sent.
#[derive(Debug, Serialize, Deserialize, derive_more::Constructor)]
#[non_exhaustive]
pub struct NewPassword {
    /// Verifies the new password.
    pub verifier: PasswordVerifier,
}

/// The result of a rotation of the cluster key.
#[derive(Debug, Serialize, Deserialize, derive_more::Constructor)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct KeyRotation {
    /// The id of the new key.
    pub key_id: u32,
    /// Reachable nodes that have not acknowledged the key yet.
    pub unacknowledged: Vec<NodeAddr>,
    /// Unreachable nodes, which receive the key when they return.
    pub down: Vec<NodeAddr>,
}

/// The two ends of a connection to diagnose.
#[derive(Debug, Serialize, Deserialize, derive_more::Constructor)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct WhyQuery {
    /// An address, a node, a service, or a container of the node. `outside` is any client of a public port.
    pub from: String,
    /// The same, or any other name. It can have a port, as in `db:5432` and `dns:53/udp`, or be a URL.
    pub to: String,
}

/// The path of a packet, step by step.
#[derive(Debug, Serialize, Deserialize, derive_more::Constructor)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Diagnosis {
    /// The sender.
    pub from: Ipv4Addr,
    /// The receiver. `None` if the name has no address.
    pub to: Option<Ipv4Addr>,
    /// The steps, up to the one that fails.
    pub steps: Vec<TraceStep>,
    /// Whether packets arrive, at the port if there is one. If this is false and no step stops, the node could not test it.
    pub is_reachable: bool,
}

/// The way in which an agent ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Shutdown {
    /// Ends only the agent. The node remains a member and resumes with the next agent.
    Detach,
    /// Leaves the cluster and keeps the address.
    Leave,
    /// Leaves the cluster, releases the address and removes all changes to the host.
    Reset,
}
