//! The applications of a cluster: their services with the state of each container, and their data.
//!
//! The cluster endpoint collects them from all Docker engines; see [`Cluster::applications`](crate::Cluster::applications).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddrV4;
use std::time::SystemTime;

use derive_more::{Constructor, Display};
use serde::{Deserialize, Serialize};

pub use super::exit::Exit;
use crate::backup::AwaitedData;
use crate::deployments::release::FailedDeploy;
use crate::deployments::revision::Revision;
use crate::relocation::{FailoverObstacle, ProtectedContainer};
use crate::{NodeAddr, time_format};

/// The applications of all nodes. A node that is unreachable counts with its last known containers and data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct Applications {
    /// The services, sorted by name.
    pub services: Vec<ApplicationService>,
    /// The containers, volumes and paths that exist on several nodes.
    pub duplicates: Vec<Duplicate>,
    /// The data that only one node has, such as "the volume db".
    pub data: BTreeMap<NodeAddr, Vec<String>>,
    /// The data of forgotten nodes for which containers must wait.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub awaited_data: Vec<AwaitedData>,
    /// The names of the volumes whose files are on one node.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<NodeAddr, BTreeSet<String>>,
    /// The containers that should fail over, and cannot.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failover_obstacles: Vec<FailoverObstacle>,
    /// The containers and volumes that an engine keeps refusing to remove.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stuck_removals: Vec<StuckRemoval>,
    /// The containers that would fail over.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub protected: Vec<ProtectedContainer>,
    /// The engines of live nodes that do not work, by their own node's verdict.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub engine_faults: BTreeMap<NodeAddr, EngineFault>,
    /// For each node with a full disk, what takes the most space there. The largest one is first.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub disk_users: BTreeMap<NodeAddr, Vec<DiskUser>>,
    /// The sum of the memory limits of the running containers that an endpoint has created on each node, in bytes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub memory_limits: BTreeMap<NodeAddr, u64>,
    /// The nodes that run several members of one group.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub crowded_groups: Vec<CrowdedGroup>,
    /// The projects of Compose that run on a node's own engine, and in no network of the cluster.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub local_projects: BTreeMap<NodeAddr, BTreeSet<String>>,
    /// The projects that were not deployed since their last rollback, each with the services that rollbacks have changed.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rolled_back: BTreeMap<String, BTreeSet<String>>,
    /// The latest failed deploy of each project that has got no release since.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failed_deploys: BTreeMap<String, FailedDeploy>,
    /// The containers without a service that keep crashing, also while they run.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub crash_loops: BTreeMap<NodeAddr, BTreeSet<String>>,
    /// The URLs of all services, sorted by host name and path.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<ServiceUrl>,
    /// The nodes that can run the cluster's proxy, also those that are down. `None` while the containers of a live node are unknown.
    #[serde(skip)]
    pub proxy_nodes: Option<BTreeSet<NodeAddr>>,
}

/// A URL at which the cluster's proxy serves a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ServiceUrl {
    /// The URL in its normal form: in ASCII, with the host name in lower case, and without a slash at its end.
    pub url: String,
    /// Its host name, or its IP address. In a wildcard such as `*.example.com`, the star stands for exactly one label.
    pub host: String,
    /// Its directory without percent-encoding, such as `/api`. Empty for the whole host.
    pub path: String,
    /// `PROJECT/SERVICE`. During a renaming, this is the new service.
    pub service: String,
    /// The port of the service's containers.
    pub port: u16,
    /// The protocol by which the proxy connects to that port.
    #[serde(default)]
    pub protocol: UrlProtocol,
    /// Whether the proxy keeps each browser on one replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_sticky: bool,
    /// The number of its containers that are `running` or `starting`.
    pub running: usize,
    /// The address at which the proxy reaches its containers.
    pub address: SocketAddrV4,
    /// The services of other projects that have claimed the host name during a partition. They get no requests.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub rivals: BTreeSet<String>,
    /// Whether the proxy answers with 503, because its containers wait for a restore, or are missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// Identifies its directives for Caddy. JSON lacks it, because it would confirm a guess of them.
    #[serde(skip)]
    pub directives: Option<String>,
    /// The services that its directives name.
    #[serde(skip)]
    pub upstreams: Vec<crate::ingress::Upstream>,
    /// The services that its directives name, and of which no container runs, as `PROJECT/SERVICE`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub missing_upstreams: BTreeSet<String>,
}

impl ServiceUrl {
    /// Describes a URL without a service.
    #[must_use]
    pub const fn new(url: String, host: String, path: String, address: SocketAddrV4) -> Self {
        Self {
            url,
            host,
            path,
            service: String::new(),
            port: 0,
            protocol: UrlProtocol::Http,
            is_sticky: false,
            upstreams: Vec::new(),
            missing_upstreams: BTreeSet::new(),
            running: 0,
            address,
            rivals: BTreeSet::new(),
            is_paused: false,
            directives: None,
        }
    }

