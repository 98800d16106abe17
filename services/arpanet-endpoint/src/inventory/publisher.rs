//! Follows the local engine, and publishes its inventory.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::{DuplicateKind, StuckRemoval};
use arpanet_core::cluster::ClusterEvent;
use bytes::Bytes;
use futures_util::future::try_join_all;
use serde_json::Value;
use time::OffsetDateTime;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{sleep, timeout};

use super::downtime::Downtime;
use super::local::{Changes, LocalInventory};
use super::queue::{Queue, stop_command};
use super::records::{self, Step};
use super::{Inventories, StoredState};
use crate::docker::{
    ApiVersion, ApiVersions, Container, ContainerId, ContainerNameBuf, Json, is_anonymous, labels,
};
use crate::error::{Error, Result};
use crate::images::{ImageCatalog, local};
use crate::model::{Capability, Details, EngineInfo, Inventory, RunTracker};
use crate::transport::requests::Refresh;
use crate::transport::{JsonLines, Request, history};

/// The directory for the copies of mounted files, in the state directory. Only root can enter it.
pub(crate) const COPIES_DIRECTORY: &str = "files";
const MAX_REASON_CHARACTERS: usize = 300;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Changes within this time are published together.
const BATCH_TIME: Duration = Duration::from_millis(50);
/// The polling interval for changes that cause no event. For example, Docker 28 sends no event if a
/// first start fails.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
#[rustfmt::skip]
const ACTIONS: [&str; 20] = [
    "create", "start", "kill", "oom", "die", "stop", "pause", "unpause", "health_status", "rename", "update", "destroy", "connect", "disconnect",
    "tag", "pull", "load", "import", "delete", "reload",
];

pub(super) async fn run(inventories: Arc<Inventories>, images: Arc<ImageCatalog>) {
    let follow_engine = async {
        let mut lost_at = None;
        loop {
            if let Err(error) = follow(&inventories, &images, &mut lost_at).await {
                tracing::debug!(%error, "could not follow the engine for the cluster endpoint");
            }
            lost_at.get_or_insert_with(OffsetDateTime::now_utc);
            // A stopping endpoint closes its own connections to the engine, which does not mean
            // that the engine has stopped.
            if inventories.site.stopped.is_cancelled() {
                return;
            }
            // Other nodes still need the last inventory while the engine is down, so it is only
            // marked as stopped.
            let mark = |info: &mut EngineInfo| info.is_stopped = true;
            if !inventories.site.local.hangs() {
                let _ = (inventories.amend(|own| own.info.iter_mut().for_each(mark))).await;
            }
            sleep(RETRY_INTERVAL).await;
        }
    };
    let follow_hiding = async {
        let mut is_hidden = inventories.site.is_hidden.clone();
        while is_hidden.changed().await.is_ok() {
            let _ = inventories.amend(|_| {}).await;
        }
    };
    tokio::join!(follow_engine, follow_hiding);
}

/// Follows the engine until its event stream ends. Clears `lost_at` when the inventory is current again.
///
/// An engine that shuts down reports stop commands that no client has sent. It accepts no new
/// connection by then, so these commands stay in the queue. The end of the stream discards the
/// queue.
async fn follow(
    inventories: &Inventories,
    images: &ImageCatalog,
    lost_at: &mut Option<OffsetDateTime>,
) -> Result<()> {
    let request = Request::get("/events").filter("event", ACTIONS);
    let events = JsonLines::new(inventories.site.local.call(request).await?);
    // Containers also exit and restart while no agent runs.
    let actions = RunTracker::ACTIONS.into_iter().chain(["destroy"]);
    for mut event in history::recent(&inventories.site.local, actions).await {
        remove_shadowed_attribute(inventories, &mut event);
        if event["Type"] == "container" {
            inventories.runs.lock().apply(&event);
        }
    }
    let queue = &inventories.queue;
    queue.clear();
    let forget_keepers = || inventories.running_keepers.lock().clear();
    forget_keepers();
    scopeguard::defer!(forget_keepers());
    tokio::select! {
        biased;
        result = read_events(inventories, images, events) => result,
        () = follow_health(inventories, queue) => Ok(()),
        () = follow_tags(images, queue) => Ok(()),
        result = apply_changes(inventories, queue, lost_at) => result,
    }
}

