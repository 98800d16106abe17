//! Reads the inventory of the local engine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::ServingState;
use serde_json::Value;
use tokio::time::Instant;

use super::downtime::Downtime;
use super::duplicates::Ranking;
use super::observation::{Observation, needs_inspection, summary_labels};
use super::queue::Effect;
use super::records::{EncodedStates, Records};
use super::url_holders::{self, Holders};
use super::{Inventories, cause, vanished};
use crate::docker::{
    Container, ContainerId, ContainerIdBuf, ContainerNameBuf, Json, NETWORK_DRIVER, PENDING_SUFFIX,
    Status, Volume, is_user_network, labels, mounts,
};
use crate::error::Result;
use crate::model::{
    AnyContainer, Caller, ContainerSummary, DataKind, EngineInfo, Inventory, NetworkNames, Place,
    ServiceId, TagSummary, Vanished, VolumeSummary, aliases_of,
};
use crate::transport::{Engine, LocalLock, Request, Selection};

/// If more containers than this change at once, all containers are listed instead of filtering by
/// id.
const MAX_LISTED_IDS: usize = 50;
/// Limits the records of a host whose jobs each mount a new directory.
const MAX_PATHS: usize = 1_000;
/// A container without a [`Caller`] counts as abandoned if nothing has started it within this time.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The parts of the inventory that are outdated.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// The engine's description. It is set only after a new connection to the engine.
    pub(super) info: Option<EngineInfo>,
    /// Like `info`, it is set only after a new connection.
    pub(super) downtime: Option<Downtime>,
    pub(super) all_containers: bool,
    pub(super) container_ids: BTreeSet<ContainerIdBuf>,
    pub(super) container_names: BTreeSet<ContainerNameBuf>,
    /// The containers that need a reading only if the inventory lacks the effect of their event.
    pub(super) effects: Vec<(ContainerIdBuf, Effect)>,
    /// The `container_ids` that are known to be gone.
    pub(super) removed: BTreeSet<ContainerIdBuf>,
    /// The containers whose event can arrive before the engine's list shows the change. They are
    /// inspected first, because an inspection waits for the change.
    pub(super) unsettled: BTreeSet<ContainerIdBuf>,
    /// The containers that have joined or left a network. Only the running ones are treated as
    /// `unsettled`, because the inspection of a starting container would block.
    pub(super) network_events: BTreeSet<ContainerIdBuf>,
    /// See [`Observation::is_dismissed`], which applies to all `container_ids`.
    pub(super) are_dismissed: bool,
    /// Whether nothing has tried to start the `container_ids` since they were last read. A failed start would only show in an inspection.
    pub(super) are_untried: bool,
    pub(super) volumes: bool,
    pub(super) paths: bool,
    /// All tags, if one has changed.
    pub(super) tags: Option<BTreeMap<String, TagSummary>>,
    /// The times of stop commands by container, in nanoseconds since 1970.
    pub(super) stops: BTreeMap<ContainerIdBuf, i64>,
}

impl Changes {
    pub(super) fn add_removal(&mut self, id: &ContainerId) {
        self.container_ids.insert(id.to_owned());
        self.removed.insert(id.to_owned());
    }

    fn concerns(&self, container: &ContainerId) -> bool {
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
    pub(super) encoded_states: EncodedStates,
    /// The disappearances that have not been stored yet.
    pub(super) newly_vanished: Vec<Vanished>,
    /// The holders of URLs that have not been stored yet.
    pub(super) new_holders: Holders,
    /// The times of stop commands by container. They are stored, because a container can end long
    /// after its stop command.
    pub(super) stops: BTreeMap<ContainerIdBuf, i64>,
    unstarted: BTreeMap<ContainerIdBuf, Unstarted>,
    /// The running containers that are published as restarting.
    looping: BTreeSet<ContainerIdBuf>,
    /// The volumes of the containers that have nothing to do with the cluster, by container.
    private_volumes: BTreeMap<ContainerIdBuf, Vec<String>>,
}

impl LocalInventory {
    pub(super) fn new(inventory: Inventory) -> Self {
        Self {
            inventory,
            ..Self::default()
        }
    }

    /// Whether something can change without an event: a first start can fail, a loop of crashes can end, and an unused path can be deleted.
    pub(super) fn needs_polling(&self) -> bool {
        let mut paths = self.inventory.paths.keys();
        !self.unstarted.is_empty()
            || !self.looping.is_empty()
            || !paths.all(|path| self.inventory.is_mounted(path))
    }

