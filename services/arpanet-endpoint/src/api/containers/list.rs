//! Merges the containers of all engines, in the order and with the filters of one engine.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use arpanet_core::application::ServingState;
use futures_util::future::join_all;

use super::ports::{PortDisplay, PortFilter};
use super::{lost, original, vanished};
use crate::api::compose::view::Viewer;
use crate::api::compose::{applied, command, files};
use crate::api::images::containers::{translate_ancestors, translate_lists};
use crate::api::networks::ids;
use crate::api::{Client, DockerApi};
use crate::docker::{Container, Json, Status, labels};
use crate::error::Result;
use crate::inventory::{Found, Inventories, LostContainer, last_seen};
use crate::model::{AnyContainer, ContainerSummary};
use crate::transport::{Engine, Filters, Node, Nodes, Request, Response, response};

/// The filters that the endpoint can apply to the containers of an engine that does not respond.
const LOCAL_FILTERS: [&str; 4] = ["id", "label", "name", "status"];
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
    async fn take(inventories: &Inventories, filters: &mut Filters) -> Result<Self> {
        let mut times = [None; 2];
        for (name, time) in ["since", "before"].iter().zip(&mut times) {
            for reference in filters.0.remove(*name).unwrap_or_default() {
                *time = match inventories.find(&reference).await? {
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
    async fn allow(&self, engine: Option<&Engine>, Container { json: listed }: &Container) -> bool {
        let seconds = i128::from(listed["Created"].as_i64().unwrap_or_default());
        let mut created = seconds * NANOSECONDS;
        // A list has only whole seconds, so a container from the same second as a limit is
        // inspected for its exact time.
        let mut limits = self.since.iter().chain(&self.before);
        if let Some(engine) = engine.filter(|_| limits.any(|time| time / NANOSECONDS == seconds)) {
            let inspected = engine.inspect(listed["Id"].text()).await;
            created = creation_time(&inspected.unwrap_or_default()).unwrap_or(created);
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

fn creation_time(inspected: &Container) -> Option<i128> {
    Some(inspected.json["Created"].time()?.unix_timestamp_nanos())
}

/// Returns the sort key of a container. Engines list creation times in whole seconds, so the time
/// of the placement orders the containers within one second.
fn rank(listed: &Container) -> (Option<i64>, Option<u64>) {
    let placed = labels::time_of_id(listed.key());
    (listed.json["Created"].as_i64(), placed)
}

/// Returns the status text of a listed container.
///
/// A successor passes its health check before the engine has run that check. The engine then still
/// reports `starting`, which is shown as `healthy`.
fn status_of(nodes: &Nodes, listed: &Container) -> String {
    let is_ready = || {
        (nodes.container(listed.id()))
            .is_some_and(|(_, known)| known.state() == ServingState::Running)
    };
    let status = listed.json["Status"].text();
    match listed.has_health("starting") && listed.is_placed() && is_ready() {
        true => status.replace("(health: starting)", "(healthy)"),
        false => status.to_owned(),
    }
}

/// Whether a listed container passes filters, without its engine. It passes none that needs that.
pub(super) fn is_selected(filters: &Filters, listed: &Container) -> bool {
    filters.has_only(&LOCAL_FILTERS)
        && filters.allows("id", |id| listed.id().starts_with(id))
        && filters.allows("status", |status| listed.json["State"] == status)
        && filters.allows_labels(listed.labels().0)
        && filters.allows_name(listed.name())
}

/// Whether a container has the project and the service that the filters name. A summary lacks most other labels.
fn could_match(filters: &Filters, known: &ContainerSummary) -> bool {
    let pairs = filters
        .get("label")
        .iter()
        .filter_map(|filter| filter.split_once('='));
    let mut relevant = pairs.filter(|(name, _)| [labels::PROJECT, labels::SERVICE].contains(name));
    relevant.all(|(name, value)| known.labels().get(name) == value)
}

/// Returns the containers of a node whose engine has not responded: those that serve as it has last listed them, and the others.
async fn list_unreachable(api: &DockerApi, node: &Node) -> (Vec<Container>, Vec<LostContainer>) {
    let inventories = &api.services.inventories;
    let mut seen = match node.reachable_agent() {
        Some(engine) => last_seen::request(engine).await,
        None => Vec::new(),
    };
    let mut lost = inventories.lost_on(node);
    seen.retain(
        |listed| match lost.iter().find(|lost| lost.summary.id == listed.id()) {
            Some(lost) => lost.serves,
            None => node.is(|info| !info.is_stopped),
        },
    );
    lost.retain(|lost| seen.iter().all(|listed| listed.id() != lost.summary.id));
    (seen, lost)
}

pub(super) async fn list(api: &DockerApi, mut request: Request) -> Result<Response> {
    let site = &api.services.site;
    let inventories = &api.services.inventories;
    ids::translate_filter(site, &mut request.query, "network");
    translate_ancestors(&api.services.images, &mut request.query).await;
    let limit = request.query.get("limit").parse().ok();
    let limit = limit.filter(|limit| *limit > 0);
    let (mut filters, has_all) = (request.query.filters(), request.query.is_true("all"));
    let (count, viewer) = (filters.0.len(), Viewer::of(&request, &filters, has_all));
    let client = Client::of(&request);
    let project = command::project_of(&filters).map(str::to_owned);
    let can_act = viewer == Viewer::Compose && client.is_compose();
    let precedes_starts = can_act && command::precedes_starts(&filters);
    let mut has_turn = false;
    if let Some(project) = &project
        && (viewer == Viewer::Compose || client.is_compose())
    {
        if precedes_starts {
            Box::pin(api.commands.announce_by_list(project, client)).await?;
        }
        has_turn = api
            .commands
            .prepare_list(project, client, &filters, can_act)
            .await;
    }
    let cluster_filters = ClusterFilters::take(inventories, &mut filters).await?;
    // An engine would count hidden keepers towards the limit, so the endpoint applies the limit itself.
    if filters.0.len() < count || limit.is_some() {
        request.query.set_filters(&filters);
        request.query.set("all", has_all || limit.is_some());
        request.query.set("limit", 0);
    }
    let nodes = match viewer {
        // The endpoint announces each container of a project.
        Viewer::Compose => {
            let all = site.nodes();
            let holders = all.holders(|known| {
                known.labels().has(labels::PROJECT) && could_match(&filters, known)
            });
            Arc::new(
                all.select(|node| holders.has(node.address) || node.address == site.local.node),
            )
        }
        _ => site.nodes(),
    };
    // Compose acts on the list, so it waits for the verdict of a slow engine's own node.
    let is_impatient = viewer != Viewer::Compose && filters.has_only(&LOCAL_FILTERS);
    let mut answers = nodes.list_by(&request, is_impatient).await?;
    // Compose would not start a container that is missing from the list, because a prune has just removed it.
    let is_expected = |known: &ContainerSummary| {
        filters.has_only(&["label"]) && filters.allows_labels(&known.labels)
    };
    let lists = &answers.found;
    if viewer == Viewer::Compose && inventories.restore_pruned(lists, is_expected).await {
        answers = nodes.list_by(&request, is_impatient).await?;
    }
    if viewer == Viewer::Compose && client.is_compose() {
        Box::pin(files::mark_outdated(site, &mut answers.found)).await;
    }
    let shows_stopped = has_all || limit.is_some() || !filters.get("status").is_empty();
    let is_shown = |listed: &Container| {
        (shows_stopped || listed.is_running()) && is_selected(&filters, listed)
    };
    let (mut absent, mut unseen) = (Vec::new(), BTreeSet::new());
    let unreachable = answers.unreachable.iter();
    let lists = Vec::from_iter(unreachable.clone().map(|node| list_unreachable(api, node)));
    for (node, (mut seen, lost)) in unreachable.zip(join_all(lists).await) {
        let lost = lost.iter().filter(|lost| shows_stopped || lost.serves);
        absent.extend(lost.map(lost::listed).filter(is_shown));
        seen.retain(is_shown);
        unseen.insert(node.address);
        answers
            .found
            .extend(node.engine.clone().map(|engine| (engine, seen)));
    }
    translate_lists(&mut answers.found).await;
    let (removals, ports, mut containers) =
        (inventories.removals(), PortDisplay::new(site), Vec::new());
    for (engine, list) in answers.found {
        let (mut latest, first) = ((None, None), containers.len());
        // The sort below must keep each engine's own order, so no container gets a lower rank than an older container of its engine.
        for mut container in list.into_iter().rev() {
            latest = rank(&container).max(latest);
            if removals.covers(&container) || container.is_unlisted() {
                continue;
            }
            ids::translate_container(site, &mut container.json);
            ports.add_to_listed(engine.node, &mut container);
            original::restore_listed(&mut container.json);
            *container.json.field_mut("Labels").field_mut(labels::NODE) = (*engine.name).into();
            let status = match unseen.contains(&engine.node) {
                true => format!("Last seen {}", container.json["State"].text()),
                false => status_of(&nodes, &container),
            };
            // Compose then requests the start of the original, which repeats what has failed for its copies.
            let has_gaps = |(_, known): (_, &ContainerSummary)| !known.gaps().is_empty();
            if viewer == Viewer::Compose
                && container.is_running()
                && nodes.container(container.id()).is_some_and(has_gaps)
            {
                container.json["State"] = "created".into();
            }
            container.json["Status"] = format!("{status} on {}", engine.name).into();
            if cluster_filters.allow(Some(&engine), &container).await {
                containers.push((latest, container));
            }
        }
        containers[first..].reverse();
    }
    if viewer == Viewer::Compose {
        // The inventory of a node that has just joined can be on its way.
        let is_listed = |name: &str| containers.iter().any(|(_, listed)| listed.name() == name);
        let missing = vanished::listed(inventories, &filters).into_iter();
        absent.extend(missing.filter(|own| !is_listed(own.name())));
    }
    absent.retain(|own| !api.commands.runs.has_skipped(client, own.id()));
    for container in absent {
        if cluster_filters.allow(None, &container).await {
            containers.push((rank(&container), container));
        }
    }
    containers.sort_by_key(|(rank, _)| Reverse(*rank));
    let mut containers = Vec::from_iter(containers.into_iter().map(|(_, container)| container));
    if applied::are_hidden(client, &filters) {
        containers.retain(|listed| !listed.labels().is_applied());
    }
    viewer.apply(&nodes, &mut containers);
    containers.truncate(limit.unwrap_or(usize::MAX));
    if let Some(project) = project.filter(|_| can_act) {
        api.commands.omit_removed(&project, client, &mut containers);
        api.commands.note_shown(&project, client, &containers);
        if has_turn {
            api.commands.add_probes(&project, client, &mut containers);
        }
        if precedes_starts {
            api.commands.note_coming_starts(&project, client, |key, _| {
                let listed = containers.iter().find(|listed| listed.key() == key)?;
                (listed.status() == Status::Created).then(|| listed.id().to_owned())
            });
        }
    }
    let listed = containers.into_iter().map(|container| container.json);
    Ok(response::ok(&listed.collect()))
}