async fn read_events(
    inventories: &Inventories,
    catalog: &ImageCatalog,
    mut events: JsonLines,
) -> Result<()> {
    local::on_event(catalog, None).await;
    let queue = &inventories.queue;
    let failed = |error| catalog.site.local.unreachable(&error);
    while let Some(mut event) = events.next().await.map_err(failed)? {
        remove_shadowed_attribute(inventories, &mut event);
        let (id, attributes) = (event["Actor"]["ID"].text(), &event["Actor"]["Attributes"]);
        match (event["Type"].text(), attributes["container"].as_str()) {
            ("container", _) if attributes["name"].text().starts_with(labels::KEEPER_PREFIX) => {
                let (name, action) = (attributes["name"].text(), event["Action"].text());
                if !["create", "start"].contains(&action) {
                    inventories.running_keepers.lock().remove(name);
                }
                let removed = (action == "destroy").then(|| name.to_owned());
                inventories.touched.lock().keepers.extend(removed);
            }
            ("container", _) => {
                let id = ContainerId::new(id);
                inventories.touched.lock().containers.insert(id.to_owned());
                inventories.runs.lock().apply(&event);
                let has_exited = {
                    let mut crashes = inventories.crashes.lock();
                    crashes.apply(&event, stop_command(&event).is_some());
                    crashes.has_exited(id)
                };
                queue.add_container_event(&event, has_exited);
            }
            ("network", Some(id)) => {
                let id = ContainerId::new(id);
                inventories.touched.lock().containers.insert(id.to_owned());
                queue.add_network_event(id, event["Action"].text());
            }
            ("volume", _) if !is_anonymous(id) => queue.add(|changes| changes.volumes = true),
            ("image", _) => local::on_event(catalog, Some(&event)).await,
            ("daemon", _) => {
                let info = inventories.site.local.get("/info").await?;
                let update = |own: &mut EngineInfo| own.set_runtimes(&info);
                (inventories.amend(|own| own.info.iter_mut().for_each(update))).await?;
            }
            _ => {}
        }
        inventories.recipe_changes.send_replace(());
    }
    Ok(())
}

/// Removes the signal or the exit code of an event if a label has replaced it. The event then counts as a stop, or as a failure.
///
/// Docker writes the labels of a container, also those of its image, over the attributes with their names.
fn remove_shadowed_attribute(inventories: &Inventories, event: &mut Value) {
    let name = match event["Action"].text() {
        "kill" => "signal",
        "die" => "exitCode",
        _ => return,
    };
    let listed = inventories.last_listed(ContainerId::new(event["Actor"]["ID"].text()));
    if listed.is_some_and(|listed| listed.labels().has(name)) {
        event["Actor"]["Attributes"][name] = Value::Null;
    }
}

/// Follows the health checks of the label `arpanet.check`. The engine does not run them, so it
/// sends no events for them.
async fn follow_health(inventories: &Inventories, queue: &Queue) {
    let mut events = inventories.site.cluster.events();
    loop {
        match events.recv().await {
            Ok(ClusterEvent::Health { container, .. }) => {
                let name = ContainerNameBuf(container.to_string());
                queue.add(|changes| changes.container_names.extend([name]));
            }
            Ok(_) => {}
            Err(RecvError::Lagged(_)) => queue.add(|changes| changes.all_containers = true),
            Err(RecvError::Closed) => return,
        }
    }
}

async fn follow_tags(images: &ImageCatalog, queue: &Queue) {
    let mut published = images.tags.published.subscribe();
    published.mark_changed();
    while published.changed().await.is_ok() {
        let tags = published.borrow_and_update().clone();
        queue.add(|changes| changes.tags = Some(tags));
    }
}

async fn apply_changes(
    inventories: &Inventories,
    queue: &Queue,
    lost_at: &mut Option<OffsetDateTime>,
) -> Result<()> {
    let (engine, info) = (&inventories.site.local, engine_info(inventories).await?);
    let stops = history::recent(engine, ["kill", "stop"]).await;
    let mut changes = Changes {
        info: Some(info),
        all_containers: true,
        volumes: true,
        stops: stops.iter().filter_map(stop_command).collect(),
        downtime: Downtime::find(engine, *lost_at, &stops).await,
        ..Changes::default()
    };
    loop {
        refresh(inventories, changes).await?;
        *lost_at = None;
        changes = loop {
            let needs_polling = inventories.local.lock().await.needs_polling();
            match needs_polling {
                true => drop(timeout(POLL_INTERVAL, queue.added.notified()).await),
                false => queue.added.notified().await,
            }
            sleep(BATCH_TIME).await;
            let local = &inventories.local;
            let due = local.lock().await.due_for_check(inventories, POLL_INTERVAL);
            let mut changes = queue.take(&local.lock().await.inventory);
            changes.container_ids.extend(due);
            // The applications are costly in a large cluster.
            let has_paths = !local.lock().await.inventory.paths.is_empty();
            changes.paths = has_paths
                && (inventories.site.cluster.applications().duplicates.iter())
                    .any(|found| found.kind == DuplicateKind::Path);
            if changes != Changes::default() {
                break changes;
            }
        };
        if !changes.stops.is_empty() {
            inventories.site.local.close_idle();
        }
    }
}

