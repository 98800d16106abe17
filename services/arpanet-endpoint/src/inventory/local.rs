//! Reads the inventory of the local engine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use arpanet_core::application::ServingState;
use serde_json::Value;
use tokio::time::Instant;

use super::records::Records;
use super::summary::{Observation, needs_inspection, summary_labels};
use super::vanished::{self, Vanished};
use super::{ContainerSummary, EngineInfo, Inventory, VolumeSummary};
use crate::context::Context;
use crate::data::{DataKind, data_of};
use crate::duplicates::Ranking;
use crate::error::ApiResult;
use crate::json::Json;
use crate::pruning::keepers::is_listed_keeper;
use crate::pruning::{cause, spares};
use crate::request::ApiRequest;
use crate::{labels, mounts, networks, paths, volumes};

/// If more containers than this change at once, all containers are listed instead of filtering by
/// id.
const MAX_LISTED_IDS: usize = 50;
/// Limits the records of a host whose jobs each mount a new directory.
const MAX_PATHS: usize = 1_000;
/// A container of a service counts as crashed if nothing has started it within this time.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The parts of the inventory that are outdated.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// The engine's description. It is set only after a new connection to the engine.
    pub(super) info: Option<EngineInfo>,
    pub(super) all_containers: bool,
    pub(super) container_ids: BTreeSet<String>,
    pub(super) container_names: BTreeSet<String>,
    /// The containers whose event can arrive before the engine's list shows the change. They are
    /// inspected first, because an inspection waits for the change.
    pub(super) unsettled: BTreeSet<String>,
    /// The containers that have joined or left a network. Only the running ones are treated as
    /// `unsettled`, because the inspection of a starting container would block.
    pub(super) network_events: BTreeSet<String>,
    /// See [`Observation::is_dismissed`], which applies to all `container_ids`.
    pub(super) are_dismissed: bool,
    pub(super) volumes: bool,
    pub(super) paths: bool,
    /// The times of stop commands by container, in nanoseconds since 1970.
    pub(super) stops: BTreeMap<String, i64>,
}

impl Changes {
    fn concerns(&self, container: &String) -> bool {
        self.all_containers || self.container_ids.contains(container)
    }
}

/// When a container that has not started yet was first seen, and when it was last checked.
#[derive(Debug, Clone, Copy)]
struct Unstarted {
    since: Instant,
    checked: Instant,
}

#[derive(Debug, Default)]
pub(super) struct LocalInventory {
    pub(super) inventory: Inventory,
    /// The records as they are published. An empty value is unknown.
    pub(super) published: Records,
    /// The disappearances that have not been stored yet.
    pub(super) newly_vanished: Vec<Vanished>,
    /// The times of stop commands by container. They are stored, because a container can end long
    /// after its stop command.
    stops: BTreeMap<String, i64>,
    unstarted: BTreeMap<String, Unstarted>,
    /// The volumes of the containers that have nothing to do with the cluster, by container.
    private_volumes: BTreeMap<String, Vec<String>>,
}

impl LocalInventory {
    pub(super) fn new(inventory: Inventory) -> Self {
        Self {
            inventory,
            ..Self::default()
        }
    }

    /// Whether something can change without an event: a first start can fail, and an unused path can be deleted.
    pub(super) fn needs_polling(&self) -> bool {
        let mut paths = self.inventory.paths.keys();
        !self.unstarted.is_empty() || !paths.all(|path| self.inventory.is_mounted(path))
    }

    /// Returns the containers that wait for their first start, and have not been checked for this time.
    pub(super) fn due_for_start(&self, interval: Duration) -> Vec<String> {
        let all = self.unstarted.iter();
        let due = all.filter(|(_, unstarted)| unstarted.checked.elapsed() >= interval);
        due.map(|(id, _)| id.clone()).collect()
    }