    /// Returns the containers whose loop of crashes has ended, and those that wait for their first start and have not been checked for this time.
    pub(super) fn due_for_check(
        &self,
        inventories: &Inventories,
        interval: Duration,
    ) -> Vec<ContainerIdBuf> {
        let (all, crashes) = (self.unstarted.iter(), inventories.crashes.lock());
        let due = all.filter(|(id, unstarted)| {
            // A successor that fails to start is renamed, which causes an event.
            let is_successor = (self.inventory.containers.get(*id))
                .is_some_and(|known| known.place() == Place::Next);
            unstarted.checked.elapsed() >= interval
                && (!is_successor || unstarted.since.elapsed() >= START_TIMEOUT)
        });
        let recovered = self.looping.iter().filter(|id| !crashes.is_looping(id));
        due.map(|(id, _)| id).chain(recovered).cloned().collect()
    }

    pub(super) async fn update(
        &mut self,
        inventories: &Inventories,
        mut changes: Changes,
    ) -> Result<()> {
        if let Some(tags) = changes.tags.take() {
            self.inventory.tags = tags;
        }
        if changes.volumes {
            let list = inventories.site.local.volumes().await?;
            let volumes = list.iter().filter_map(volume_summary);
            let by_name = volumes.map(|volume| (volume.name.clone(), volume));
            self.inventory.volumes = by_name.collect();
        }
        let known = self.inventory.containers.values();
        let named = known.filter(|container| changes.container_names.contains(&container.name));
        // The engine does not know the checks of the cluster logic, so its last entry of a running container still holds.
        let mut unchanged = Vec::new();
        for container in named {
            let entry = inventories.last_listed(&container.id);
            if changes.container_ids.insert(container.id.clone()) {
                unchanged.extend(entry.filter(Container::is_running));
            }
        }
        changes.all_containers |= changes.container_ids.len() > MAX_LISTED_IDS;
        if changes.all_containers || !changes.container_ids.is_empty() {
            self.update_containers(inventories, &changes, unchanged)
                .await?;
        }
        if changes.paths {
            self.release_paths(inventories).await;
        }
        let private = BTreeSet::from_iter(self.private_volumes.values().flatten());
        for volume in self.inventory.volumes.values_mut() {
            volume.is_private = private.contains(&volume.name);
        }
        self.inventory.info = changes.info.or(self.inventory.info.take());
        Ok(())
    }

