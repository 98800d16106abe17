//! A *spare* is the stored inspection of a container that a move, a deploy or an import keeps from running.
//!
//! If a prune removes that container, its node creates it again, with the same [key](labels::key) and another id. The files outside of
//! its mounts and its log are lost. A [keeper](super::keepers) has its image and its volumes meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep};

use super::keepers::{self, Owner};
use super::{can_be_race, cause, outlast_prunes, peer_request};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::inventory::{self, ContainerSummary, Inventory, vanished};
use crate::json::Json;
use crate::labels;
use crate::relocation::store::{self, Kind};
use crate::relocation::{recreate, volumes_of};
use crate::removals::is_running;
use crate::replacement::{Generation, Order, Place};
use crate::request::ApiRequest;

/// How long a spare waits for a client to start its container, as after `compose create` or an import.
const START_TIMEOUT: Duration = Duration::from_secs(60 * 60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for the changes that the inventory does not show.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

fn owner(key: &str) -> Owner {
    Owner::Spare(key.to_owned())
}

pub(crate) fn exists(context: &Context, key: &str) -> bool {
    context.keepers.has_owner(&owner(key))
}

/// Excludes the other tasks of this node from a spare, and from the removal of its container.
pub(super) async fn lock(context: &Context, key: &str) -> OwnedMutexGuard<()> {
    let mutex = context.locks.get(&format!("spare {key}"));
    mutex.lock_owned().await
}

/// Protects a container of this node until it runs under its own name. Does nothing for one that no endpoint has created.
///
/// # Errors
/// 404 if the container or its image is missing, and those of the engine and the disk.
pub(crate) async fn keep(context: &Context, id: &str) -> ApiResult<()> {
    let inspected = context.local.inspect(id).await?;
    let Some(key) = inspected["Config"]["Labels"][labels::ID].as_str() else {
        return Ok(());
    };
    let (lock, owner) = (lock(context, key).await, owner(key));
    let volumes = volumes_of(&inspected);
    let volumes = Vec::from_iter(volumes.iter().map(|mount| mount.source.as_str()));
    let are_in_use = have_running_users(context, &volumes).await?;
    let networks = inspected["NetworkSettings"]["Networks"].entries();
    keepers::keep_networks(context, &owner, Vec::from_iter(networks.map(|it| it.0))).await?;
    let kept = keepers::keep(context, &owner, inspected["Image"].as_str(), volumes).await;
    context.spares_changed.notify_one();
    // If a prune has removed the container meanwhile, and then an unused volume, the keeper has got an empty one.
    let is_missing = context.local.lacks(id).await;
    if is_missing && !(are_in_use && kept.is_ok()) {
        return kept.and(Err(ApiError::not_found(format!("No such container: {id}"))));
    }
    store::write(context, Kind::Spare, key, inspected.to_string().into()).await?;
    drop(lock);
    // Only the inventory notices a later removal, so it must know the container.
    inventory::refresh_containers(context, [id]).await?;
    find(context, key).await?;
    kept
}

async fn have_running_users(context: &Context, volumes: &[&str]) -> ApiResult<bool> {
    for name in volumes {
        let request = ApiRequest::get("/containers/json").filter("volume", [*name]);
        if context.local.json(request).await?.items().is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Same as [`keep`], for a container of any node.
///
/// # Errors
/// Only those that a prune can have caused. Others are logged, because a deploy must not be worse than on one engine.
pub(crate) async fn keep_on(engine: &Engine, id: &str) -> ApiResult<()> {
    let request = peer_request("keep").param("container", id);
    if engine.keeps_objects
        && let Err(error) = engine.json(request).await
    {
        tracing::warn!(%error, container = id, "could not protect a container from a prune");
        if can_be_race(error.status) {
            return Err(error);
        }
    }
    Ok(())
}

/// Same as [`keep_on`], for a step that continues in any case.
pub(crate) async fn try_keep(engine: &Engine, id: &str) {
    let _ = keep_on(engine, id).await;
}

/// Ends the protection of a container. The caller holds its [`lock`].
pub(super) async fn discard(context: &Context, key: &str) -> ApiResult<()> {
    if exists(context, key) {
        store::remove(context, Kind::Spare, key).await?;
        keepers::release(context, &owner(key)).await?;
        // The inventory has kept the container, also if it is missing.
        let id = summary(context, key).map(|summary| summary.id);
        inventory::refresh_containers(context, id.as_deref()).await?;
    }
    Ok(())
}

/// Ends the protection of a container, and returns it as listed, if it exists.
pub(crate) async fn give_up(context: &Context, key: &str) -> ApiResult<Option<Value>> {
    let _lock = lock(context, key).await;
    discard(context, key).await?;
    list(context, key).await
}

async fn list(context: &Context, key: &str) -> ApiResult<Option<Value>> {
    let request = ApiRequest::get("/containers/json").param("all", true);
    let request = request.filter("label", [format!("{}={key}", labels::ID)]);
    match context.local.json(request).await?.into_items().pop() {
        Some(listed)
            if listed["State"] == "removing" && context.local.lacks(listed["Id"].text()).await =>
        {
            Ok(None)
        }
        listed => Ok(listed),
    }
}

/// Same as [`find`], on any node, and returns only the id.
pub(crate) async fn find_on(engine: &Engine, key: &str) -> Option<String> {
    let request = peer_request("restore").param("key", key);
    let listed = engine.json(engine.keeps_objects.then_some(request)?).await;
    Some(listed.ok()?["Id"].as_str()?.to_owned())
}

/// Returns the listed container of this node with a key. Restores it first if it has a spare, and no command has removed it.
pub(crate) async fn find(context: &Context, key: &str) -> ApiResult<Option<Value>> {
    let _lock = lock(context, key).await;
    outlast_prunes(|| find_once(context, key)).await
}

async fn find_once(context: &Context, key: &str) -> ApiResult<Option<Value>> {
    let listed = list(context, key).await?;
    if !exists(context, key) {
        return Ok(listed);
    }
    let Some(spare) = store::read::<Value>(context, Kind::Spare, key).await? else {
        return discard(context, key).await.map(|()| listed);
    };
    let earlier_id = spare["Id"].text();
    match &listed {
        Some(container) if container["Id"] == earlier_id || container["State"] != "created" => {
            return Ok(listed);
        }
        // An interrupted restoration has left it, and it can lack networks and files.
        Some(incomplete) => {
            let path = format!("/containers/{}", incomplete["Id"].text());
            context.local.json(ApiRequest::delete(path)).await?;
        }
        None => {}
    }
    let Some(id) = restore(context, key, &spare).await? else {
        return discard(context, key).await.map(|()| None);
    };
    inventory::refresh_containers(context, [id.as_str(), earlier_id]).await?;
    let pruned_again = || ApiError::conflict("prunes keep removing the container");
    list(context, key).await?.ok_or_else(pruned_again).map(Some)
}

/// Returns the id of the new container, or `None` if there should or can be none.
async fn restore(context: &Context, key: &str, spare: &Value) -> ApiResult<Option<String>> {
    let (engine, earlier_id) = (&context.local, spare["Id"].text());
    let destruction = cause::of_removal(engine, earlier_id).await;
    if destruction.is_by_command && !is_leaving(context, key) {
        return Ok(None);
    }
    let known = summary(context, key);
    // Without this check, the engine would create empty volumes.
    let volumes = volumes_of(spare).into_iter();
    let paths = volumes.map(|mount| format!("/volumes/{}", mount.source));
    for path in paths.chain([format!("/images/{}/json", spare["Image"].text())]) {
        match engine.json(ApiRequest::get(path)).await {
            Err(error) if error.is_not_found() => {
                if let Some(summary) = &known {
                    vanished::note_loss(context, summary).await?;
                }
                return Ok(None);
            }
            result => drop(result?),
        }
    }
    let name = destruction.name.or(known.map(|summary| summary.name));
    let name = name.unwrap_or_else(|| spare["Name"].text().trim_start_matches('/').to_owned());
    if engine.inspect(&name).await.is_ok() {
        return Ok(None);
    }
    let id = match recreate(context, spare, &name).await {
        // If a prune overtakes a rename, Docker keeps the new name reserved until its restart.
        Err(error) if error.message.contains("is already in use") && engine.lacks(&name).await => {
            let (replica, _) = Place::of(&name, &spare["Config"]["Labels"], false);
            recreate(context, spare, &format!("{earlier_id:.12}_{replica}")).await?
        }
        created => created?,
    };
    tracing::warn!(
        container = name,
        "has created a container again that a prune had removed"
    );
    let inspected = engine.inspect(&id).await?.to_string();
    store::write(context, Kind::Spare, key, inspected.into()).await?;
    Ok(Some(id))
}

/// Whether a transfer has stopped a container of this node, and needs it if that is undone.
fn is_leaving(context: &Context, key: &str) -> bool {
    let transfers = context.inventory.transfers();
    let mut leaving = transfers.iter().filter(|it| it.from == context.local.node);
    leaving.any(|transfer| transfer.has_container(key))
}

fn local_inventory(context: &Context) -> Option<Arc<Inventory>> {
    context
        .nodes()
        .0
        .get(&context.local.node)?
        .inventory
        .clone()
}

fn summary(context: &Context, key: &str) -> Option<ContainerSummary> {
    let inventory = local_inventory(context)?;
    inventory
        .containers
        .values()
        .find(|summary| summary.key() == key)
        .cloned()
}

/// Restores a container, or ends its protection if it no longer waits for a start.
async fn maintain(context: &Context, key: &str, age: Duration) -> ApiResult<()> {
    if find(context, key).await?.is_none() {
        return Ok(());
    }
    let _lock = lock(context, key).await;
    let Some(spare) = store::read::<Value>(context, Kind::Spare, key).await? else {
        return Ok(());
    };
    let inspected = match context.local.inspect(spare["Id"].text()).await {
        // A client has started an incomplete restoration, which `find` has accepted.
        Err(error) if error.is_not_found() => {
            return match list(context, key).await? {
                Some(listed) if is_running(&listed) => discard(context, key).await,
                _ => Err(error),
            };
        }
        inspected => inspected?,
    };
    let has_run =
        is_running(&inspected) || inspected["State"]["StartedAt"] != spare["State"]["StartedAt"];
    let is_new = inspected["State"]["Status"] == "created";
    let order = Generation::of(&inspected["Config"]["Labels"]).map(|it| it.order);
    let awaits_start = match order.filter(|_| is_new) {
        Some(Order::MoveStopped) => false,
        // No client will start it, and it has the only copy of its data.
        Some(Order::MoveStopFirst) => true,
        _ => !has_run && age < START_TIMEOUT,
    };
    let is_needed = match Place::of_live(&inspected).1 {
        Place::Current => awaits_start,
        // Each restoration would otherwise delay the removal of an abandoned successor.
        Place::Temporary => age < CHECK_INTERVAL * 2,
        _ => true,
    };
    match is_needed || is_leaving(context, key) {
        true => Ok(()),
        false => discard(context, key).await,
    }
}

/// Maintains all spares. Also gives one to each container of a deploy that an earlier version of arpanet2 has begun.
pub(crate) async fn follow(context: Arc<Context>) {
    while let Err(error) = keepers::remove_orphans(&context).await
        && error.status == StatusCode::SERVICE_UNAVAILABLE
    {
        sleep(RETRY_INTERVAL).await;
    }
    let mut changes = context.nodes.subscribe();
    let mut since = BTreeMap::<String, Instant>::new();
    loop {
        let inventory = local_inventory(&context);
        for summary in inventory.iter().flat_map(|it| it.containers.values()) {
            if ![Place::Current, Place::Temporary].contains(&summary.place().1)
                && !exists(&context, summary.key())
            {
                let _ = keep(&context, &summary.id).await;
            }
        }
        let keys = context
            .keepers
            .owners()
            .into_iter()
            .filter_map(|owner| match owner {
                Owner::Spare(key) => Some(key),
                _ => None,
            });
        let (keys, mut pause) = (BTreeSet::from_iter(keys), CHECK_INTERVAL);
        since.retain(|key, _| keys.contains(key));
        for key in &keys {
            let age = since
                .entry(key.clone())
                .or_insert_with(Instant::now)
                .elapsed();
            if let Err(error) = maintain(&context, key, age).await {
                tracing::debug!(status = %error.status, key, "could not check a protected container");
                pause = RETRY_INTERVAL;
            }
        }
        let local_change = async {
            while local_inventory(&context) == inventory && changes.changed().await.is_ok() {}
        };
        tokio::select! {
            () = local_change => {}
            () = context.spares_changed.notified() => {}
            () = sleep(pause), if !keys.is_empty() => {}
        }
    }
}
