//! Decides which containers a client sees during a deploy or a stop, without I/O.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::conventions::Suffix;
use hyper::header::USER_AGENT;
use serde_json::{Value, json};

use super::Client;
use crate::docker::{Container, ContainerIdBuf, ContainerName, Json, Status, labels};
use crate::model::{AnyContainer, ContainerSummary, Place};
use crate::transport::{Filters, Nodes, Request};

/// The kind of client that has requested a list of containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Viewer {
    /// Compose, when it compares a project with its file. It gets the latest container of each replica, under the replica's name.
    Compose,
    /// A client that asks for an id or a name. It gets all containers.
    Searcher,
    /// The programs `docker` and Compose otherwise. They get a running container only if that has the traffic of its replica.
    Person,
    /// Any other client, which can be a proxy. It also lacks the [`withheld`] containers.
    Tool,
}

impl Viewer {
    pub(crate) fn of(request: &Request, filters: &Filters, has_all: bool) -> Self {
        let agent = request
            .headers
            .get(USER_AGENT)
            .and_then(|value| value.to_str().ok());
        // Other programs, such as Dozzle, put their own name in the place of the version.
        let version = agent.and_then(|agent| agent.strip_prefix("Docker-Client/"));
        let is_docker =
            version.is_some_and(|text| text.starts_with(|letter: char| letter.is_ascii_digit()));
        let mut label_filters = filters.get("label").iter();
        if has_all && label_filters.any(|label| label.starts_with(labels::PROJECT)) {
            Self::Compose
        } else if !filters.get("id").is_empty() || !filters.get("name").is_empty() {
            Self::Searcher
        } else if is_docker || Client::of(request).is_compose() {
            Self::Person
        } else {
            Self::Tool
        }
    }

    /// Removes the containers of a list that the client must not see.
    pub(crate) fn apply(self, nodes: &Nodes, all: &mut Vec<Container>) {
        self.select_from_replicas(all);
        if self == Self::Tool {
            let withheld = withheld(nodes, all.iter());
            // Traefik inspects each listed container later, and would route to a successor that has started in between.
            let can_start_unready = |listed: &Container| {
                !listed.is_running()
                    && listed.place() != Place::Current
                    && listed.routing_version().is_some()
            };
            all.retain(|listed| !withheld.contains(listed.id()) && !can_start_unready(listed));
        }
    }

    fn select_from_replicas(self, all: &mut Vec<Container>) {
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

/// Returns the ids of the containers to which a proxy must send no requests: drained ones, and those with other routes than their service.
///
/// Traefik drops a route that two containers define differently. So during a deploy, it gets only the version with the most replicas.
pub(crate) fn withheld<'a, C: AnyContainer + 'a>(
    nodes: &Nodes,
    all: impl Iterator<Item = &'a C>,
) -> BTreeSet<ContainerIdBuf> {
    let drained = nodes.containers().filter(|known| known.is_drained());
    let mut ids = BTreeSet::from_iter(drained.map(|known| known.id.clone()));
    ids.extend(withheld_in_takeovers(nodes));
    let mut services = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
    for container in all {
        if let Some(version) = container.routing_version()
            && let Some(service) = container.managed_service()
        {
            let versions = services.entry(service).or_default();
            versions.entry(version).or_default().push(container);
        }
    }
    for versions in services.into_values().filter(|versions| versions.len() > 1) {
        let mut versions = Vec::from_iter(versions.into_values());
        versions.sort_by_key(|containers| {
            let serves = |own: &&&C| {
                own.is_running() && !own.place().is_retired() && !ids.contains(own.id())
            };
            (
                containers.iter().filter(serves).count(),
                containers.iter().map(|own| own.placed_at()).max(),
            )
        });
        versions.pop();
        let others = versions.into_iter().flatten();
        ids.extend(others.map(|container| container.id().to_owned()));
    }
    ids
}

/// A renamed service defines its routes differently, too. Proxies get the orphans until all containers of the new services are ready.
fn withheld_in_takeovers(nodes: &Nodes) -> Vec<ContainerIdBuf> {
    let routed = nodes
        .containers()
        .filter(|known| known.routing_version().is_some());
    let is_ready = |known: &ContainerSummary| known.is_serving() && !known.is_drained();
    let renamed = Vec::from_iter(
        routed
            .clone()
            .filter(|known| known.labels().has(labels::REPLACES)),
    );
    let mut ids = Vec::new();
    for old in routed.filter(|old| is_ready(old)) {
        let mut new = Vec::from_iter(renamed.iter().filter(|new| new.takes_over_from(old)));
        if !new.is_empty() && new.iter().all(|new| is_ready(new)) {
            ids.push(old.id.clone());
        } else {
            new.retain(|new| new.is_running);
            ids.extend(new.iter().map(|new| new.id.clone()));
        }
    }
    ids
}

/// If `event` reports that a successor has got the replica's name, returns further events that announce it. Lists have lacked it until now.
///
/// Proxies list the containers again after either event, but Dozzle only after a start. Compose has seen the real start.
pub(crate) fn handover_events(event: &Value, viewer: Viewer) -> Vec<Value> {
    let attributes = &event["Actor"]["Attributes"];
    let earlier = Suffix::split(attributes["oldName"].text().trim_start_matches('/'));
    let actions: &[&str] = match viewer {
        _ if earlier != (attributes["name"].text(), Some(Suffix::Next)) => &[],
        Viewer::Tool => &[START, HEALTHY],
        _ => &[HEALTHY],
    };
    Vec::from_iter(actions.iter().map(|&action| {
        let mut event = event.clone();
        event["Action"] = action.into();
        if let Some(status) = event.get_mut("status") {
            *status = action.into();
        }
        event
    }))
}

pub(crate) const START: &str = "start";
/// The action for a container that has become [`withheld`]. Proxies list the containers again after each `health_status`.
pub(crate) const WITHDRAWN: &str = "health_status: withdrawn";

pub(crate) const HEALTHY: &str = "health_status: healthy";
