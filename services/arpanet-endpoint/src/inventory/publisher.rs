//! Follows the local engine, and publishes its inventory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::DuplicateKind;
use arpanet_core::cluster::ClusterEvent;
use bytes::Bytes;
use futures_util::future::try_join_all;
use hyper::StatusCode;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{sleep, timeout};

use super::local::{Changes, LocalInventory};
use super::records::{self, INDEX_KEY};
use super::{EngineInfo, Removal, StoredState};
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::events::history;
use crate::json::Json;
use crate::mounts::is_anonymous;
use crate::relocation::Protection;
use crate::relocation::transfer::Transfer;
use crate::request::ApiRequest;
use crate::response::{self, JsonLines, Response};
use crate::version::{ApiVersion, ApiVersions};
use crate::{files, images, labels};

/// The route that makes an endpoint publish its volumes at once.
///
/// The parameter `container` adds the container with this id. The parameter `stopped` states that a
/// client has stopped that container.
pub(crate) const REFRESH_PATH: &str = "/arpanet2/refresh";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Changes within this time are published together.
const BATCH_TIME: Duration = Duration::from_millis(50);
/// The polling interval for changes that cause no event. For example, Docker 28 sends no event if a
/// first start fails.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// SIGINT, SIGQUIT, SIGKILL and SIGTERM. Other signals usually make a server reload.
const STOP_SIGNALS: [&str; 4] = ["2", "3", "9", "15"];
#[rustfmt::skip]
const ACTIONS: [&str; 17] = [
    "create", "start", "kill", "die", "stop", "pause", "unpause", "health_status", "rename", "destroy", "connect", "disconnect",
    "tag", "pull", "load", "import", "delete",
];

pub(super) async fn run(context: Arc<Context>) {
    let follow_engine = async {
        loop {
            if let Err(error) = follow(&context).await {
                tracing::debug!(%error, "could not follow the engine for the cluster endpoint");
            }
            // A stopping endpoint closes its own connections to the engine, which does not mean
            // that the engine has stopped.
            if context.stopped.is_cancelled() {
                return;
            }
            // Other nodes still need the last inventory while the engine is down, so it is only
            // marked as stopped.
            let _ = change_info(&context, |info| info.is_stopped = true).await;
            sleep(RETRY_INTERVAL).await;
        }
    };
    let follow_hiding = async {
        let mut is_hidden = context.is_hidden.clone();
        while is_hidden.changed().await.is_ok() {
            let _ = change_info(&context, |_| {}).await;
        }
    };
    tokio::join!(follow_engine, follow_hiding);
}

/// The changes that have not been applied yet.
#[derive(Debug, Default)]
struct Queue {
    changes: Mutex<Changes>,
    added: Notify,
}

impl Queue {
    fn add(&self, add: impl FnOnce(&mut Changes)) {
        add(&mut self.changes.lock());
        self.added.notify_one();
    }
}

/// Follows the engine until its event stream ends.
///
/// An engine that shuts down reports stop commands that no client has sent. It accepts no new
/// connection by then, so these commands stay in the queue. The end of the stream discards the
/// queue.
async fn follow(context: &Context) -> ApiResult<()> {
    let request = ApiRequest::get("/events").filter("event", ACTIONS);
    let events = JsonLines::new(context.local.call(request).await?);
    let queue = Queue::default();
    tokio::select! {
        biased;
        result = read_events(context, events, &queue) => result,
        () = follow_health(context, &queue) => Ok(()),
        result = apply_changes(context, &queue) => result,
    }
}

async fn read_events(context: &Context, mut events: JsonLines, queue: &Queue) -> ApiResult<()> {
    images::on_event(context, None).await;
    let failed = |error| context.local.unreachable(&error);
    while let Some(event) = events.next().await.map_err(failed)? {
        let (id, attributes) = (event["Actor"]["ID"].text(), &event["Actor"]["Attributes"]);
        match (event["Type"].text(), attributes["container"].as_str()) {
            ("container", _) => queue.add(|changes| {
                changes.container_ids.insert(id.to_owned());
                let is_early = ["die", "pause", "unpause"].contains(&event["Action"].text());
                if is_early && labels::service("", attributes).is_some() {
                    changes.unsettled.insert(id.to_owned());
                }
                changes.stops.extend(stop_command(&event));
            }),
            ("network", Some(id)) => queue.add(|changes| {
                changes.container_ids.insert(id.to_owned());
                changes.network_events.insert(id.to_owned());
            }),
            ("volume", _) if !is_anonymous(id) => queue.add(|changes| changes.volumes = true),
            ("image", _) => images::on_event(context, Some(&event)).await,
            _ => {}
        }
    }
    Ok(())
}

