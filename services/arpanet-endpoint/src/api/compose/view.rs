//! Decides which containers of a replica a client sees while the replica has several, without I/O.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::replacement::Suffix;
use serde_json::{Value, json};

use crate::docker::{Container, ContainerIdBuf, ContainerName, Json, Status, labels};
use crate::model::{AnyContainer, Place};
use crate::transport::{Filters, Nodes};

/// The kind of client that has requested a list of containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Viewer {
    /// Compose, when it compares a project with its file. It gets the latest container of each replica, under the replica's name.
    Compose,
    /// A client that asks for an id or a name. It gets all containers.
    Searcher,
    /// A proxy or a person. It gets a running container only if that container should receive
    /// requests.
    Other,
}

impl Viewer {
    pub(crate) fn of(filters: &Filters, has_all: bool) -> Self {
        let mut label_filters = filters.get("label").iter();
        if has_all && label_filters.any(|label| label.starts_with(labels::PROJECT)) {
            Self::Compose
        } else if filters.get("id").is_empty() && filters.get("name").is_empty() {
            Self::Other
        } else {
            Self::Searcher
        }
    }

    /// Removes the containers of a list that the client must not see.
    pub(crate) fn apply(self, all: &mut Vec<Container>) {
        // Compose would take derived containers for surplus replicas.
        all.retain(|listed| self != Self::Compose || !listed.workload().is_derived());
        if self == Self::Searcher || all.iter().all(|listed| listed.place() == Place::Current) {
            return;
        }
        let mut replicas = BTreeMap::<&ContainerName, Vec<&Container>>::new();
        for container in all.iter() {
            let replica = replicas.entry(container.replica()).or_default();
            replica.push(container);
        }
        let shows = |container: &Container| self.shows(container, &replicas[container.replica()]);
        let mut is_shown = Vec::from_iter(all.iter().map(shows)).into_iter();
        all.retain(|_| is_shown.next() == Some(true));
        for container in all.iter_mut().filter(|_| self == Self::Compose) {
            let place = container.place();
            if place != Place::Current {
                container.json["Names"] = json!([format!("/{}", container.replica())]);
            }
            // A running successor is shown as created, so that Compose requests its start and receives the result of the deploy.
            if place == Place::Next && container.status() == Status::Running {
                container.json["State"] = "created".into();
            }
        }
    }

    fn shows(self, container: &Container, replica: &[&Container]) -> bool {
        let has = |place: Place| replica.iter().any(|other| other.place() == place);
        let rank = |other: &Container| {
            let is_eligible = ![Place::Temporary, Place::Failed].contains(&other.place());
            let number = other.generation().unwrap_or_default().number;
            is_eligible.then_some((other.place() != Place::Old, number))
        };
        match (self, container.place()) {
            (Self::Compose, Place::Current) if !has(Place::Next) => true,
            (Self::Compose, _) => rank(container)
                .is_some_and(|own| replica.iter().all(|other| rank(other) <= Some(own))),
            (_, place) if place == Place::Current || !container.is_running() => true,
            // Between the two renamings of a handover, no container has the replica's name, and the successor receives the traffic.
            (_, place) => place == Place::Next && has(Place::Old) && !has(Place::Current),
        }
    }
}

/// Returns the ids of the containers that Compose regards as removed, because it has created their successors.
pub(crate) fn replaced_containers(nodes: &Nodes) -> BTreeSet<ContainerIdBuf> {
    let successors = nodes
        .containers()
        .filter(|known| known.place() == Place::Next);
    let replicas = BTreeSet::from_iter(successors.map(AnyContainer::replica));
    let replaced = (nodes.containers())
        .filter(|known| known.place() == Place::Old || replicas.contains(known.name()));
    replaced.map(|known| known.id.clone()).collect()
}

/// If `event` reports that a successor has got the replica's name, returns a further event that
/// makes a proxy list the containers again.
pub(crate) fn handover_event(event: &Value) -> Option<Value> {
    let attributes = &event["Actor"]["Attributes"];
    let earlier = Suffix::split(attributes["oldName"].text().trim_start_matches('/'));
    (earlier == (attributes["name"].text(), Some(Suffix::Next))).then(|| {
        let mut event = event.clone();
        event["Action"] = HEALTHY.into();
        if let Some(status) = event.get_mut("status") {
            *status = HEALTHY.into();
        }
        event
    })
}

/// The action of a [`handover_event`].
pub(crate) const HEALTHY: &str = "health_status: healthy";