    /// Whether it begins with `https`.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        self.url.starts_with("https:")
    }

    /// Whether both URLs belong to one project, or to one service outside of a project.
    #[must_use]
    pub fn has_same_owner(&self, other: &Self) -> bool {
        self.service.split_inclusive('/').next() == other.service.split_inclusive('/').next()
    }
}

/// The protocol by which the proxy connects to a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum UrlProtocol {
    /// HTTP/1.1 without TLS.
    #[default]
    #[display("http")]
    Http,
    /// HTTP/2 without TLS, as for gRPC.
    #[display("h2c")]
    H2c,
    /// HTTP/1.1 or HTTP/2 with TLS. The proxy accepts any certificate.
    #[display("https")]
    Https,
}

/// Containers of a project that have the same label `arpanet.group`, and share a node. The loss of that node takes them all.
#[derive(Debug, Clone, PartialEq, Eq, Constructor, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct CrowdedGroup {
    /// Their node.
    pub node: NodeAddr,
    /// The value of the label.
    pub group: String,
    /// Their names, sorted.
    pub containers: Vec<String>,
}

/// What is wrong with the Docker engine of a node. `Display` writes the end of a sentence about the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum EngineFault {
    /// It accepts no connections.
    #[display("has an engine that does not respond")]
    Stopped,
    /// It accepts connections, and does not respond. Its containers usually still serve.
    #[display("has a frozen engine")]
    Frozen,
    /// It responds, but its containerd does not. No container can start or stop.
    #[display("has an engine whose containerd does not respond")]
    RuntimeHung,
    /// The file system with its data has no free space, or no free inodes.
    #[display("has a full disk")]
    DiskFull,
    /// A fault of a later version.
    #[serde(other)]
    #[display("has an engine that does not work")]
    Unknown,
}

/// Something that takes space on the disk of a node.
#[derive(Debug, Clone, PartialEq, Eq, Constructor, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct DiskUser {
    /// The object, such as "the volume shop_data".
    pub object: String,
    /// Its size in bytes.
    pub bytes: u64,
}

/// An object that a move has replaced, or a client has removed, and that its engine does not remove. Its node keeps trying.
#[derive(Debug, Clone, PartialEq, Eq, Constructor, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct StuckRemoval {
    /// The object's node.
    pub node: NodeAddr,
    /// The object, such as "the volume db".
    pub object: String,
    /// The error of the engine.
    pub reason: String,
}

/// A service of a project, or the other Docker containers with one value of `arpanet.service`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ApplicationService {
    /// `PROJECT/SERVICE`, or without Compose the value of `arpanet.service`.
    pub name: String,
    /// The project of Compose, or of `apply`.
    pub project: Option<String>,
    /// The number of containers that are `running` or `starting`.
    pub running: usize,
    /// The number of containers that are not `stopped`, `hidden`, `standby` or `replaced`. A missing replica counts, as a `lost` container.
    pub expected: usize,
    /// All containers, sorted by node and name.
    pub containers: Vec<Replica>,
    /// The replacement of its containers, while one is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deploy: Option<Deploy>,
    /// Whether a call of `apply` has created it, and not Compose.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_applied: bool,
    /// Its last revisions, with the current one first. Empty unless a client of the cluster has created the service.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<Revision>,
    /// The number of its project's current release, if the service keeps the version of a later deploy that has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_after_release: Option<u64>,
    /// A revision that one side of a partition has deployed, and that has lost against a later change of the other side.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overruled: Option<Revision>,
    /// The hosts from which its replicas copy their configuration files, if there are several. The replicas can then have different files.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub file_sources: BTreeSet<NodeAddr>,
    /// Why a running replica no longer gets the changes of its configuration files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_failure: Option<String>,
    /// The value of its label `arpanet.group`, in lower case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// Whether it has the label `arpanet.group.replace=true`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub group_replace: bool,
    /// Whether it is a missing member of a group that has got another version meanwhile. Only a deploy then creates it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_missed_version: bool,
}

/// The replacement of a service's containers by successors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Constructor, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Deploy {
    /// The cause.
    #[serde(default)]
    pub kind: DeployKind,
    /// Whether it makes progress.
    pub state: DeployState,
    /// The number of replicas that run the new version.
    pub replaced: usize,
    /// The number of replicas.
    pub total: usize,
}

