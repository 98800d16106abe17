//! The containers of a service, as far as their replacement depends on them.

use arpanet_core::application::ServingState;
use arpanet_core::conventions::Suffix;
use arpanet_core::{AppAddr, NodeAddr, label};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{AnyContainer, Caller, ContainerSummary, Place, Workload, addresses};
use crate::docker::{
    Container, ContainerIdBuf, ContainerKeyBuf, ContainerNameBuf, Json, Labels, Status, labels,
};

/// Why a container replaces another one, and how.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Order {
    /// It starts before its predecessor stops, as soon as a client requests its start.
    #[default]
    Deploy,
    /// The same without a running predecessor, so that a rollback only removes it.
    DeployAdded,
    /// Its predecessor stops when its start is due. For an `apply`, that holds for all replicas at once.
    DeployStopFirst,
    /// The same for a container with data. After its start, it is never rolled back, because it can have converted that data.
    DeployOnData,
    /// It starts first, on data that the replicas share. After a failure, the remaining predecessors keep serving, but no stopped one returns.
    DeployOnSharedData,
    MoveStartFirst,
    MoveStopFirst,
    /// Neither container runs.
    MoveStopped,
    /// It need not become ready, because its predecessor is lost, and so can be the services that it needs.
    Failover,
}

impl Order {
    /// Whether the container continues one of another node, with the same settings.
    pub const fn is_move(self) -> bool {
        matches!(
            self,
            Self::MoveStartFirst | Self::MoveStopFirst | Self::MoveStopped | Self::Failover
        )
    }

    /// Whether the container might convert its data, so that its predecessor must not start again.
    pub const fn is_on_data(self) -> bool {
        matches!(self, Self::DeployOnData | Self::DeployOnSharedData)
    }

    /// Whether the container must not run beside a predecessor that its node can stop.
    pub const fn stops_first(self) -> bool {
        matches!(
            self,
            Self::DeployStopFirst | Self::DeployOnData | Self::MoveStopFirst
        )
    }
}

/// The value of the label [`labels::GENERATION`], such as `3 deploy`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Generation {
    /// The same for the containers of one deploy, and higher than for those before.
    pub number: u64,
    pub order: Order,
}

impl Generation {
    pub fn after(earlier: impl IntoIterator<Item = Self>, order: Order) -> Self {
        let latest = earlier.into_iter().map(|earlier| earlier.number).max();
        let number = latest.unwrap_or_default().saturating_add(1);
        Self { number, order }
    }

    pub fn of(labels: Labels<'_>) -> Option<Self> {
        Self::parse(labels.get(labels::GENERATION))
    }

    pub fn parse(text: &str) -> Option<Self> {
        let (number, order) = text.split_once(' ')?;
        Some(Self {
            number: number.parse().ok()?,
            order: serde_json::from_value(order.into()).unwrap_or_default(),
        })
    }

    pub fn to_label(self) -> String {
        format!("{} {}", self.number, json!(self.order).text())
    }
}

/// A container of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub node: NodeAddr,
    pub id: ContainerIdBuf,
    /// See [`AnyContainer::key`].
    pub key: ContainerKeyBuf,
    pub name: ContainerNameBuf,
    /// The name without a suffix.
    pub replica: ContainerNameBuf,
    pub place: Place,
    pub generation: Generation,
    /// See [`AnyContainer::number`].
    pub number: u32,
    /// The value of its label [`labels::CONFIG_HASH`].
    pub config_hash: String,
    /// See [`AnyContainer::revision`].
    pub revision: String,
    /// Whether the service API has created it, also as a rollback of a service of Compose.
    pub is_from_api: bool,
    /// Whether it has arrived with sidecars. Only known from an engine.
    pub has_sidecars: bool,
    /// See [`Labels::is_applied`].
    pub is_applied: bool,
    /// Whether it has the label `arpanet.update.monitor`.
    pub is_monitored: bool,
    pub workload: Workload,
    pub former_addresses: Vec<AppAddr>,
    pub has_started: bool,
    pub is_running: bool,
    /// Whether it has a defect that [blames its version](super::Defect::blames_version). Only known while it has a predecessor.
    pub is_broken: bool,
    /// Whether its node is unreachable. Its state is then the last known one.
    pub is_lost: bool,
    /// Whether it is lost only with its engine, and still gets traffic.
    pub serves_unseen: bool,
}

impl Member {
    /// Describes a container that an engine has just reported.
    pub fn live(node: NodeAddr, container: &Container) -> Self {
        Self {
            has_started: container.status() != Status::Created,
            is_lost: false,
            ..Self::lost(node, container)
        }
    }

    /// Describes a container of a reachable node by its inventory.
    pub fn published(node: NodeAddr, known: &ContainerSummary) -> Self {
        Self {
            has_started: known.state() != ServingState::Created,
            is_lost: false,
            ..Self::lost(node, known)
        }
    }

    /// Describes the last known state of a container.
    pub fn lost(node: NodeAddr, container: &dyn AnyContainer) -> Self {
        Self {
            node,
            id: container.id().to_owned(),
            key: container.key().to_owned(),
            name: container.name().to_owned(),
            replica: container.replica().to_owned(),
            place: container.place(),
            generation: container.generation().unwrap_or_default(),
            number: container.number(),
            revision: container.revision(),
            config_hash: container.labels().get(labels::CONFIG_HASH).to_owned(),
            is_from_api: Caller::is_api(container.labels()) || container.labels().is_applied(),
            has_sidecars: container.labels().sidecars().next().is_some(),
            is_applied: container.labels().is_applied(),
            is_monitored: container.labels().is_set(label::UPDATE_MONITOR),
            workload: container.workload(),
            former_addresses: addresses::of_label(container.labels()),
            has_started: container.is_running(),
            is_running: container.is_running(),
            is_broken: false,
            is_lost: true,
            serves_unseen: false,
        }
    }

    /// Whether any node can start it as a successor. One of Compose can still lack its secrets, or wait for a migration.
    pub const fn is_complete(&self) -> bool {
        self.generation.order.is_move() || self.is_from_api
    }

    /// Returns the hint for a client whose deploy has not ended.
    pub const fn repetition(&self) -> &'static str {
        match (self.is_applied, self.is_from_api) {
            (true, _) => "apply the service again",
            (false, true) => "repeat the rollback",
            (false, false) => "run docker compose up again",
        }
    }

    /// Whether it is a later container of the same replica.
    pub fn succeeds(&self, other: &Self) -> bool {
        self.replica == other.replica && self.generation.number > other.generation.number
    }

    /// Returns its name in another place.
    pub fn name_in(&self, place: Place) -> ContainerNameBuf {
        let with_suffix =
            |suffix: Suffix| ContainerNameBuf(suffix.append(&self.replica, self.key.as_str()));
        (place.suffix()).map_or_else(|| self.replica.clone(), with_suffix)
    }
}