    pub(super) async fn update(
        &mut self,
        context: &Context,
        mut changes: Changes,
    ) -> ApiResult<()> {
        if changes.volumes {
            let list = context.local.json(ApiRequest::get("/volumes")).await?;
            let volumes = list["Volumes"].items().iter().filter_map(volume_summary);
            let by_name = volumes.map(|volume| (volume.name.clone(), volume));
            self.inventory.volumes = by_name.collect();
        }
        let known = self.inventory.containers.values();
        let named = known.filter(|container| changes.container_names.contains(&container.name));
        let named_ids = named.map(|container| container.id.clone());
        changes.container_ids.extend(named_ids);
        changes.all_containers |= changes.container_ids.len() > MAX_LISTED_IDS;
        if changes.all_containers || !changes.container_ids.is_empty() {
            self.update_containers(context, &changes).await?;
        }
        if changes.paths {
            self.release_paths(context).await;
        }
        let private = BTreeSet::from_iter(self.private_volumes.values().flatten());
        for volume in self.inventory.volumes.values_mut() {
            volume.is_private = private.contains(&volume.name);
        }
        self.inventory.info = changes.info.or(self.inventory.info.take());
        Ok(())
    }

    async fn update_containers(&mut self, context: &Context, changes: &Changes) -> ApiResult<()> {
        let is_running = |id: &&String| {
            let container = self.inventory.containers.get(*id);
            container.is_some_and(|container| container.is_running)
        };
        let running = changes.network_events.iter().filter(is_running);
        for id in BTreeSet::from_iter(running.chain(&changes.unsettled)) {
            inspect(context, id).await?;
        }
        let mut request = ApiRequest::get("/containers/json").param("all", true);
        if !changes.all_containers {
            request = request.filter("id", &changes.container_ids);
        }
        let mut list = context.local.json(request).await?.into_items();
        list.retain(|listed| !is_listed_keeper(listed));
        let data_of_listed = |listed: &Value| data_of(&mounts::listed(listed), &listed["Labels"]);
        let data = Vec::from_iter(list.iter().map(data_of_listed));
        let networks = match data.iter().all(Vec::is_empty) {
            true => BTreeSet::new(),
            false => cluster_networks(context).await?,
        };
        let mut inspections = Vec::new();
        for listed in &list {
            inspections.push(match needs_inspection(listed) {
                true => inspect(context, listed["Id"].text()).await?,
                false => Value::Null,
            });
        }

        self.stops.extend(changes.stops.clone());
        let ranking = Ranking::of(context).await;
        let (health, now) = (context.cluster.health(), Instant::now());
        let mut current = BTreeMap::new();
        self.private_volumes.retain(|id, _| !changes.concerns(id));
        for ((listed, inspected), data) in list.iter().zip(&inspections).zip(data) {
            let (id, name) = (listed["Id"].text(), labels::container_name(listed));
            let since = self.unstarted.remove(id).map_or(now, |wait| wait.since);
            let observation = Observation {
                listed,
                inspected,
                health: name.parse().ok().and_then(|name| health.get(&name)),
                stopped_at: self.stops.get(id).copied(),
                is_dismissed: changes.are_dismissed,
                is_overdue: now - since >= START_TIMEOUT,
                previous: self.inventory.containers.get(id),
                is_first_list: changes.info.is_some(),
            };
            let mut summary = observation.summarize(&networks);
            if summary.data.is_some() {
                summary.set_rank(ranking.rank(&summary, &self.inventory));
            }
            if (summary.details.iter()).any(|details| details.state == ServingState::Created) {
                let checked = now;
                self.unstarted
                    .insert(id.to_owned(), Unstarted { since, checked });
            }
            if summary.is_in_cluster() {
                for path in data.iter().filter(|data| data.kind == DataKind::Path) {
                    let owner = paths::owner(name, &listed["Labels"]);
                    paths::record_use(&mut self.inventory.paths, &path.name, owner);
                }
            } else {
                let volumes = data.iter().filter(|data| data.kind == DataKind::Volume);
                let names = volumes.map(|volume| volume.name.clone()).collect();
                self.private_volumes.insert(id.to_owned(), names);
            }
            current.extend(summary.is_published().then(|| (id.to_owned(), summary)));
        }
        self.replace_containers(context, changes, current).await;
        Ok(())
    }