impl fmt::Display for Deploy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.kind, self.state) {
            (DeployKind::Deploy, state) => {
                write!(f, "{state}, {} of {} replaced", self.replaced, self.total)
            }
            (DeployKind::Move, DeployState::Deploying) => write!(f, "moving"),
            (DeployKind::Failover, DeployState::Deploying) => write!(f, "failing over"),
            (kind, DeployState::Stuck) => write!(f, "{kind} stuck"),
            (kind, state) => write!(f, "{kind} {state}"),
        }
    }
}

/// The cause of a [`Deploy`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
#[non_exhaustive]
pub enum DeployKind {
    /// An operator moves a container to another node.
    Move,
    /// A container of a dead host starts on another node.
    Failover,
    /// A client has created a new version.
    #[default]
    #[serde(other)]
    Deploy,
}

/// The progress of a [`Deploy`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DeployState {
    /// Successors are starting, or wait for their start.
    #[display("deploying")]
    Deploying,
    /// A successor has not become ready, and the predecessors return.
    #[display("rolling back")]
    RollingBack,
    /// The client of the remaining successors has ended without starting them, or their node is unreachable.
    #[display("deploy stuck")]
    Stuck,
    /// A state of a later version.
    #[serde(other)]
    #[display("unknown")]
    Unknown,
}

impl ApplicationService {
    /// Creates a service, and counts its containers.
    #[must_use]
    pub fn new(name: String, project: Option<String>, mut containers: Vec<Replica>) -> Self {
        containers.sort_by(|a, b| (a.node, &a.name).cmp(&(b.node, &b.name)));
        let states = containers.iter().map(|container| container.state);
        Self {
            running: states.clone().filter(|state| state.is_running()).count(),
            expected: states.filter(|state| state.is_expected()).count(),
            name,
            project,
            containers,
            deploy: None,
            is_applied: false,
            history: Vec::new(),
            failed_after_release: None,
            overruled: None,
            file_sources: BTreeSet::new(),
            copy_failure: None,
            group: None,
            group_replace: false,
            has_missed_version: false,
        }
    }

    /// Returns the name without the project.
    #[must_use]
    pub fn short_name(&self) -> &str {
        let project = self.project.as_deref();
        let rest = project.and_then(|project| self.name.strip_prefix(project)?.strip_prefix('/'));
        rest.unwrap_or(&self.name)
    }
}

/// A container of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Replica {
    /// The container's name, such as `shop-web-1`.
    pub name: String,
    /// Its node.
    pub node: NodeAddr,
    /// Its image.
    // The applications of an agent of version 0.1.6 have none.
    #[serde(default)]
    pub image: String,
    /// Whether it serves.
    pub state: ServingState,
    /// The cause of a failure, as the end of a sentence about the container: "has exited with code 1".
    pub reason: Option<String>,
    /// The same for programs, if the state has several causes that need different remedies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// When it has last started, by the clock of its host, in JSON as in RFC 3339.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "time_format::rfc3339"
    )]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub started_at: Option<SystemTime>,
    /// How often it has started again after an exit. A new container, as after a deploy or a move, begins with 0.
    #[serde(default)]
    pub restarts: u32,
    /// Its last end by itself, or by a kill. A stop does not count. This stays after a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_exit: Option<Exit>,
    /// A port behind its URLs at which it has stopped listening, or has not begun in time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed_port: Option<ClosedPort>,
}

/// A port to which a URL leads, and at which a running container accepts no connections.
#[derive(Debug, Clone, PartialEq, Eq, Constructor, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ClosedPort {
    /// The port of the container.
    pub port: u16,
    /// The end of a sentence about the container.
    pub reason: String,
    /// The next step.
    pub hint: String,
}

impl Replica {
    /// Describes a container without a start or an exit.
    #[must_use]
    pub const fn new(
        name: String,
        node: NodeAddr,
        image: String,
        state: ServingState,
        reason: Option<String>,
    ) -> Self {
        Self {
            name,
            node,
            image,
            state,
            reason,
            cause: None,
            started_at: None,
            restarts: 0,
            last_exit: None,
            closed_port: None,
        }
    }
}

