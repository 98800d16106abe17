//! The problems of a cluster. Each node computes them; see [`NodeClient::problems`](crate::NodeClient::problems).

use arpanet_core::NodeAddr;
use serde::{Deserialize, Serialize};

/// Something that is wrong with the cluster, or a note about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Problem {
    /// The rule that has found it.
    pub kind: ProblemKind,
    /// Its severity.
    pub level: ProblemLevel,
    /// Whether it makes `arpanet2 status --check` fail.
    pub degrades: bool,
    /// One sentence, without a capital letter and a period.
    pub message: String,
    /// Its cause or its effect.
    pub detail: Option<String>,
    /// The next step. Backticks enclose commands.
    pub hint: String,
    /// The affected items.
    pub subjects: Vec<Subject>,
    /// The project whose problem it is. Empty for the cluster's own problems, such as a node that is down or a conflict between projects.
    #[serde(default)]
    pub projects: Vec<String>,
}

/// The rule that has found a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ProblemKind {
    /// This node was removed from its cluster.
    Removed,
    /// A node does not respond.
    NodesDown,
    /// A node has left by `arpanet2 stop`.
    NodesStopped,
    /// Two nodes are alive, but do not reach each other over the overlay, or lose many packets.
    NodesDisconnected,
    /// The service catalog is unreachable.
    CatalogStale,
    /// No instance or container of a service serves.
    ServicesUnavailable,
    /// Some instances or containers of a service fail their checks.
    ChecksFailing,
    /// Some containers of a service have crashed, restart or are lost.
    ContainersDown,
    /// An ingress port has no instance that accepts connections, or the home node of a published port is down.
    IngressUnavailable,
    /// A container's name or a volume exists on several nodes.
    Duplicate,
    /// A problem of this node's membership or host, or a recommendation.
    Advice,
    /// A node is drained, is nearly full, or does not report its state.
    Node,
    /// A single container has failed, or has an invalid setting.
    Container,
    /// A network or an ingress port has a conflict.
    Conflict,
    /// The deploy of a service makes no progress.
    DeployStuck,
    /// A container cannot fail over, although that was requested.
    Failover,
    /// An engine does not remove a container or a volume that is no longer needed.
    RemovalStuck,
    /// A Docker engine is stopped, frozen or not in use yet, its containerd does not respond, or its disk is full.
    EngineFailing,
    /// The memory of a node is overbooked, members of a group share a node, or a project runs outside of the cluster.
    Placement,
    /// Two nodes reach each other only through a relay.
    Relayed,
    /// A project was not deployed since its last rollback.
    RolledBack,
    /// The replicas of a service copy their configuration files from several hosts, or cannot update their copies.
    FileSources,
    /// The certificate of a URL is missing, has expired, or is about to expire.
    Certificate,
    /// The proxy does not serve a URL as its service has requested.
    Url,
    /// A backup has failed or is overdue, a repository is damaged, or a service waits for a restore.
    Backup,
    /// The latest backup of a service is on the same host as its data.
    LocalBackup,
    /// A receiver of alerts does not accept its messages.
    Alerts,
    /// A service is stopped, because it has exceeded its disk limit.
    DiskLimit,
    /// A container has crashed or run out of memory in the last hour, and runs again.
    Restarted,
    /// No member of a group passes its leader check, or several do.
    Leader,
    /// A deploy of a project has failed in the last 24 hours, and none has added a release since.
    DeployFailed,
    /// The node that stores the latest backup of a service is unreachable.
    UnreachableBackup,
    /// The last run of a job has failed, has timed out or is lost, or the job has missed a run.
    Job,
    /// The responses of a URL have mostly had a status from 500 to 599 for a minute.
    ServerErrors,
    /// A kind of a later version.
    #[serde(other)]
    Unknown,
}

impl ProblemKind {
    /// The kinds that degrade a cluster.
    pub const DEGRADING: &[Self] = &[
        Self::Removed,
        Self::NodesDown,
        Self::NodesStopped,
        Self::NodesDisconnected,
        Self::CatalogStale,
        Self::ServicesUnavailable,
        Self::ChecksFailing,
        Self::ContainersDown,
        Self::IngressUnavailable,
        Self::Duplicate,
        Self::DeployStuck,
        Self::RemovalStuck,
        Self::EngineFailing,
        Self::Certificate,
        Self::Url,
        Self::Backup,
        Self::Alerts,
        Self::Leader,
        Self::ServerErrors,
        Self::Job,
    ];
}

/// The severity of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ProblemLevel {
    /// Something does not work.
    Failure,
    /// Something works only in part, or is about to fail.
    Warning,
    /// Nothing is wrong.
    #[serde(other)]
    Note,
}

/// An item that a problem affects.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Subject {
    /// `node`, `container`, `service`, `job`, `group`, `network`, `port`, `url`, `proxy` or `receiver`.
    pub kind: String,
    /// The address of a node, `NODE/NAME` for a container, or else the name.
    pub id: String,
}

impl Subject {
    /// Creates a subject.
    #[must_use]
    pub fn new(kind: &str, id: impl ToString) -> Self {
        let (kind, id) = (kind.to_owned(), id.to_string());
        Self { kind, id }
    }

    /// Creates the subject for a container.
    #[must_use]
    pub fn container(node: NodeAddr, name: &str) -> Self {
        Self::new("container", format!("{node}/{name}"))
    }

    /// Returns the node that it is, or that has this container.
    #[must_use]
    pub fn node(&self) -> Option<NodeAddr> {
        let has_node = ["node", "container"].contains(&self.kind.as_str());
        self.id.split('/').next().filter(|_| has_node)?.parse().ok()
    }
}

impl Problem {
    /// Creates a problem without a detail and subjects.
    #[must_use]
    pub fn new(
        kind: ProblemKind,
        level: ProblemLevel,
        message: String,
        hint: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            level,
            degrades: ProblemKind::DEGRADING.contains(&kind),
            message,
            detail: None,
            hint: hint.into(),
            subjects: Vec::new(),
            projects: Vec::new(),
        }
    }

    /// Sets the cause or the effect.
    #[must_use]
    pub fn detail(mut self, detail: impl Into<Option<String>>) -> Self {
        self.detail = detail.into();
        self
    }

    /// Adds affected items.
    #[must_use]
    pub fn about(mut self, subjects: impl IntoIterator<Item = Subject>) -> Self {
        self.subjects.extend(subjects);
        self
    }
}
