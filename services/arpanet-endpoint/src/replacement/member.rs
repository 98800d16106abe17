//! The containers of a service, as far as their replacement depends on them. Without I/O.

use std::collections::BTreeSet;

use arpanet_core::application::{Deploy, DeployKind, DeployState, ServingState};
use arpanet_core::replacement::Suffix;
use arpanet_core::{AppAddr, NodeAddr};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::inventory::ContainerSummary;
use crate::json::Json;
use crate::labels;
use crate::removals::is_running;

/// The statuses of a container that has succeeded, was stopped or killed, or has ended with its host.
const ORDINARY_ENDS: [&str; 4] = ["Exited (0)", "Exited (137)", "Exited (143)", "Exited (255)"];

/// Why a container replaces another one, and how.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Order {
    /// It starts first, when Compose requests that.
    #[default]
    Deploy,
    /// The same without a running predecessor, so that a rollback only removes it.
    DeployAdded,
    MoveStartFirst,
    MoveStopFirst,
    /// Neither container runs.
    MoveStopped,
    /// It need not become ready, because its predecessor is lost, and so can be the services that it needs.
    Failover,
}

impl Order {
    /// Whether the container is complete from its creation, so that any node can start it.
    pub(crate) const fn is_move(self) -> bool {
        !matches!(self, Self::Deploy | Self::DeployAdded)
    }
}

/// The value of the label [`labels::GENERATION`], such as `3 deploy`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Generation {
    /// The same for the containers of one deploy, and higher than for those before.
    pub(crate) number: u64,
    pub(crate) order: Order,
}

impl Generation {
    pub(crate) fn after(members: &[Member], order: Order) -> Self {
        let latest = members.iter().map(|it| it.generation.number).max();
        let number = latest.unwrap_or_default().saturating_add(1);
        Self { number, order }
    }

    pub(crate) fn of(all: &Value) -> Option<Self> {
        Self::parse(all[labels::GENERATION].text())
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (number, order) = text.split_once(' ')?;
        Some(Self {
            number: number.parse().ok()?,
            order: serde_json::from_value(order.into()).unwrap_or_default(),
        })
    }

    pub(crate) fn to_label(self) -> String {
        format!("{} {}", self.number, json!(self.order).text())
    }
}

/// The relation of a container to the name of its replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// It starts first, and still has the name under which Compose has created it.
    Temporary,
    Next,
    /// It has the name.
    Current,
    Old,
    Failed,
}

impl Place {
    /// Returns the name of the container's replica, too.
    pub(crate) fn of<'a>(name: &'a str, all: &Value, is_running: bool) -> (&'a str, Self) {
        if [labels::CONFIG_HASH, labels::ID]
            .iter()
            .all(|it| all[it].text().is_empty())
        {
            return (name, Self::Current);
        }
        match (Suffix::split(name), labels::predecessor(name)) {
            ((replica, Some(Suffix::Next)), _) => (replica, Self::Next),
            ((replica, Some(Suffix::Old)), _) => (replica, Self::Old),
            ((replica, Some(_)), _) => (replica, Self::Failed),
            (_, Some(id)) if !is_running && Generation::of(all).is_some() => {
                (&name[id.len() + 1..], Self::Temporary)
            }
            _ => (name, Self::Current),
        }
    }

    /// Same as [`of`](Self::of), for a listed or inspected container.
    pub(crate) fn of_live(container: &Value) -> (&str, Self) {
        let (name, all) = name_and_labels(container);
        Self::of(name, all, is_running(container))
    }

    pub(crate) const fn suffix(self) -> Option<Suffix> {
        match self {
            Self::Next => Some(Suffix::Next),
            Self::Old => Some(Suffix::Old),
            Self::Failed => Some(Suffix::Failed),
            Self::Temporary | Self::Current => None,
        }
    }
}

pub(super) fn name_and_labels(container: &Value) -> (&str, &Value) {
    match container["Name"].as_str() {
        Some(name) => (name.trim_start_matches('/'), &container["Config"]["Labels"]),
        None => (labels::container_name(container), &container["Labels"]),
    }
}

