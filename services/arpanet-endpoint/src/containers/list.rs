//! Merges the containers of all engines, in the order and with the filters of one engine.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use arpanet_core::NodeAddr;
use arpanet_core::application::ServingState;
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::lookup::{self, Found};
use super::ports::display::{PortDisplay, PortFilter};
use super::{lost_on, original, vanished};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::ApiResult;
use crate::json::Json;
use crate::nodes::Nodes;
use crate::pruning::keepers::is_listed_keeper;
use crate::pruning::spares;
use crate::query::Filters;
use crate::removals::Removals;
use crate::replacement::Generation;
use crate::replacement::view::Viewer;
use crate::request::ApiRequest;
use crate::response::{self, Response};
use crate::{images, labels, networks};

const NANOSECONDS: i128 = 1_000_000_000;

/// The filters that the endpoint applies itself. An engine cannot apply them, because they refer to
/// other engines or to values that the endpoint changes.
#[derive(Debug)]
struct ClusterFilters {
    /// The creation times of the containers in `since` and `before`, in nanoseconds since 1970.
    since: Option<i128>,
    before: Option<i128>,
    ports: Option<PortFilter>,
    /// The values of `volume`, if one of them is a path.
    volumes: Vec<String>,
}

impl ClusterFilters {
    /// Removes the cluster filters from `filters`, so that the engines do not receive them.
    async fn take(context: &Context, filters: &mut Filters) -> ApiResult<Self> {
        let mut times = [None; 2];
        for (name, time) in ["since", "before"].iter().zip(&mut times) {
            for reference in filters.0.remove(*name).unwrap_or_default() {
                *time = match lookup::find(context, &reference, ApiRequest::get("")).await? {
                    Found::Live(_, inspected) => creation_time(&inspected),
                    Found::Lost(lost) => Some(i128::from(lost.summary.created) * NANOSECONDS),
                };
            }
        }
        let is_path = |volume: &String| volume.starts_with('/');
        let has_path = filters.get("volume").iter().any(is_path);
        let volumes = has_path.then(|| filters.0.remove("volume")).flatten();
        Ok(Self {
            since: times[0],
            before: times[1],
            ports: PortFilter::take(filters),
            volumes: volumes.unwrap_or_default(),
        })
    }

    /// Whether a listed container passes these filters. `engine` is `None` for a lost container.
    async fn allow(&self, engine: Option<&Engine>, listed: &Value) -> bool {
        let seconds = i128::from(listed["Created"].as_i64().unwrap_or_default());
        let mut created = seconds * NANOSECONDS;
        // A list has only whole seconds, so a container from the same second as a limit is
        // inspected for its exact time.
        let mut limits = self.since.iter().chain(&self.before);
        if let Some(engine) = engine.filter(|_| limits.any(|time| time / NANOSECONDS == seconds)) {
            let request = ApiRequest::get(format!("/containers/{}/json", listed["Id"].text()));
            let inspected = engine.json(request).await.unwrap_or_default();
            created = creation_time(&inspected).unwrap_or(created);
        }
        let is_mounted = |name: &String| {
            listed["Mounts"].items().iter().any(|mount| {
                let source = mount.get("Name").unwrap_or(&mount["Source"]);
                source == name || mount["Destination"] == **name
            })
        };
        self.since.is_none_or(|since| created > since)
            && self.before.is_none_or(|before| created < before)
            && self.ports.as_ref().is_none_or(|ports| ports.allows(listed))
            && (self.volumes.is_empty() || self.volumes.iter().any(is_mounted))
    }
}

fn creation_time(inspected: &Value) -> Option<i128> {
    let time = OffsetDateTime::parse(inspected["Created"].text(), &Rfc3339);
    time.ok().map(OffsetDateTime::unix_timestamp_nanos)
}

/// Returns the sort key of a container. Engines list creation times in whole seconds, so the time
/// of the placement orders the containers within one second.
fn rank(listed: &Value) -> (Option<i64>, Option<u64>) {
    let placed = labels::time_of_id(listed["Labels"][labels::ID].text());
    (listed["Created"].as_i64(), placed)
}

/// Returns the status text of a listed container.
///
/// A successor passes its health check before the engine has run that check. The engine then still
/// reports `starting`, which is shown as `healthy`.
fn status_of(nodes: &Nodes, node: NodeAddr, listed: &Value) -> String {
    let node = nodes.0.get(&node);
    let inventory = node.and_then(|node| node.inventory.as_ref());
    let known = inventory.and_then(|inventory| inventory.containers.get(listed["Id"].text()));
    let state = known.and_then(|summary| Some(summary.details.as_ref()?.state));
    let status = listed["Status"].text();
    match state == Some(ServingState::Running) && Generation::of(&listed["Labels"]).is_some() {
        true => status.replace("(health: starting)", "(healthy)"),
        false => status.to_owned(),
    }
}