/// Returns the container and the time of an event that a command such as `docker stop` has caused.
fn stop_command(event: &Value) -> Option<(String, i64)> {
    let (action, actor) = (event["Action"].text(), &event["Actor"]);
    let signal = actor["Attributes"]["signal"].as_str();
    let is_kill = action == "kill" && signal.is_none_or(|signal| STOP_SIGNALS.contains(&signal));
    let time = event["timeNano"].as_i64()?;
    (is_kill || action == "stop").then(|| (actor["ID"].text().to_owned(), time))
}

/// Returns the stop commands that are still in the engine's event history.
async fn earlier_stops(context: &Context) -> BTreeMap<String, i64> {
    let events = history::recent(&context.local, ["kill", "stop"]).await;
    events.iter().filter_map(stop_command).collect()
}

/// Follows the health checks of the label `arpanet.check`. The engine does not run them, so it
/// sends no events for them.
async fn follow_health(context: &Context, queue: &Queue) {
    let mut events = context.cluster.events();
    loop {
        match events.recv().await {
            Ok(ClusterEvent::Health { container, .. }) => {
                queue.add(|changes| changes.container_names.extend([container.to_string()]));
            }
            Ok(_) => {}
            Err(RecvError::Lagged(_)) => queue.add(|changes| changes.all_containers = true),
            Err(RecvError::Closed) => return,
        }
    }
}

async fn apply_changes(context: &Context, queue: &Queue) -> ApiResult<()> {
    let version = context.local.json(ApiRequest::get("/version")).await?;
    let mut changes = Changes {
        info: Some(engine_info(context, &version)?),
        all_containers: true,
        volumes: true,
        stops: earlier_stops(context).await,
        ..Changes::default()
    };
    loop {
        let needs_polling = refresh(context, changes).await?;
        changes = loop {
            match needs_polling {
                true => drop(timeout(POLL_INTERVAL, queue.added.notified()).await),
                false => queue.added.notified().await,
            }
            sleep(BATCH_TIME).await;
            let local = &context.inventory.local;
            let unstarted = local.lock().await.due_for_start(POLL_INTERVAL);
            let mut changes = std::mem::take(&mut *queue.changes.lock());
            changes.container_ids.extend(unstarted);
            let duplicates = &context.cluster.applications().duplicates;
            changes.paths = duplicates
                .iter()
                .any(|found| found.kind == DuplicateKind::Path);
            if changes != Changes::default() {
                break changes;
            }
        };
        if !changes.stops.is_empty() {
            context.local.close_idle();
        }
    }
}

fn engine_info(context: &Context, version: &Value) -> ApiResult<EngineInfo> {
    let parse = |field: &str| version[field].text().parse().ok();
    let max = parse("ApiVersion").ok_or_else(|| ApiError::internal("the engine has no version"))?;
    let min = parse("MinAPIVersion").unwrap_or(ApiVersion(1, 24));
    let mut components = version["Components"].items().iter();
    Ok(EngineInfo {
        version: version["Version"].text().to_owned(),
        api: ApiVersions { min, max },
        architecture: version["Arch"].text().to_owned(),
        is_podman: components.any(|component| component["Name"].text().contains("Podman")),
        socket: context.config.socket.clone(),
        joined: context.inventory.joined,
        is_stopped: false,
        is_hidden: false,
        forwards_ports: context.cluster.overlay().capabilities().published_ports,
        replaces_containers: context.cluster.overlay().capabilities().redirects,
        files: Some(context.config.state_dir.join(files::DIRECTORY)),
        keeps_objects: true,
    })
}

/// Applies changes to the local inventory, and publishes it. Returns
/// [`LocalInventory::needs_polling`].
async fn refresh(context: &Context, changes: Changes) -> ApiResult<bool> {
    let local = &mut *context.inventory.local.lock().await;
    local.update(context, changes).await?;
    if !local.newly_vanished.is_empty() {
        let reports = local.newly_vanished.iter();
        let reports = reports.map(|vanished| (vanished.id.clone(), vanished.clone()));
        let store = |state: &mut StoredState| state.vanished.extend(reports);
        // If storing fails, the reports stay in the list, and the next refresh stores them.
        if context.inventory.stored.change(store).await.is_ok() {
            local.newly_vanished.clear();
        }
    }
    publish(context, local).await?;
    Ok(local.needs_polling())
}