    /// `unchanged` has the entries that the engine need not list again.
    async fn update_containers(
        &mut self,
        inventories: &Inventories,
        changes: &Changes,
        unchanged: Vec<Container>,
    ) -> Result<()> {
        let is_running = |id: &&ContainerIdBuf| {
            let container = self.inventory.containers.get(*id);
            container.is_some_and(|container| container.is_running)
        };
        let running = changes.network_events.iter().filter(is_running);
        let mut settled = BTreeMap::new();
        for id in BTreeSet::from_iter(running.chain(&changes.unsettled)) {
            if !changes.removed.contains(id) {
                settled.insert(&**id, inspect(inventories, id).await?);
            }
        }
        let engine = &inventories.site.local;
        let mut ids = &changes.container_ids - &changes.removed;
        ids.retain(|id| unchanged.iter().all(|entry| entry.id() != *id));
        let mut list = match changes.all_containers {
            true => engine.containers(Selection::All).await?,
            false if ids.is_empty() => unchanged,
            false => [unchanged, engine.containers(Selection::Ids(&ids)).await?].concat(),
        };
        list.retain(|listed| !listed.is_unlisted());
        // An engine with a full disk keeps listing a stopped container as running.
        for listed in list.iter_mut().filter(|listed| listed.is_running()) {
            let id = listed.id();
            if (self.stops.contains_key(id) || changes.stops.contains_key(id))
                && inspect(inventories, id)
                    .await?
                    .is_some_and(|own| !own.is_running())
            {
                listed.json["State"] = "exited".into();
            }
        }
        (inventories.last_seen.lock()).update(|id| changes.concerns(id), &list);
        let data = Vec::from_iter(list.iter().map(Container::data));
        let networks = match data.iter().all(Vec::is_empty) {
            true => BTreeSet::new(),
            false => cluster_networks(&inventories.site.local).await?,
        };
        let (mut inspections, mut aliases) = (Vec::new(), BTreeMap::new());
        for listed in &list {
            let known = self.inventory.containers.get(listed.id());
            // The polling finds a failed start of a container that has only just been created.
            let is_untried = listed.status() == Status::Created
                && match known {
                    Some(known) => changes.are_untried && known.state() == ServingState::Created,
                    None => !changes.all_containers && !changes.are_dismissed,
                };
            let is_needed = needs_inspection(listed, known, changes.downtime.is_some());
            let mut inspected = settled.remove(listed.id()).flatten();
            let needs_end = is_needed && !is_untried;
            let known_aliases = known.and_then(|known| known.details.as_ref());
            let known_aliases = known_aliases.map(|details| details.aliases.clone());
            let known_aliases = known_aliases.unwrap_or_default();
            // The engine keeps few events, and none across its own restart.
            let can_lack_start =
                changes.info.is_some() && listed.is_running() && listed.service().is_some();
            if (needs_end && inspected.as_ref().is_none_or(Container::is_running))
                || (inspected.is_none()
                    && (can_lack_start || lacks_aliases(listed, &known_aliases)))
            {
                inspected = inspect(inventories, listed.id()).await?;
            }
            if let Some(inspected) = inspected.as_ref().filter(|_| can_lack_start) {
                inventories.runs.lock().catch_up(inspected);
            }
            let read = |own: &Container| aliases_of(&own.settings(), listed.replica(), own.id());
            aliases.insert(listed.id(), inspected.as_ref().map_or(known_aliases, read));
            inspections.push(match is_needed && is_untried {
                true => Some(listed.clone()),
                false => inspected.filter(|_| is_needed),
            });
        }

        self.stops.extend(changes.stops.clone());
        let ranking = Ranking::of(inventories).await;
        let (health, now) = (inventories.site.cluster.health(), Instant::now());
        let mut current = BTreeMap::new();
        self.private_volumes.retain(|id, _| !changes.concerns(id));
        self.looping.retain(|id| !changes.concerns(id));
        for ((listed, inspected), data) in list.iter().zip(&inspections).zip(data) {
            let (id, name) = (listed.id(), listed.name());
            let since = self.unstarted.remove(id).map_or(now, |wait| wait.since);
            let has_exited = inventories.crashes.lock().has_exited(id);
            let is_crash_loop = inventories.crashes.lock().is_looping(id);
            self.looping.extend(is_crash_loop.then(|| id.to_owned()));
            let observation = Observation {
                node: inventories.site.local.node,
                has_exited,
                is_crash_loop,
                runs: inventories.runs.lock().get(id),
                listed,
                inspected: inspected.as_ref(),
                aliases: aliases.remove(id).unwrap_or_default(),
                health: name.parse().ok().and_then(|name| health.get(&name)),
                is_marked_ready: inventories.site.cluster.plumbing().is_marked_ready(id),
                is_drained: Arc::strong_count(&inventories.site.mutex(LocalLock::Withdrawal(id)))
                    > 1,
                has_address: inventories.site.gives_address(listed),
                stopped_at: self.stops.get(id).copied(),
                is_dismissed: changes.are_dismissed,
                is_abandoned: match Caller::of(listed.labels()) {
                    Some(caller) => inventories.ended_callers.lock().contains(&caller),
                    None => now - since >= START_TIMEOUT,
                },
                previous: self.inventory.containers.get(id),
                is_first_list: changes.info.is_some(),
                downtime: changes.downtime.as_ref(),
            };
            let mut summary = observation.summarize(&networks);
            if summary.data.is_some() {
                summary.set_rank(ranking.rank(&summary, &self.inventory));
            }
            if summary.state() == ServingState::Created {
                let checked = now;
                (self.unstarted).insert(id.to_owned(), Unstarted { since, checked });
            }
            if summary.is_in_cluster() {
                for path in data.iter().filter(|data| data.kind == DataKind::Path) {
                    let used = self.inventory.paths.entry(path.name.clone()).or_default();
                    used.add_owner(&path.name, ServiceId::owner_of_paths(name, listed.labels()));
                }
            } else {
                let volumes = data.iter().filter(|data| data.kind == DataKind::Volume);
                let names = volumes.map(|volume| volume.name.clone()).collect();
                self.private_volumes.insert(id.to_owned(), names);
            }
            // `status` must be able to name a container that `failover on` cannot protect.
            let is_published = summary.is_in_cluster()
                || summary.service().is_some()
                || listed.labels().restarts_on_chosen_node();
            current.extend(is_published.then(|| (id.to_owned(), summary)));
        }
        self.replace_containers(inventories, changes, current).await;
        Ok(())
    }