/// Why a container does not serve as it should. `Display` writes its [reason].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    // Programs can cast a variant to a number, so released variants keep theirs.
    /// The container's node is down, and another node is about to start the container.
    #[display("{}", reason::AWAITS_FAILOVER)]
    AwaitsFailover,
    /// The container had data, and its engine no longer has it, although no command has stopped or removed it.
    #[display("{}", reason::VANISHED)]
    Vanished,
    /// The container had data, and its node was removed from the cluster, or has lost its state.
    #[display("{}", reason::GIVEN_UP)]
    GivenUp,
    /// The container fails its Docker health check, or the check in the label `arpanet.check`.
    #[display("{}", reason::UNHEALTHY)]
    Unhealthy,
    /// A client has paused the container.
    #[display("{}", reason::PAUSED)]
    Paused,
    /// The container runs without any network, although it was created in one.
    #[display("{}", reason::DISCONNECTED)]
    Disconnected,
    /// The container should fail over, but half of the nodes are down, no other node has its settings, or the attempt has failed. The field `reason` has the details.
    #[display("cannot fail over")]
    FailoverBlocked,
    /// The service should run on each node, and this node lacks it or has an earlier version. The field `reason` has the details.
    #[display("is missing or outdated")]
    NotSpread,
    /// The replica should run, and no node has a container for it. The reported node is the one from which the service was deployed.
    #[display("is missing")]
    Missing = 9,
    /// The container should run, but a command has stopped it directly on its Docker engine.
    #[display("was stopped outside of the cluster endpoint")]
    StoppedOutside,
    /// The container waits for its first start, and the command that has created it has ended.
    #[display("has not been started")]
    Interrupted,
    /// The container does not have the current revision of its service.
    #[display("has another revision than the desired one")]
    Outdated,
    /// The node has stopped the container, because its service has exceeded its [limit](crate::deployment::ServiceSpec::disk_bytes). The field `reason` has the limit.
    #[display("was stopped at its disk limit")]
    DiskLimit,
    /// The container has not run yet, and stands for one that had crashed before a move. The field `reason` has that crash.
    #[display("had crashed")]
    EarlierCrash,
    /// A cause of a later version.
    #[serde(other)]
    #[display("has failed")]
    Unknown = 8,
}

/// The [reasons](Replica::reason) that belong to a [`Cause`]. Programs should compare that instead.
pub mod reason {
    /// The container's node is down, and another node is about to start the container.
    pub const AWAITS_FAILOVER: &str =
        "is lost with its node, and fails over after the grace period";
    /// The container had data, and its engine no longer has it, although no command has stopped or removed it.
    pub const VANISHED: &str = "has vanished without a command";
    /// The container had data, and its node was removed from the cluster, or has lost its state.
    pub const GIVEN_UP: &str = "was lost with the data of its node";
    /// The container fails its Docker health check, or the check in the label `arpanet.check`.
    pub const UNHEALTHY: &str = "fails its health check";
    /// A client has paused the container.
    pub const PAUSED: &str = "is paused";
    /// The container runs without any network, although it was created in one.
    pub const DISCONNECTED: &str = "has lost its networks";
}

/// Whether a container of a service serves, or else why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ServingState {
    /// It runs, and passes its health checks if it has any.
    Running,
    /// It runs, and has not passed its health check yet.
    Starting,
    /// It has not started yet, and its client can still start it.
    Created,
    /// It fails its health check, is paused, or has lost its networks.
    Failing,
    /// It has exited, and its restart policy starts it again. Between repeated crashes, it also has this state while it runs.
    Restarting,
    /// It has exited with an error, or was stopped outside of the cluster endpoint.
    Crashed,
    /// It should run, but its start has failed, or no command has started it. Its reason has the details.
    Unstarted,
    /// Its node is down, its engine does not respond, or no engine has it any more.
    Lost,
    /// A command has stopped it, or it has exited with 0.
    Stopped,
    /// It gets no traffic, because it is a duplicate of an established container.
    Hidden,
    /// It gets no traffic until it has started, and is ready to replace another container.
    Standby,
    /// It gets no new connections, and is removed at the end of a deploy.
    Replaced,
    /// A state of a later version.
    #[serde(other)]
    Unknown,
}

impl ServingState {
    /// Whether the container counts as running.
    #[must_use]
    pub const fn is_running(self) -> bool {
        matches!(self, Self::Running | Self::Starting)
    }

    /// Whether the container should run.
    #[must_use]
    pub const fn is_expected(self) -> bool {
        !matches!(
            self,
            Self::Stopped | Self::Hidden | Self::Standby | Self::Replaced | Self::Unknown
        )
    }

    /// Whether the container degrades the cluster.
    #[must_use]
    pub const fn is_failure(self) -> bool {
        matches!(
            self,
            Self::Failing | Self::Restarting | Self::Crashed | Self::Unstarted | Self::Lost
        )
    }
}

/// A name that exists on several nodes.
#[derive(Debug, Clone, PartialEq, Eq, Constructor, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Duplicate {
    /// The kind of the copies.
    pub kind: DuplicateKind,
    /// The node and the name of each copy.
    pub copies: Vec<(NodeAddr, String)>,
}

/// The kind of the copies of a [`Duplicate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum DuplicateKind {
    /// Containers with data have the same name in one network. Only the first one in the list gets traffic.
    Data,
    /// A volume with this name exists on several nodes.
    Volume,
    /// One Compose service has mounted this writable path on several nodes.
    Path,
    /// Other containers have the same name, and the cluster endpoint has created at least one of them.
    #[serde(other)]
    Name,
}