/// Waits for the containers that a prune has just removed, until their nodes have restored them.
/// Returns whether there were any.
///
/// Compose would not start a container that is missing from the list.
async fn restore_pruned(nodes: &Nodes, lists: &[(Engine, Value)], filters: &Filters) -> bool {
    let mut has_restored = false;
    for (engine, list) in lists.iter().filter(|_| filters.has_only(&["label"])) {
        let node = nodes.0.get(&engine.node);
        let inventory = node.and_then(|node| node.inventory.as_ref());
        let listed = BTreeSet::from_iter(list.items().iter().map(|listed| listed["Id"].text()));
        for known in inventory.iter().flat_map(|known| known.containers.values()) {
            if filters.allows_labels(&known.labels) && !listed.contains(known.id.as_str()) {
                has_restored |= spares::find_on(engine, known.key()).await.is_some();
            }
        }
    }
    has_restored
}

pub(super) async fn list(context: &Context, mut request: ApiRequest) -> ApiResult<Response> {
    networks::translate_filter(context, &mut request.query, "network");
    images::translate_filter(context, &mut request.query).await;
    let limit = request.query.get("limit").parse().ok();
    let limit = limit.filter(|limit| *limit > 0);
    let (mut filters, has_all) = (request.query.filters(), request.query.is_true("all"));
    let (count, viewer) = (filters.0.len(), Viewer::of(&filters, has_all));
    let cluster_filters = ClusterFilters::take(context, &mut filters).await?;
    // An engine would count hidden keepers towards the limit, so the endpoint applies the limit
    // itself.
    if filters.0.len() < count || limit.is_some() {
        request.query.set_filters(&filters);
        request.query.set("all", has_all || limit.is_some());
        request.query.set("limit", 0);
    }
    let nodes = context.nodes();
    let mut answers = nodes.ask_all(&request).await?;
    if viewer == Viewer::Compose && restore_pruned(&nodes, &answers.found, &filters).await {
        answers = nodes.ask_all(&request).await?;
    }
    images::translate_lists(&mut answers.found).await;
    let (removed, ports) = (Removals::of(context), PortDisplay::new(context));
    let mut containers = Vec::new();
    for (engine, list) in answers.found {
        let (mut latest, first) = ((None, None), containers.len());
        // The sort below must keep each engine's own order, so no container gets a lower rank than
        // an older container of its engine.
        for mut container in list.into_items().into_iter().rev() {
            latest = rank(&container).max(latest);
            if removed.covers_live(&container) || is_listed_keeper(&container) {
                continue;
            }
            networks::translate_container(context, &mut container);
            ports.add_to_listed(engine.node, &mut container);
            original::restore_listed(&mut container);
            *container.field_mut("Labels").field_mut(labels::NODE) = (*engine.name).into();
            let status = status_of(&nodes, engine.node, &container);
            container["Status"] = format!("{status} on {}", engine.name).into();
            if cluster_filters.allow(Some(&engine), &container).await {
                containers.push((latest, container));
            }
        }
        containers[first..].reverse();
    }
    if has_all || limit.is_some() || !filters.get("status").is_empty() {
        let unreachable = answers.unreachable.iter();
        let lost = unreachable.flat_map(|node| lost_on(context, node));
        let lost = lost.filter(|lost| lost.is_listed(&filters));
        for container in Vec::from_iter(lost.map(|lost| lost.listed())) {
            if cluster_filters.allow(None, &container).await {
                containers.push((rank(&container), container));
            }
        }
    }
    if viewer == Viewer::Compose {
        for container in vanished::listed(context, &filters) {
            if cluster_filters.allow(None, &container).await {
                containers.push((rank(&container), container));
            }
        }
    }
    containers.sort_by_key(|(rank, _)| Reverse(*rank));
    let mut containers = Vec::from_iter(containers.into_iter().map(|(_, container)| container));
    if viewer == Viewer::Compose {
        let ids = containers.iter().map(|container| container["Id"].text());
        context.recreations.expire(&Vec::from_iter(ids)).await;
    }
    viewer.apply(&mut containers);
    containers.truncate(limit.unwrap_or(usize::MAX));
    Ok(response::ok(&containers.into()))
}
