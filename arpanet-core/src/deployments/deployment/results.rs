//! The state of services, and the progress and the results of the calls for them. None of these has a variable or a file of a spec.

use std::time::SystemTime;

use derive_more::{Constructor, Display};
use serde::{Deserialize, Serialize};

use super::RollbackStep;
use crate::application::{Deploy, Replica};
use crate::runtime::OutputStream;
use crate::{NodeAddr, time_format};

/// A service as it exists. A comparison ignores the causes, starts and exits of its containers.
#[derive(Debug, Clone, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Deployment {
    /// `PROJECT/SERVICE`.
    pub name: String,
    /// An opaque text that changes with the image, the settings and the number of the replicas. Moves and failover keep it.
    pub version: String,
    /// The client that can change it.
    pub manager: Manager,
    /// The number of replicas that are `running` or `starting`.
    pub running: usize,
    /// Its containers, sorted by name. During a deploy, they include successors and predecessors.
    pub replicas: Vec<Replica>,
    /// The replacement of its containers, while one is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deploy: Option<Deploy>,
    /// The containers of its commands that have not ended, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<Replica>,
}

impl PartialEq for Deployment {
    fn eq(&self, other: &Self) -> bool {
        let is_same = |left: &[Replica], right: &[Replica]| {
            left.iter()
                .map(compared_fields)
                .eq(right.iter().map(compared_fields))
        };
        (&self.name, &self.version, self.manager) == (&other.name, &other.version, other.manager)
            && (self.running, self.deploy) == (other.running, other.deploy)
            && is_same(&self.replicas, &other.replicas)
            && is_same(&self.commands, &other.commands)
    }
}

fn compared_fields(replica: &Replica) -> impl PartialEq {
    let Replica {
        name,
        node,
        image,
        state,
        reason,
        ..
    } = replica;
    (name, node, image, state, reason)
}

impl Deployment {
    /// The version of a service that does not exist.
    pub const ABSENT: &str = "absent";

    /// Describes a service without containers.
    #[must_use]
    pub fn absent(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            version: Self::ABSENT.to_owned(),
            manager: Manager::Api,
            running: 0,
            replicas: Vec::new(),
            deploy: None,
            commands: Vec::new(),
        }
    }
}

/// The kind of client that has created a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Manager {
    /// A call of `apply`.
    Api,
    /// Docker Compose.
    Compose,
    /// A client of a later version.
    #[serde(other)]
    Unknown,
}

/// The result of an `apply`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Applied {
    /// The service after the call.
    pub deployment: Deployment,
    /// The changes that the call has made, or that it would make without a dry run. Empty for an unchanged service.
    pub changes: Vec<PlannedChange>,
    /// Sentences about effects that the caller may not expect.
    pub warnings: Vec<String>,
    /// The earlier revision with its changes, if the call is a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<RollbackStep>,
}

impl Applied {
    /// Creates the result of a call that is no rollback.
    #[must_use]
    pub const fn new(
        deployment: Deployment,
        changes: Vec<PlannedChange>,
        warnings: Vec<String>,
    ) -> Self {
        Self {
            deployment,
            changes,
            warnings,
            rollback: None,
        }
    }
}

/// The change of one replica.
#[derive(Debug, Clone, PartialEq, Eq, Display, Constructor, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[display("{kind} {replica} on {node}")]
#[non_exhaustive]
pub struct PlannedChange {
    /// The replica's name.
    pub replica: String,
    /// The change.
    pub kind: ChangeKind,
    /// The node of the new container, or else of the existing one.
    pub node: NodeAddr,
}

/// The kind of a [`PlannedChange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[display(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ChangeKind {
    // Programs can cast a variant to a number, so released variants keep theirs.
    /// A further replica starts.
    Create,
    /// A new container starts, and its predecessor stops after its last request.
    Replace,
    /// The predecessor stops, and then a new container starts.
    Recreate,
    /// A stopped replica starts.
    Start,
    /// A replica stops after its last request, and stays.
    Stop = 6,
    /// A replica stops after its last request, and starts again.
    Restart = 7,
    /// A replica is removed after its last request.
    Remove = 4,
    /// A change of a later version.
    #[serde(other)]
    Unknown = 5,
}