/// Handles [`REFRESH_PATH`]. Returns when the other nodes have received the changes.
pub(crate) async fn refresh_now(context: &Context, request: &ApiRequest) -> ApiResult<Response> {
    let changes = Changes {
        volumes: true,
        are_dismissed: request.query.is_true("stopped"),
        container_ids: request.query.all("container").map(str::to_owned).collect(),
        ..Changes::default()
    };
    refresh(context, changes).await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Publishes the current state of the containers with these ids.
pub(crate) async fn refresh_containers(
    context: &Context,
    ids: impl IntoIterator<Item = &str>,
) -> ApiResult<()> {
    let changes = Changes {
        container_ids: ids.into_iter().map(str::to_owned).collect(),
        ..Changes::default()
    };
    refresh(context, changes).await.map(drop)
}

/// Publishes the networks of this node's [keepers](crate::pruning::keepers), if they have changed.
pub(crate) async fn publish_kept_networks(context: &Context) -> ApiResult<()> {
    let local = &mut *context.inventory.local.lock().await;
    match local.inventory.kept_networks == context.keepers.networks() {
        true => Ok(()),
        false => publish(context, local).await,
    }
}

async fn change_info(context: &Context, change: fn(&mut EngineInfo)) -> ApiResult<()> {
    let local = &mut *context.inventory.local.lock().await;
    local.inventory.info.iter_mut().for_each(change);
    publish(context, local).await
}

/// Publishes the deputies of a container of this node.
pub(crate) async fn set_protection(
    context: &Context,
    id: &str,
    protection: Option<Protection>,
) -> ApiResult<()> {
    let local = &mut *context.inventory.local.lock().await;
    let container = local.inventory.containers.get_mut(id);
    if let Some(details) = container.and_then(|container| container.details.as_mut()) {
        details.protection = protection;
    }
    publish(context, local).await
}

/// Stores and publishes a change of this node's removals.
pub(crate) async fn change_removals(
    context: &Context,
    change: impl FnOnce(&mut BTreeSet<Removal>),
) -> ApiResult<()> {
    change_stored(context, |state| change(&mut state.removals)).await
}

/// Stores and publishes a change of this node's transfers, together with further removals.
pub(crate) async fn change_transfers(
    context: &Context,
    change: impl FnOnce(&mut BTreeSet<Transfer>),
    removals: impl IntoIterator<Item = Removal>,
) -> ApiResult<()> {
    change_stored(context, |state| {
        change(&mut state.transfers);
        state.removals.extend(removals);
    })
    .await
}

pub(super) async fn change_stored(
    context: &Context,
    change: impl FnOnce(&mut StoredState),
) -> ApiResult<()> {
    let local = &mut *context.inventory.local.lock().await;
    context.inventory.stored.change(change).await?;
    publish(context, local).await
}

/// Publishes the records that have changed. After a failure or a cancellation, the next call
/// repeats the writes.
async fn publish(context: &Context, local: &mut LocalInventory) -> ApiResult<()> {
    if let Some(info) = &mut local.inventory.info {
        info.is_hidden = context.is_hidden();
    }
    let stored = &context.inventory.stored;
    stored.get().apply_to(&mut local.inventory);
    local.inventory.kept_networks = context.keepers.networks();
    let discovery = context.cluster.discovery();
    let records = records::encode(&local.inventory);
    let published = &mut local.published;
    // The index names the other records, so it is published last, when they have arrived.
    for is_index in [false, true] {
        let changed = Vec::from_iter(records.iter().filter(|(key, value)| {
            (*key == INDEX_KEY) == is_index && published.get(*key) != Some(value)
        }));
        published.extend(changed.iter().map(|&(key, _)| (key.clone(), String::new())));
        let writes = changed.into_iter();
        let writes = writes.map(|(key, value)| discovery.publish(key, Bytes::from(value.clone())));
        try_join_all(Vec::from_iter(writes)).await?;
    }
    let all = published.iter_mut();
    for (key, value) in all.filter(|(key, _)| !records.contains_key(*key)) {
        value.clear();
        discovery.retract(key).await?;
    }
    *published = records;
    Ok(())
}