    async fn replace_containers(
        &mut self,
        context: &Context,
        changes: &Changes,
        mut current: BTreeMap<String, ContainerSummary>,
    ) {
        let known = self.inventory.containers.values();
        let missing =
            known.filter(|old| changes.concerns(&old.id) && !current.contains_key(&old.id));
        let mut has_freed_path = false;
        for container in Vec::from_iter(missing.cloned()) {
            let mut known = current.values().chain(self.inventory.containers.values());
            let is_restored =
                known.any(|other| other.key() == container.key() && other.id != container.id);
            if !is_restored && spares::exists(context, container.key()) {
                // The container stays in the inventory until it has been restored from its spare,
                // so that requests for it can wait for the restoration.
                context.spares_changed.notify_one();
                continue;
            }
            if !is_restored && self.has_vanished(context, &container).await {
                (self.newly_vanished).push(Vanished::from_local_engine(context, &container));
            }
            let all_data = container.all_data();
            has_freed_path |= all_data.iter().any(|data| data.kind == DataKind::Path);
            self.inventory.containers.remove(&container.id);
        }
        let containers = &mut self.inventory.containers;
        containers.append(&mut current);
        self.stops.retain(|id, _| containers.contains_key(id));
        self.unstarted.retain(|id, _| containers.contains_key(id));
        if has_freed_path || changes.all_containers {
            self.release_paths(context).await;
        }
    }

    /// Whether a container that the engine no longer has should still run, with its data.
    async fn has_vanished(&self, context: &Context, container: &ContainerSummary) -> bool {
        // The summary can be older than the stop command, and then still shows the container as
        // running.
        let was_stopped = container.is_running && self.stops.contains_key(&container.id);
        vanished::matters(container)
            && container.is_expected()
            && !was_stopped
            && !cause::of_removal(&context.local, &container.id)
                .await
                .is_by_command
    }

    /// Removes the deleted paths from the inventory. Beyond [`MAX_PATHS`], also removes the
    /// unmounted paths that no Compose project has used.
    async fn release_paths(&mut self, context: &Context) {
        let all = self.inventory.paths.values();
        let unused = all.filter(|used| !self.inventory.is_mounted(&used.path));
        for used in Vec::from_iter(unused.cloned()) {
            let is_surplus =
                self.inventory.paths.len() > MAX_PATHS && used.services().next().is_none();
            if is_surplus || context.host.has_path(&used.path).await == Some(false) {
                self.inventory.paths.remove(&used.path);
            }
        }
    }
}

/// Returns null for a container that has been removed meanwhile.
async fn inspect(context: &Context, id: &str) -> ApiResult<Value> {
    let request = ApiRequest::get(format!("/containers/{id}/json"));
    match context.local.json(request).await {
        Err(error) if error.status != hyper::StatusCode::SERVICE_UNAVAILABLE => Ok(Value::Null),
        result => result,
    }
}

async fn cluster_networks(context: &Context) -> ApiResult<BTreeSet<String>> {
    let request = ApiRequest::get("/networks").filter("driver", [networks::DRIVER]);
    let list = context.local.json(request).await?;
    let name = |network: &Value| network["Name"].text().to_owned();
    Ok(list.items().iter().map(name).collect())
}

fn volume_summary(volume: &Value) -> Option<VolumeSummary> {
    let name = volume["Name"].text();
    let is_named = !mounts::is_anonymous(name) && !name.ends_with(volumes::PENDING_SUFFIX);
    is_named.then(|| VolumeSummary {
        name: name.to_owned(),
        is_private: false,
        is_shared: volumes::is_shared(volume),
        labels: summary_labels(&volume["Labels"]),
    })
}
