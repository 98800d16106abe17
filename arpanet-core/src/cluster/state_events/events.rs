//! The events that readers receive.

use std::pin::Pin;
use std::str::FromStr;
use std::task::{Context, Poll};
use std::time::SystemTime;

use derive_more::Display;
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, Stream};
use serde::{Deserialize, Serialize};

use crate::addr::serde_through_string;
use crate::application::ApplicationService;
use crate::discovery::{Instance, MemberState};
use crate::health::ContainerHealth;
use crate::leadership::GroupMember;
use crate::membership::node_labels::NodeLabels;
use crate::roster::Role;
use crate::runtime::Container;
use crate::{AppNet, ContainerName, Error, ErrorKind, NodeAddr, NodeName, Result, time_format};

/// A position in the events of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display)]
#[display("{log:x}-{position}")]
pub struct EventId {
    pub(super) log: u64,
    pub(super) position: u64,
}

impl FromStr for EventId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = |(log, position): (&str, &str)| {
            Some(Self {
                log: u64::from_str_radix(log, 16).ok()?,
                position: position.parse().ok()?,
            })
        };
        text.split_once('-').and_then(parse).ok_or_else(|| {
            let message = format!("{:?} is not the id of an event", Error::sanitize(text));
            Error::new(ErrorKind::InvalidInput, message)
                .with_hint("use the id of the last event that you have received, or none")
        })
    }
}

serde_through_string!(EventId);

/// A change of the cluster's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct StateEvent {
    /// The position after this event. Events between `resync` and `synced` have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<EventId>,
    /// When the node of the call has learned of the change, in JSON as in RFC 3339. The items of the current state have none.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "time_format::rfc3339"
    )]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub time: Option<SystemTime>,

    /// The change.
    #[serde(flatten)]
    pub change: StateChange,
}

/// The new state of one item, or its last state if it was removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "type", rename_all = "lowercase")]
#[non_exhaustive]
#[expect(
    clippy::large_enum_variant,
    reason = "a box would change a released field"
)]
pub enum StateChange {
    /// The reader must discard its state. The current one follows, with one event for each item.
    Resync,
    /// The current state is complete.
    Synced,
    /// A node. One that was stopped or has left is removed.
    #[non_exhaustive]
    Member {
        /// The node's address.
        address: NodeAddr,
        /// The node's name.
        name: NodeName,
        /// The node's role.
        role: Role,
        /// Whether the node is reachable.
        state: MemberState,
        /// Whether the node is drained.
        drained: bool,
        /// The node's labels.
        labels: NodeLabels,
        /// Whether the item is gone.
        removed: bool,
    },
    /// An instance of a service.
    #[non_exhaustive]
    Service {
        /// The instance, with its health.
        instance: Instance,
        /// Whether the item is gone.
        removed: bool,
    },
    /// A container. While its node is down, it keeps its last known state.
    #[non_exhaustive]
    Container {
        /// The container's node.
        node: NodeAddr,
        /// The container, without the values of its environment variables.
        container: Box<Container>,
        /// Whether the item is gone.
        removed: bool,
    },
    /// The health of a running container that has checks or is drained.
    #[non_exhaustive]
    Health {
        /// The container's node.
        node: NodeAddr,
        /// The container's name.
        container: ContainerName,
        /// The health, with its reason.
        health: ContainerHealth,
        /// Whether the item is gone.
        removed: bool,
    },
    /// A network.
    #[non_exhaustive]
    Network {
        /// The network's name.
        name: String,
        /// The network's addresses.
        net: AppNet,
        /// Whether the item is gone.
        removed: bool,
    },
    /// A record of an application.
    #[non_exhaustive]
    Record {
        /// The key.
        key: String,
        /// The value.
        value: String,
        /// Whether the item is gone.
        removed: bool,
    },
    /// A service of an application, with its containers. The HTTP API sends it only on request.
    #[non_exhaustive]
    Application {
        /// The service.
        service: ApplicationService,
        /// Whether the item is gone.
        removed: bool,
    },
    /// The leader of a group with the label `arpanet.leader`. The group is removed when none of its members runs.
    #[non_exhaustive]
    Leader {
        /// `PROJECT/NAME` of the group.
        group: String,
        /// The members that pass their leader checks. The group's name leads to a member only if it is the only one.
        passing: Vec<GroupMember>,
        /// Whether the item is gone.
        removed: bool,
    },
}

impl StateChange {
    /// Returns the value of `type` in JSON.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Resync => "resync",
            Self::Synced => "synced",
            Self::Member { .. } => "member",
            Self::Service { .. } => "service",
            Self::Container { .. } => "container",
            Self::Health { .. } => "health",
            Self::Network { .. } => "network",
            Self::Record { .. } => "record",
            Self::Application { .. } => "application",
            Self::Leader { .. } => "leader",
        }
    }

    pub(super) fn to_removal(&self) -> Self {
        let mut change = self.clone();
        match &mut change {
            Self::Resync | Self::Synced => {}
            Self::Member { removed, .. }
            | Self::Service { removed, .. }
            | Self::Container { removed, .. }
            | Self::Health { removed, .. }
            | Self::Network { removed, .. }
            | Self::Application { removed, .. }
            | Self::Leader { removed, .. }
            | Self::Record { removed, .. } => *removed = true,
        }
        change
    }
}

/// A [`Stream`] of the cluster's changes. It ends when this node stops.
///
/// Changes of one item within 50 ms can be merged. A reader that is more than 4,096 events behind receives [`StateChange::Resync`] and the
/// current state instead of them.
#[derive(derive_more::Debug)]
#[debug("StateEvents")]
pub struct StateEvents(pub(super) BoxStream<'static, StateEvent>);

impl StateEvents {
    /// Waits for the next event. No event is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<StateEvent> {
        self.0.next().await
    }
}

impl Stream for StateEvents {
    type Item = StateEvent;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<StateEvent>> {
        self.0.poll_next_unpin(context)
    }
}