async fn engine_info(inventories: &Inventories) -> Result<EngineInfo> {
    let site = &inventories.site;
    let (version, info) = tokio::try_join!(site.local.get("/version"), site.local.get("/info"))?;
    let parse = |field: &str| version[field].text().parse().ok();
    let max = parse("ApiVersion").ok_or_else(|| Error::internal("the engine has no version"))?;
    let min = parse("MinAPIVersion").unwrap_or(ApiVersion(1, 24));
    inventories.health.lock().data_directory = info["DockerRootDir"].text().to_owned();
    let mut components = version["Components"].items().iter();
    let mut described = EngineInfo {
        version: version["Version"].text().to_owned(),
        api: ApiVersions { min, max },
        architecture: version["Arch"].text().to_owned(),
        is_podman: components.any(|component| component["Name"].text().contains("Podman")),
        socket: site.config.socket.clone(),
        restricted_sockets: (site.config.restricted_sockets.iter())
            .map(|(access, path)| (access.to_string(), path.clone()))
            .collect(),
        joined: inventories.joined,
        is_stopped: false,
        probed_fault: None,
        disk_users: Vec::new(),
        standby_losses: 0,
        is_hidden: false,
        lacks_userland_proxy: !site.host.has_userland_proxy(),
        binding_ip: site.host.binding_ip().await,
        has_unlimited_logs: info["LoggingDriver"] == "json-file" && !site.host.limits_logs().await,
        reserved_ports: site.cluster.overlay().reserved_ports(),
        forwards_ports: site.cluster.overlay().capabilities().published_ports,
        serves_urls: site.proxy.is_some() && site.cluster.overlay().capabilities().ingress,
        makes_backups: site.backups.is_some(),
        replaces_containers: site.cluster.overlay().capabilities().redirects,
        files: Some(site.config.state_dir.join(COPIES_DIRECTORY)),
        published_capability: Some(Capability::LATEST),
        runtimes: Default::default(),
        default_runtime: String::new(),
    };
    described.set_runtimes(&info);
    Ok(described)
}

/// Applies changes to the local inventory, and publishes it.
async fn refresh(inventories: &Inventories, changes: Changes) -> Result<()> {
    let local = &mut *inventories.local.lock().await;
    let (queue, ids) = (&inventories.queue, changes.container_ids.clone());
    queue.skip(&ids);
    // A request for this refresh can be cancelled, or fail.
    let unread = scopeguard::guard((), |()| {
        queue.add(|changes| changes.container_ids.extend(ids))
    });
    local.update(inventories, changes).await?;
    scopeguard::ScopeGuard::into_inner(unread);
    if !local.newly_vanished.is_empty() || !local.new_holders.is_empty() {
        let reports = local.newly_vanished.iter();
        let reports = reports.map(|vanished| (vanished.id.clone(), vanished.clone()));
        let store = |state: &mut StoredState| {
            state.vanished.extend(reports);
            state.url_holders.extend(local.new_holders.clone());
        };
        // If storing fails, the reports stay in the list, and the next refresh stores them.
        if inventories.stored.change(store).await.is_ok() {
            local.newly_vanished.clear();
            local.new_holders.clear();
        }
    }
    if local.needs_polling() {
        queue.add(|_| {});
    }
    publish(inventories, local).await
}

impl Inventories {
    /// Publishes the current state of the volumes, and of the container that the request names.
    pub(crate) async fn refresh_on_request(&self, request: Refresh) -> Result<()> {
        let changes = Changes {
            volumes: !request.skip_volumes,
            are_dismissed: request.stopped,
            are_untried: request.skip_volumes && !request.stopped,
            container_ids: request.container.into_iter().collect(),
            ..Changes::default()
        };
        refresh(self, changes).await
    }

    /// Publishes the current state of the containers with these ids.
    pub(crate) async fn refresh_containers(&self, ids: &[&ContainerId]) -> Result<()> {
        let changes = Changes {
            container_ids: ids.iter().map(|&id| id.to_owned()).collect(),
            ..Changes::default()
        };
        refresh(self, changes).await
    }

    /// Publishes that a client has stopped a container, also if the engine has sent no event for that.
    pub(crate) async fn publish_stop(&self, id: &ContainerId) -> Result<()> {
        let changes = Changes {
            container_ids: [id.to_owned()].into(),
            are_dismissed: true,
            ..Changes::default()
        };
        refresh(self, changes).await
    }

    /// Whether a client has sent a stop command to a running container of this node, which it has not obeyed yet.
    pub(crate) async fn is_stopping(&self, inspected: &Container) -> bool {
        let (local, id) = (self.local.lock().await, inspected.id());
        let queued = self.queue.stop_time(id);
        let stopped_at = queued.max(local.stops.get(id).copied()).map(i128::from);
        let started_at = inspected.started_at();
        stopped_at > started_at.map(OffsetDateTime::unix_timestamp_nanos)
    }

