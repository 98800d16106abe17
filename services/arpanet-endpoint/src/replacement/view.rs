//! What clients see of a replica that has several containers. Without I/O.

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
    /// A proxy or a person. Of the running containers, it gets those that should receive requests.
    Other,
}

impl Viewer {
    pub(crate) fn of(filters: &Filters, has_all: bool) -> Self {
        let mut label_filters = filters.get("label").iter();
        if has_all && label_filters.any(|it| it.starts_with(labels::PROJECT)) {
            Self::Compose
        } else if ["id", "name"].iter().all(|it| filters.get(it).is_empty()) {
            Self::Other
        } else {
            Self::Searcher
        }
    }

    /// Removes the containers of a list that the client must not see.
    pub(crate) fn apply(self, all: &mut Vec<Value>) {
        if self == Self::Searcher || all.iter().all(|it| Place::of_live(it).1 == Place::Current) {
            return;
        }
        let mut replicas = BTreeMap::<&str, Vec<(Place, &Value)>>::new();
        for container in all.iter() {
            let (replica, place) = Place::of_live(container);
            replicas
                .entry(replica)
                .or_default()
                .push((place, container));
        }
        let is_shown = all
            .iter()
            .map(|it| self.shows(it, &replicas[Place::of_live(it).0]));
        let mut is_shown = Vec::from_iter(is_shown).into_iter();
        all.retain(|_| is_shown.next() == Some(true));
        for container in all.iter_mut().filter(|_| self == Self::Compose) {
            let (replica, place) = Place::of_live(container);
            if place != Place::Current {
                container["Names"] = json!([format!("/{replica}")]);
            }
            // Compose then requests its start, and gets the result of the deploy.
            if place == Place::Next && container["State"] == "running" {
                container["State"] = "created".into();
            }
        }
    }

    fn shows(self, container: &Value, replica: &[(Place, &Value)]) -> bool {
        let place = Place::of_live(container).1;
        let has = |place: Place| replica.iter().any(|it| it.0 == place);
        let rank = |(place, container): (Place, &Value)| {
            let generation = Generation::of(&container["Labels"]).unwrap_or_default();
            let is_eligible = ![Place::Temporary, Place::Failed].contains(&place);
            is_eligible.then_some((place != Place::Old, generation.number))
        };
        match (self, place) {
            (Self::Compose, Place::Current) if !has(Place::Next) => true,
            (Self::Compose, _) => rank((place, container))
                .is_some_and(|own| replica.iter().all(|it| rank(*it) <= Some(own))),
            _ if place == Place::Current || !is_running(container) => true,
            // It has the traffic between the two renamings.
            _ => place == Place::Next && has(Place::Old) && !has(Place::Current),
        }
    }
}

/// Returns the ids of the containers that Compose no longer knows, because it has created their successors.
pub(crate) fn replaced_containers(nodes: &Nodes) -> BTreeSet<String> {
    let inventories = nodes.iter().flat_map(|it| &it.inventory);
    let all = Vec::from_iter(inventories.flat_map(|it| it.containers.values()));
    let places = all.iter().map(|it| it.place());
    let replicas = BTreeSet::from_iter(places.filter(|it| it.1 == Place::Next).map(|it| it.0));
    let replaced =
        (all.iter()).filter(|it| it.place().1 == Place::Old || replicas.contains(it.name.as_str()));
    replaced.map(|it| it.id.clone()).collect()
}

/// Returns the event that makes a proxy list the containers again, if this one reports that a successor has got its name.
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