/// The progress of an `apply`. A comparison ignores the time and the version.
#[derive(Debug, Clone, Eq, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[display("{subject} on {node}: {stage}")]
#[non_exhaustive]
pub struct ApplyEvent {
    /// The step.
    pub stage: ApplyStage,
    /// The name of the replica. For a pull, it is that of the image, and for a wait that of the service or the project.
    pub subject: String,
    /// The node on which the step happens. For a wait, it is the node whose command owns the project, if there is one.
    pub node: NodeAddr,
    /// When it has begun, in JSON as in RFC 3339.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "time_format::rfc3339"
    )]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub time: Option<SystemTime>,
}

impl ApplyEvent {
    /// Creates an event with the present time.
    #[must_use]
    pub fn now(stage: ApplyStage, subject: &str, node: NodeAddr) -> Self {
        Self {
            time: Some(SystemTime::now()),
            ..Self::new(stage, subject.to_owned(), node)
        }
    }

    /// Creates an event without a time.
    #[must_use]
    pub const fn new(stage: ApplyStage, subject: String, node: NodeAddr) -> Self {
        Self {
            stage,
            subject,
            node,
            time: None,
        }
    }
}

impl PartialEq for ApplyEvent {
    fn eq(&self, other: &Self) -> bool {
        (self.stage, &self.subject, self.node) == (other.stage, &other.subject, other.node)
    }
}

/// The step of an [`ApplyEvent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ApplyStage {
    /// The image is being pulled.
    Pulling,
    /// A container exists, with its image and files.
    Created,
    /// A container starts, and must become ready.
    Starting,
    /// A container has got the name and the traffic of its replica.
    Serving,
    /// A container finishes its requests, and stops.
    Stopping,
    /// A container is being removed.
    Removing,
    /// A new container has failed, and the rollback begins.
    Failed,
    // Programs can cast a variant to a number, so released variants keep theirs.
    /// The call waits for another deploy of its project, or for an earlier change of its service, which `cancel` can end.
    Waiting = 8,
    /// A step of a later version.
    #[serde(other)]
    Unknown = 7,
}

/// A line that a container has written. A comparison ignores the time.
#[derive(Debug, Clone, Eq, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[display("{replica} | {text}")]
#[non_exhaustive]
pub struct LogLine {
    /// The name of the container's replica.
    pub replica: String,
    /// The container's node.
    pub node: NodeAddr,
    /// The stream.
    pub stream: OutputStream,
    /// The text, without the line break. Invalid UTF-8 is replaced, and a line is split after 64 KiB.
    pub text: String,
    /// When its engine has received it, by the clock of that host, in JSON as in RFC 3339.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "time_format::rfc3339"
    )]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub time: Option<SystemTime>,
    /// The number of the container's revision. It is absent if no deploy of that version has succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Whether the container was rolled back, because its deploy has failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
}

impl LogLine {
    /// Creates a line without a time.
    #[must_use]
    pub const fn new(replica: String, node: NodeAddr, stream: OutputStream, text: String) -> Self {
        Self {
            replica,
            node,
            stream,
            text,
            time: None,
            revision: None,
            has_failed: false,
        }
    }
}

impl PartialEq for LogLine {
    fn eq(&self, other: &Self) -> bool {
        (&self.replica, self.node, self.stream, &self.text)
            == (&other.replica, other.node, other.stream, &other.text)
    }
}

/// The result of the removal of a service or a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ServiceRemoval {
    /// The containers that no longer exist.
    pub removed: Vec<String>,
    /// The containers of unreachable nodes. They can still run, and are removed when their node returns.
    pub pending: Vec<String>,
    /// The named volumes of the service that remain: all by default, or else those that another service of the project uses, or that belong to another project.
    pub kept_volumes: Vec<String>,
    /// The volumes that are deleted when their node returns.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_volumes: Vec<String>,
}
