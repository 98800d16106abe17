//! Decides which containers of a replica a client sees while the replica has several, without I/O.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::replacement::Suffix;
use serde_json::{Value, json};

use super::member::{Generation, Place};
use crate::json::Json;
use crate::labels;
use crate::nodes::Nodes;
use crate::query::Filters;
use crate::removals::is_running;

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
    pub(crate) fn apply(self, all: &mut Vec<Value>) {
        let is_current = |listed: &Value| matches!(Place::of_live(listed), (_, Place::Current));
        if self == Self::Searcher || all.iter().all(is_current) {
            return;
        }
        let mut replicas = BTreeMap::<&str, Vec<(Place, &Value)>>::new();
        for container in all.iter() {
            let (replica, place) = Place::of_live(container);
            let members = replicas.entry(replica).or_default();
            members.push((place, container));
        }
        let is_shown = all.iter().map(|container| {
            let (replica, _) = Place::of_live(container);
            self.shows(container, &replicas[replica])
        });
        let mut is_shown = Vec::from_iter(is_shown).into_iter();
        all.retain(|_| is_shown.next() == Some(true));
        for container in all.iter_mut().filter(|_| self == Self::Compose) {
            let (replica, place) = Place::of_live(container);
            if place != Place::Current {
                container["Names"] = json!([format!("/{replica}")]);
            }
            // A running successor is shown as created, so that Compose requests its start and
            // receives the result of the deploy.
            if place == Place::Next && container["State"] == "running" {
                container["State"] = "created".into();
            }
        }
    }

    fn shows(self, container: &Value, replica: &[(Place, &Value)]) -> bool {
        let (_, place) = Place::of_live(container);
        let has = |place: Place| replica.iter().any(|(other, _)| *other == place);
        let rank = |(place, container): (Place, &Value)| {
            let generation = Generation::of(&container["Labels"]).unwrap_or_default();
            let is_eligible = ![Place::Temporary, Place::Failed].contains(&place);
            is_eligible.then_some((place != Place::Old, generation.number))
        };
        match (self, place) {
            (Self::Compose, Place::Current) if !has(Place::Next) => true,
            (Self::Compose, _) => rank((place, container))
                .is_some_and(|own| replica.iter().all(|other| rank(*other) <= Some(own))),
            _ if place == Place::Current || !is_running(container) => true,
            // Between the two renamings of a handover, no container has the replica's name, and the
            // successor receives the traffic.
            _ => place == Place::Next && has(Place::Old) && !has(Place::Current),
        }
    }
}

/// Returns the ids of the containers that Compose regards as removed, because it has created their
/// successors.
pub(crate) fn replaced_containers(nodes: &Nodes) -> BTreeSet<String> {
    let inventories = nodes.iter().flat_map(|node| &node.inventory);
    let all = Vec::from_iter(inventories.flat_map(|inventory| inventory.containers.values()));
    let places = all.iter().map(|container| container.place());
    let successors = places.filter(|(_, place)| *place == Place::Next);
    let replicas = BTreeSet::from_iter(successors.map(|(replica, _)| replica));
    let replaced = all.iter().filter(|container| {
        matches!(container.place(), (_, Place::Old)) || replicas.contains(container.name.as_str())
    });
    replaced.map(|container| container.id.clone()).collect()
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