    async fn replace_containers(
        &mut self,
        inventories: &Inventories,
        changes: &Changes,
        mut current: BTreeMap<ContainerIdBuf, ContainerSummary>,
    ) {
        let known = self.inventory.containers.values();
        let missing =
            known.filter(|old| changes.concerns(&old.id) && !current.contains_key(&old.id));
        let (mut has_freed_path, mut removed) = (false, Vec::new());
        for container in Vec::from_iter(missing.cloned()) {
            let mut known = current.values().chain(self.inventory.containers.values());
            let is_restored =
                known.any(|other| other.key() == container.key() && other.id != container.id);
            if !is_restored && inventories.claims.has_spare(container.key()) {
                // The container stays in the inventory until it has been restored from its spare,
                // so that requests for it can wait for the restoration.
                (inventories.touched.lock().spares).insert(container.key().to_owned());
                inventories.spares_changed.notify_one();
                continue;
            }
            if !is_restored && self.has_vanished(inventories, &container).await {
                self.newly_vanished
                    .push(inventories.describe_loss(&container));
            }
            has_freed_path |= container.data_of_kind(DataKind::Path).next().is_some();
            removed.extend(self.inventory.containers.remove(&container.id));
        }
        self.inventory.containers.append(&mut current);
        let mut holders = url_holders::among(removed.iter());
        holders.retain(|_, holder| inventories.needs_holder(holder, &self.inventory));
        self.new_holders.extend(holders);
        let containers = &self.inventory.containers;
        self.stops.retain(|id, _| containers.contains_key(id));
        self.unstarted.retain(|id, _| containers.contains_key(id));
        if has_freed_path || changes.all_containers {
            self.release_paths(inventories).await;
        }
    }

    /// Whether a container that the engine no longer has should still run, with its data.
    async fn has_vanished(&self, inventories: &Inventories, container: &ContainerSummary) -> bool {
        // The summary can be older than the stop command, and then still shows the container as
        // running.
        let was_stopped = container.is_running && self.stops.contains_key(&container.id);
        let engine = &inventories.site.local;
        vanished::matters(container)
            && container.state().is_expected()
            && !was_stopped
            && !cause::of_removal(engine, &container.id).await.is_by_command
    }

    /// Removes the deleted paths from the inventory. Beyond [`MAX_PATHS`], also removes the
    /// unmounted paths that no Compose project has used.
    async fn release_paths(&mut self, inventories: &Inventories) {
        let all = self.inventory.paths.values();
        let unused = all.filter(|used| !self.inventory.is_mounted(&used.path));
        for used in Vec::from_iter(unused.cloned()) {
            let is_surplus =
                self.inventory.paths.len() > MAX_PATHS && used.services().next().is_none();
            if is_surplus || inventories.site.host.has_path(&used.path).await == Some(false) {
                self.inventory.paths.remove(&used.path);
            }
        }
    }
}

/// Whether a container must be inspected for its aliases, which no list shows.
///
/// An inspection waits for a start that is under way. The creation of a container in a project is announced before that.
fn lacks_aliases(listed: &Container, known: &NetworkNames) -> bool {
    let is_relevant = match listed.status() {
        Status::Created => listed.is_placed() && listed.labels().has(labels::PROJECT),
        _ => listed.is_placed() || listed.service().is_some(),
    };
    let networks = listed.networks().filter(|name| is_user_network(name));
    is_relevant && !BTreeSet::from_iter(networks).into_iter().eq(known.keys())
}

/// Returns `None` for a container that has been removed meanwhile, or that its engine cannot describe.
async fn inspect(inventories: &Inventories, id: &ContainerId) -> Result<Option<Container>> {
    match inventories.site.local.inspect(id).await {
        Err(error) if error.is_unavailable() => Err(error),
        result => Ok(result.ok()),
    }
}

/// Returns the names of an engine's networks that have the driver of arpanet2.
pub(crate) async fn cluster_networks(engine: &Engine) -> Result<BTreeSet<String>> {
    let request = Request::get("/networks").filter("driver", [NETWORK_DRIVER]);
    let list = engine.json(request).await?;
    let name = |network: &Value| network["Name"].text().to_owned();
    Ok(list.items().iter().map(name).collect())
}

fn volume_summary(volume: &Volume) -> Option<VolumeSummary> {
    let name = volume.name();
    let is_named = !mounts::is_anonymous(name) && !name.ends_with(PENDING_SUFFIX);
    is_named.then(|| VolumeSummary {
        name: name.to_owned(),
        is_private: false,
        is_shared: volume.is_shared(),
        labels: summary_labels(volume.labels()),
    })
}