/// A container of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) node: NodeAddr,
    pub(crate) id: String,
    /// See [`labels::key`].
    pub(crate) key: String,
    pub(crate) name: String,
    /// The name without a suffix.
    pub(crate) replica: String,
    pub(crate) place: Place,
    pub(crate) generation: Generation,
    pub(crate) former_addresses: Vec<AppAddr>,
    pub(crate) has_started: bool,
    pub(crate) is_running: bool,
    /// Whether it has crashed, restarts, or fails the engine's health check.
    pub(crate) is_broken: bool,
    /// Whether its node is unreachable. Its state is then the last known one.
    pub(crate) is_lost: bool,
}

impl Member {
    /// Reads a listed container. Of an inspected one, it misses whether it has started or is broken.
    pub(crate) fn from_live(node: NodeAddr, container: &Value) -> Self {
        let (id, status) = (container["Id"].text(), container["Status"].text());
        let ((name, all), (replica, place)) =
            (name_and_labels(container), Place::of_live(container));
        Self {
            node,
            id: id.to_owned(),
            key: labels::key(all, id).to_owned(),
            name: name.to_owned(),
            replica: replica.to_owned(),
            place,
            generation: Generation::of(all).unwrap_or_default(),
            former_addresses: super::addresses::of_label(all).collect(),
            has_started: container["State"] != "created",
            is_running: is_running(container),
            is_broken: match container["State"].text() {
                "exited" => !ORDINARY_ENDS.iter().any(|it| status.starts_with(it)),
                state => state == "restarting" || status.ends_with("(unhealthy)"),
            },
            is_lost: false,
        }
    }

    /// Returns the last known state of a container, as for a lost one.
    pub(crate) fn from_summary(node: NodeAddr, summary: &ContainerSummary) -> Self {
        let (replica, place) = summary.place();
        Self {
            node,
            id: summary.id.clone(),
            key: summary.key().to_owned(),
            name: summary.name.clone(),
            replica: replica.to_owned(),
            place,
            generation: Generation::of(&summary.labels).unwrap_or_default(),
            former_addresses: Vec::new(),
            has_started: summary.is_running,
            is_running: summary.is_running,
            is_broken: false,
            is_lost: true,
        }
    }

    /// Returns its name in another place.
    pub(crate) fn name_in(&self, place: Place) -> String {
        let with_suffix = |suffix: Suffix| suffix.append(&self.replica, &self.key);
        (place.suffix()).map_or_else(|| self.replica.clone(), with_suffix)
    }
}

/// Returns the deploy of a service, given its containers with the states that they would have without one.
pub(crate) fn describe_deploy(all: &[(&ContainerSummary, ServingState)]) -> Option<Deploy> {
    let in_place = |place: Place| all.iter().filter(move |it| it.0.place().1 == place);
    if in_place(Place::Current).count() == all.len() {
        return None;
    }
    let number = |it: &ContainerSummary| Generation::of(&it.labels).map(|it| it.number);
    let latest = all.iter().map(|it| number(it.0)).max()?;
    let mut others = all.iter().filter(|it| it.0.place().1 != Place::Current);
    let is_waiting = others.clone().all(|it| !it.0.is_running)
        && in_place(Place::Next).next().is_some()
        && in_place(Place::Next).all(|it| it.1 == ServingState::Crashed);
    let state = if is_waiting || others.any(|it| it.1 == ServingState::Lost) {
        DeployState::Stuck
    } else if in_place(Place::Failed).next().is_some() {
        DeployState::RollingBack
    } else {
        DeployState::Deploying
    };
    let replaced = in_place(Place::Current).filter(|it| number(it.0) == latest);
    let replicas = BTreeSet::from_iter(all.iter().map(|it| it.0.place().0));
    let generations = all.iter().filter_map(|it| Generation::of(&it.0.labels));
    let kind = match generations
        .max_by_key(|it| it.number)
        .unwrap_or_default()
        .order
    {
        Order::Deploy | Order::DeployAdded => DeployKind::Deploy,
        Order::Failover => DeployKind::Failover,
        _ => DeployKind::Move,
    };
    Some(Deploy::new(kind, state, replaced.count(), replicas.len()))
}
