//! A *spare* is the stored inspection of a container that a move, a deploy or an import keeps from running.
//!
//! A prune on an engine's own socket cannot be refused, and removes each stopped container. The node then creates it again, with the
//! same [key](AnyContainer::key) and another id. The files outside of its mounts and its log are lost. A [keeper](crate::keepers)
//! has its images and its volumes meanwhile. The [`cause`] of a removal decides whether a restoration is wanted.
//!
//! `docker rm` on the engine's own socket ends the protection, unless a prune follows at once, or the container is moving with its volumes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::reconciler::{Duty, Wake};
use super::successor::Changes;
use super::{Services, successor};
use crate::docker::{
    Container, ContainerId, ContainerIdBuf, ContainerKey, ContainerKeyBuf, ContainerName, Status,
    labels,
};
use crate::error::{Error, Fault, Optional, Result};
use crate::inventory::{Inventories, Owner, cause};
use crate::keepers;
use crate::model::{AnyContainer, Caller, ContainerSummary, Order, Place, temporary_name};
use crate::transport::requests::Refresh;
use crate::transport::store::{self, Stored};
use crate::transport::{Engine, LocalLock, RemovalOptions, Selection, Site, outlast_prunes};

/// How long a spare waits for a client to start its container, as after `compose create` or an import.
const START_TIMEOUT: Duration = Duration::from_secs(60 * 60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for the changes that the inventory does not show.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Protects a container of this node until it runs under its own name. Does nothing for one that no endpoint has created.
///
/// # Errors
/// [`Fault::NotFound`] if the container or its image is missing, and those of the engine and the disk.
pub(crate) async fn keep(inventories: &Inventories, id: &ContainerId) -> Result<()> {
    keep_inspected(inventories, inventories.site.local.inspect(id).await?).await
}

/// Same as [`keep`], for a caller that has inspected the container.
pub(super) async fn keep_inspected(inventories: &Inventories, container: Container) -> Result<()> {
    let (site, engine, id) = (&inventories.site, &inventories.site.local, container.id());
    if !container.is_placed() {
        return Ok(());
    }
    let (key, mounts) = (container.key(), container.data_volumes());
    let lock = site.lock_locally(LocalLock::Spare(key)).await;
    let owner = Owner::Spare(key.to_owned());
    let volumes = Vec::from_iter(mounts.iter().map(|mount| mount.source.as_str()));
    let mut are_in_use = true;
    for name in &volumes {
        let users = engine.containers(Selection::Volume(name)).await?;
        are_in_use &= users.iter().any(Container::is_running);
    }
    keepers::claim_networks(inventories, &owner, Vec::from_iter(container.networks())).await?;
    // Only the inventory notices a later removal, so it must know the container.
    // Both calls return when the other nodes know the container and its networks.
    match inventories.lists(id) {
        true => inventories.amend(|_| {}).await?,
        false => {
            let refresh = Refresh {
                container: vec![id.to_owned()],
                stopped: false,
                skip_volumes: true,
            };
            inventories.refresh_on_request(refresh).await?;
        }
    }
    let kept = keepers::keep(inventories, &owner, Some(container.image_id()), volumes).await;
    for image in container.mounted_images() {
        let _ = keepers::keep(inventories, &owner, Some(image), []).await;
    }
    inventories.spares_changed.notify_one();
    let missing = || Error::not_found(format!("No such container: {id}"));
    // If a prune has removed the container meanwhile, and then an unused volume, the keeper has got an empty one.
    if !(are_in_use && kept.is_ok()) && engine.lacks(id).await {
        return kept.and(Err(missing()));
    }
    store::write(site, Stored::Spare, key.as_str(), &container).await?;
    drop(lock);
    // A container that a command has removed meanwhile is not restored, so the caller must not rely on it.
    if !inventories.lists(id) && find(inventories, key).await?.is_none() {
        return kept.and(Err(missing()));
    }
    kept
}

/// Ends the protection of a container. The caller holds its [lock](LocalLock::Spare).
pub(super) async fn discard(inventories: &Inventories, key: &ContainerKey) -> Result<()> {
    // The inventory has kept the container, also if it is missing.
    if release(inventories, key).await?
        && let Some(known) =
            summary(&inventories.site, key).filter(|known| !inventories.lists(&known.id))
    {
        inventories.refresh_containers(&[&known.id]).await?;
    }
    inventories.publish_claims().await
}

/// Same as [`discard`], for a caller that updates the inventory itself. Returns whether the container had a spare.
pub(super) async fn release(inventories: &Inventories, key: &ContainerKey) -> Result<bool> {
    let has_spare = inventories.claims.has_spare(key);
    if has_spare {
        store::remove(&inventories.site, Stored::Spare, key.as_str()).await?;
        keepers::release_unpublished(inventories, &Owner::Spare(key.to_owned())).await?;
    }
    Ok(has_spare)
}

/// Ends the protection of a container, and returns it as listed, if it exists.
pub(super) async fn give_up(
    inventories: &Inventories,
    key: &ContainerKey,
) -> Result<Option<Container>> {
    let _lock = inventories.site.lock_locally(LocalLock::Spare(key)).await;
    discard(inventories, key).await?;
    list(&inventories.site.local, key).await
}

pub(super) async fn list(engine: &Engine, key: &ContainerKey) -> Result<Option<Container>> {
    match engine.containers(Selection::Key(key)).await?.pop() {
        Some(listed) if engine.has_removed(&listed).await => Ok(None),
        listed => Ok(listed),
    }
}

/// Returns the listed container of this node with a key. Restores it first if it has a spare, and no command has removed it.
pub(crate) async fn find(
    inventories: &Inventories,
    key: &ContainerKey,
) -> Result<Option<Container>> {
    let _lock = inventories.site.lock_locally(LocalLock::Spare(key)).await;
    outlast_prunes(|| find_once(inventories, key)).await
}

/// Same as [`find`], and inspects the container.
pub(crate) async fn find_inspected(
    inventories: &Inventories,
    key: &ContainerKey,
) -> Result<Option<Container>> {
    match find(inventories, key).await? {
        Some(listed) => inventories.site.local.inspect(listed.id()).await.map(Some),
        None => Ok(None),
    }
}

async fn find_once(inventories: &Inventories, key: &ContainerKey) -> Result<Option<Container>> {
    let (site, engine) = (&inventories.site, &inventories.site.local);
    let listed = list(engine, key).await?;
    if !inventories.claims.has_spare(key) {
        return Ok(listed);
    }
    let Some(spare) = store::read::<Container>(site, Stored::Spare, key.as_str()).await? else {
        return discard(inventories, key).await.map(|()| listed);
    };
    if let Some(found) = &listed {
        if found.id() == spare.id() || found.status() != Status::Created {
            return Ok(listed);
        }
        // An interrupted restoration has left it, and it can lack networks and files.
        engine
            .remove_in_engine(found.id(), RemovalOptions::PLAIN)
            .await?;
    }
    let Some(id) = restore(inventories, &spare).await? else {
        return discard(inventories, key).await.map(|()| None);
    };
    inventories.refresh_containers(&[&id, spare.id()]).await?;
    let pruned_again = || Error::conflict("prunes keep removing the container");
    list(engine, key).await?.ok_or_else(pruned_again).map(Some)
}

/// Returns the id of the new container, or `None` if there should or can be none.
async fn restore(inventories: &Inventories, spare: &Container) -> Result<Option<ContainerIdBuf>> {
    let (site, engine) = (&inventories.site, &inventories.site.local);
    let destruction = cause::of_removal(engine, spare.id()).await;
    if destruction.is_by_command && !is_leaving(inventories, spare.key()) {
        return Ok(None);
    }
    let known = summary(site, spare.key());
    // Without this check, the engine would create empty volumes.
    let check_objects = async {
        for mount in spare.data_volumes() {
            engine.volume(&mount.source).await?;
        }
        engine.image(spare.image_id()).await
    };
    if check_objects.await.unless(Fault::NotFound)?.is_none() {
        if let Some(known) = &known {
            inventories.note_loss(known).await?;
        }
        return Ok(None);
    }
    let name = destruction.name.or(known.map(|known| known.name));
    let name = name.unwrap_or_else(|| spare.name().to_owned());
    if engine.inspect(&name).await.is_ok() {
        return Ok(None);
    }
    let id = match successor::recreate(site, spare, &name, &Changes::default()).await {
        // If a prune overtakes a rename, Docker keeps the new name reserved until its restart.
        Err(error) if error.fault == Fault::NameInUse && engine.lacks(&name).await => {
            let (replica, _) = Place::of(&name, spare.labels(), false);
            let name = temporary_name(spare.id(), ContainerName::new(replica));
            successor::recreate(site, spare, &name, &Changes::default()).await?
        }
        created => created?,
    };
    tracing::warn!(
        container = name.as_str(),
        "has created a container again that a prune had removed"
    );
    let restored = engine.inspect(&id).await?;
    store::write(site, Stored::Spare, spare.key().as_str(), &restored).await?;
    Ok(Some(id))
}

/// Whether a transfer has stopped a container of this node, and needs it if that is undone.
fn is_leaving(inventories: &Inventories, key: &ContainerKey) -> bool {
    let (own, local) = (inventories.own(), inventories.site.local.node);
    (own.transfers.iter()).any(|transfer| transfer.from == local && transfer.has_container(key))
}

/// Returns the entry of this node's inventory for the container that has an id, or had it before a restoration.
pub(super) fn summary_by_id(site: &Site, id: &str) -> Option<ContainerSummary> {
    let inventory = site.inventory();
    let containers = inventory.containers.values();
    let found = containers.filter(|known| labels::is_container_id(id) && known.has_had_id(id));
    // A container exists for a moment beside the one that stands for it.
    found.max_by_key(|known| known.id.as_str() == id).cloned()
}

/// Returns the inspection of a container of this node, or its spare if a prune has removed it.
pub(super) async fn inspect(site: &Site, id: &ContainerId) -> Result<Container> {
    let error = match site.local.inspect(id).await {
        Err(error) if error.is_not_found() => error,
        inspected => return inspected,
    };
    let known = summary_by_id(site, id).ok_or_else(|| error.clone())?;
    let spare = store::read(site, Stored::Spare, known.key().as_str()).await?;
    spare.ok_or(error)
}

/// Whether a client has stopped a container of this node, or is about to, because it replaces that.
fn awaits_successor(site: &Site, container: &Container) -> bool {
    let nodes = site.nodes();
    let successors = nodes.containers().filter(|known| !known.is_abandoned());
    let mut predecessors = successors.filter_map(AnyContainer::predecessor);
    predecessors.any(|start| container.has_had_id(start))
}

fn summary(site: &Site, key: &ContainerKey) -> Option<ContainerSummary> {
    let inventory = site.inventory();
    let mut containers = inventory.containers.values();
    containers.find(|known| known.key() == key).cloned()
}

/// Ends the protection of a successor that runs under its name. The inventory suffices for this usual end of a spare. Returns whether it has ended.
async fn end_after_handover(inventories: &Inventories, key: &ContainerKey) -> Result<bool> {
    let site = &inventories.site;
    let _lock = site.lock_locally(LocalLock::Spare(key)).await;
    // A removal can have ended the protection meanwhile.
    if !inventories.claims.has_spare(key) {
        return Ok(true);
    }
    let spare = store::read::<Container>(site, Stored::Spare, key.as_str()).await?;
    let has_started = |(spare, known): (Container, ContainerSummary)| {
        let is_serving = known.is_running && known.place() == Place::Current;
        spare.status() == Status::Created && is_serving && inventories.lists(&known.id)
    };
    let is_over =
        spare.zip(summary(site, key)).is_some_and(has_started) && !is_leaving(inventories, key);
    if is_over {
        discard(inventories, key).await?;
    }
    Ok(is_over)
}

/// Restores a container, or ends its protection if it no longer waits for a start.
async fn maintain(inventories: &Inventories, key: &ContainerKey, age: Duration) -> Result<()> {
    let site = &inventories.site;
    if end_after_handover(inventories, key).await? {
        return Ok(());
    }
    let Some(listed) = find(inventories, key).await? else {
        return Ok(());
    };
    let _lock = site.lock_locally(LocalLock::Spare(key)).await;
    let Some(spare) = store::read::<Container>(site, Stored::Spare, key.as_str()).await? else {
        return Ok(());
    };
    let current = match site.local.inspect(spare.id()).await {
        // A client has started an incomplete restoration, which `find` has accepted.
        Err(error) if error.is_not_found() && listed.id() != spare.id() && listed.is_running() => {
            return discard(inventories, key).await;
        }
        inspected => inspected?,
    };
    let has_run = current.is_running() || current.started_at() != spare.started_at();
    let is_new = current.status() == Status::Created;
    let generation = current.generation().filter(|_| is_new);
    let is_needed = match (current.place(), generation.map(|own| own.order)) {
        (Place::Current, Some(Order::MoveStopped)) => false,
        // No client will start it, and it has the only copy of its data.
        (Place::Current, Some(Order::MoveStopFirst)) => true,
        (Place::Current, _) => {
            (!has_run || awaits_successor(site, &current)) && age < START_TIMEOUT
        }
        // Without a caller, each restoration would delay the removal of an abandoned successor.
        (Place::Temporary, _) => Caller::of(current.labels()).is_some() || age < CHECK_INTERVAL * 2,
        _ => true,
    };
    let is_held = site.mutex(LocalLock::DataUser(key)).try_lock().is_err();
    match is_needed || is_held || is_leaving(inventories, key) {
        true => Ok(()),
        false => discard(inventories, key).await,
    }
}

/// Maintains all spares. Also gives one to each container of a deploy that lacks it.
#[derive(Debug, Default)]
pub(super) struct Spares {
    /// When this process has first seen each spare, by its key.
    since: BTreeMap<ContainerKeyBuf, Instant>,
}

impl Duty for Spares {
    async fn prepare(&mut self, services: &Services) {
        while (keepers::remove_orphans(&services.inventories).await)
            .is_err_and(|error| error.is_unavailable())
        {
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let (site, inventories) = (&services.site, &services.inventories);
        let is_locked = |key: &ContainerKey| site.mutex(LocalLock::Spare(key)).try_lock().is_err();
        let mut awaits_retirement = false;
        for known in services.site.inventory().containers.values() {
            let lacks_spare = known.is_placed()
                && !inventories.claims.has_spare(known.key())
                && inventories.lists(&known.id);
            if known.place() == Place::Old && known.is_running {
                // Its retirement protects it, and can need the keeper of its successor.
                awaits_retirement |= lacks_spare || is_locked(known.key());
            } else if lacks_spare && known.place().suffix().is_some() {
                let _ = keep(inventories, &known.id).await;
            }
        }
        let (mut earlier, mut pause) = (std::mem::take(&mut self.since), CHECK_INTERVAL);
        let missing = std::mem::take(&mut inventories.touched.lock().spares);
        for owner in inventories.claims.owners() {
            let Owner::Spare(key) = owner else { continue };
            if services.aside.needs_keeper(&key) {
                continue;
            }
            let since = earlier.remove(&key).unwrap_or_else(Instant::now);
            let can_end = match summary(&services.site, &key).map(|known| known.place()) {
                // Its protection is still being set up.
                None if is_locked(&key) => {
                    pause = RETRY_INTERVAL;
                    false
                }
                Some(Place::Current) if awaits_retirement => {
                    pause = RETRY_INTERVAL;
                    false
                }
                None | Some(Place::Current) => true,
                Some(Place::Temporary) => since.elapsed() >= CHECK_INTERVAL,
                Some(_) => false,
            };
            if (can_end || missing.contains(&key))
                && let Err(error) = maintain(inventories, &key, since.elapsed()).await
            {
                tracing::debug!(fault = ?error.fault, key = key.as_str(), "could not check a protected container");
                inventories.touched.lock().spares.insert(key.clone());
                pause = RETRY_INTERVAL;
            }
            self.since.insert(key, since);
        }

        Wake::AtSpareChange((!self.since.is_empty()).then_some(pause))
    }
}
