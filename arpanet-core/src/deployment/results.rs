//! The state of services, and the progress and the results of the calls for them. None of these has a variable or a file of a spec.

use std::fmt;

use derive_more::{Constructor, Display};
use serde::{Deserialize, Serialize};

use crate::NodeAddr;
use crate::application::{Deploy, ServingState};
use crate::runtime::OutputStream;

/// A service as it exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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

/// A container of a [`Deployment`].
#[derive(Debug, Clone, PartialEq, Eq, Constructor, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Replica {
    /// The container's name, such as `shop-web-1`.
    pub name: String,
    /// Its node.
    pub node: NodeAddr,
    /// Its image.
    pub image: String,
    /// Whether it serves.
    pub state: ServingState,
    /// The cause of a failure, as the end of a sentence about the container: "has exited with code 1".
    pub reason: Option<String>,
}

/// The result of an `apply`.
#[derive(Debug, Clone, PartialEq, Eq, Constructor, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Applied {
    /// The service after the call.
    pub deployment: Deployment,
    /// The changes that the call has made, or that it would make without a dry run. Empty for an unchanged service.
    pub changes: Vec<PlannedChange>,
    /// Sentences about effects that the caller may not expect.
    pub warnings: Vec<String>,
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
    /// A further replica starts.
    Create,
    /// A new container starts, and its predecessor stops after its last request.
    Replace,
    /// The predecessor stops, and then a new container starts.
    Recreate,
    /// A stopped replica starts.
    Start,
    /// A replica is removed after its last request.
    Remove,
    /// A change of a later version.
    #[serde(other)]
    Unknown,
}

/// The progress of an `apply`.
#[derive(Debug, Clone, PartialEq, Eq, Constructor, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ApplyEvent {
    /// The step.
    pub stage: ApplyStage,
    /// The name of the replica, or of the image for a pull.
    pub subject: String,
    /// The node on which the step happens.
    pub node: NodeAddr,
}

impl fmt::Display for ApplyEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}: {}", self.subject, self.node, self.stage)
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
    /// A step of a later version.
    #[serde(other)]
    Unknown,
}

/// A line that a container has written.
#[derive(Debug, Clone, PartialEq, Eq, Display, Constructor, Serialize, Deserialize)]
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
    /// The text, without the line break. Invalid UTF-8 is replaced, and engines split a line after 16 KiB.
    pub text: String,
}

/// The result of the removal of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ServiceRemoval {
    /// The containers that no longer exist.
    pub removed: Vec<String>,
    /// The containers of unreachable nodes. They can still run, and are removed when their node returns.
    pub pending: Vec<String>,
    /// The named volumes of the service that remain: all by default, or else those that are in use or on an unreachable node.
    pub kept_volumes: Vec<String>,
}

/// A named volume of one node.
#[derive(Debug, Clone, PartialEq, Eq, Constructor, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct VolumeStatus {
    /// Its name in the cluster, such as `shop_data`.
    pub name: String,
    /// The node that has its files.
    pub node: NodeAddr,
    /// The project that has created it.
    pub project: Option<String>,
    /// The containers of the cluster that mount it.
    pub containers: Vec<String>,
}