    /// Publishes that this node has just removed a container from its engine.
    pub(crate) async fn publish_removal(&self, id: &ContainerId) -> Result<()> {
        let mut changes = Changes::default();
        changes.add_removal(id);
        refresh(self, changes).await
    }

    /// Changes a part of this node's inventory that is not stored, and publishes it.
    pub(crate) async fn amend(&self, change: impl FnOnce(&mut Inventory)) -> Result<()> {
        let local = &mut *self.local.lock().await;
        change(&mut local.inventory);
        publish(self, local).await
    }

    /// Publishes the networks of this node's claims, if they have changed.
    pub(crate) async fn publish_claims(&self) -> Result<()> {
        let local = &mut *self.local.lock().await;
        match local.inventory.kept_networks == self.claims.networks() {
            true => Ok(()),
            false => publish(self, local).await,
        }
    }

    /// Publishes what its engine does not know about a container of this node, such as its deputies.
    pub(crate) async fn amend_details(
        &self,
        id: &ContainerId,
        change: impl FnOnce(&mut Details),
    ) -> Result<()> {
        let amend = |own: &mut Inventory| {
            let known = own.containers.get_mut(id);
            if let Some(details) = known.and_then(|known| known.details.as_mut()) {
                change(details);
            }
        };
        self.amend(amend).await
    }

    /// Publishes why the engine keeps refusing to remove an object, such as "the volume db". `None` withdraws that.
    pub(crate) async fn report_stuck(&self, object: &str, error: Option<&Error>) {
        let reason = error.map(|error| format!("{:.MAX_REASON_CHARACTERS$}", error.message));
        let stuck =
            reason.map(|reason| StuckRemoval::new(self.site.local.node, object.to_owned(), reason));
        let report = |own: &mut Inventory| match stuck {
            Some(stuck) => drop(own.stuck_removals.insert(object.to_owned(), stuck)),
            None => drop(own.stuck_removals.remove(object)),
        };
        let _ = self.amend(report).await;
    }

    /// Publishes the first line of the error with which the takeover of a container has failed. The further lines are from its log.
    pub(crate) async fn report_failed_takeover(&self, id: &ContainerId, error: &Error) {
        let line = error.message.lines().next().unwrap_or_default();
        let reason = format!("{line:.MAX_REASON_CHARACTERS$}");
        let _ = self
            .amend(|own| drop(own.failed_takeovers.insert(id.to_owned(), reason)))
            .await;
    }

    /// Stores and publishes a change of this node's state.
    pub(crate) async fn change(&self, change: impl FnOnce(&mut StoredState)) -> Result<()> {
        let local = &mut *self.local.lock().await;
        self.stored.change(change).await?;
        publish(self, local).await
    }
}

/// Publishes the records that have changed. After a failure or a cancellation, the next call
/// repeats the writes.
pub(super) async fn publish(inventories: &Inventories, local: &mut LocalInventory) -> Result<()> {
    if let Some(info) = &mut local.inventory.info {
        info.is_hidden = inventories.site.is_hidden();
        info.probed_fault = inventories.health.lock().fault();
    }
    let stored = &inventories.stored;
    stored.get().apply_to(&mut local.inventory);
    local.inventory.kept_networks = inventories.claims.networks();
    let discovery = inventories.site.cluster.discovery();
    let records = records::encode(
        &local.inventory,
        &local.published,
        &mut local.encoded_states,
    );
    let published = &mut local.published;
    let mut changes =
        Vec::from_iter(records.iter().filter_map(|(key, value)| {
            Some((Step::of(key, published.get(key), value)?, key, value))
        }));
    for step in Step::ALL {
        let changed = changes.extract_if(.., |(own, ..)| *own == step);
        let changed = Vec::from_iter(changed.map(|(_, key, value)| (key, value)));
        let surplus = published
            .keys()
            .filter(|key| step == Step::Index && !records.contains_key(*key));
        let surplus = Vec::from_iter(surplus.cloned());
        let keys = changed.iter().map(|(key, _)| *key).chain(&surplus);
        published.extend(keys.map(|key| (key.clone(), String::new())));
        let writes = changed.into_iter();
        let writes = writes.map(|(key, value)| discovery.publish(key, Bytes::from(value.clone())));
        let retractions = Vec::from_iter(surplus.iter().map(|key| discovery.retract(key)));
        tokio::try_join!(
            try_join_all(Vec::from_iter(writes)),
            try_join_all(retractions)
        )?;
    }
    *published = records;
    Ok(())
}
