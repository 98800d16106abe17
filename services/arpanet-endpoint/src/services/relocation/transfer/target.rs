//! The node that gets volumes. Each of its steps can be repeated.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use arpanet_util::file::replace_file_durably;

use super::{Install, Reservation, Shipment, Started};
use crate::docker::{ContainerIdBuf, ContainerKey, ContainerNameBuf, Status};
use crate::error::{Error, Fault, Optional, Result};
use crate::inventory::{Inventories, Owner, StoredState};
use crate::keepers;
use crate::model::{AnyContainer, Generation, Order, Removal, Transfer};
use crate::services::recipe::Arrival;
use crate::services::successor::Successor;
use crate::services::{Services, addresses, spares, start};
use crate::transport::requests::Refresh;
use crate::transport::{LocalLock, RemovalOptions, Site, retry_if_missing};
use crate::volumes::disk::{self, LocalVolume, Staging, staging_name};

/// The file beside the data of a verified copy, until the receipt. It has the id of the transfer.
const MARKER: &str = "arpanet2-transfer";
/// The name of the marker after the transfer. Backups tell a moved volume from a new one by it.
const FINISHED_MARKER: &str = "arpanet2-moved";

fn owner(transfer: &Transfer) -> Owner {
    Owner::Arrival(transfer.from, transfer.id.clone())
}

/// Handles [`Reserve`](super::Reserve).
pub(crate) async fn reserve(inventories: Arc<Inventories>, request: Reservation) -> Result<()> {
    let transfer = &request.transfer;
    let (site, owner, mut staged) = (&inventories.site, owner(transfer), Vec::new());
    let _lock = site.lock_locally(LocalLock::Transfer(&transfer.id)).await;
    keepers::keep_networks(&inventories, &owner, &request.networks).await?;
    for name in &transfer.volumes {
        let staging = Staging::new(transfer.from, &transfer.id, name);
        staged.push(staging.create(site).await?.name);
    }
    for image in &request.images {
        let volumes = Vec::from_iter(staged.iter().map(String::as_str));
        keepers::keep(&inventories, &owner, Some(image), volumes).await?;
    }
    Ok(())
}

/// Notes that a staging volume is on the disk, and equals the volume of stopped containers.
pub(super) async fn mark_verified(staging: &LocalVolume<'_>, id: &str) -> Result<()> {
    let id = id.to_owned();
    let mark =
        move |path: &Path| replace_file_durably(&path.with_file_name(MARKER), id.as_bytes(), 0o600);
    staging.access("store", mark).await
}

/// Returns a volume of this node with whether it has the marker of a transfer, or `None` if it does not exist.
pub(super) async fn find_marked<'a>(
    site: &'a Site,
    name: &str,
    id: &str,
) -> Result<Option<(LocalVolume<'a>, bool)>> {
    let opened = LocalVolume::open(site, name).await;
    let Some(volume) = opened.unless(Fault::NotFound)? else {
        return Ok(None);
    };
    let read = |path: &Path| match fs::read(path.with_file_name(MARKER)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        content => content,
    };
    let is_marked = volume.access("read", read).await? == id.as_bytes();
    Ok(Some((volume, is_marked)))
}

/// Whether a move has brought the volume with this directory to its node. Blocks.
pub(crate) fn has_received(path: &Path) -> bool {
    let mut markers = [MARKER, FINISHED_MARKER].into_iter();
    markers.any(|name| path.with_file_name(name).exists())
}

/// Handles [`Install`].
pub(crate) async fn install(
    services: Arc<Services>,
    Install { cancel, shipment }: Install,
) -> Result<Result<Started, String>> {
    let (inventories, transfer) = (&services.inventories, &shipment.transfer.clone());
    let site = &services.site;
    let _lock = site.lock_locally(LocalLock::Transfer(&transfer.id)).await;
    let has_receipt = || inventories.own().transfers.contains(transfer);
    let accepted = match (has_receipt(), cancel) {
        (true, _) => Ok(()),
        (false, true) => Err(Error::conflict("its source has cancelled it")),
        (false, false) => accept(&services, shipment).await,
    };
    match accepted {
        Ok(()) => finish(inventories, transfer).await.map(Ok),
        Err(error) if error.is_unavailable() || has_receipt() => Err(error),
        Err(error) => undo(inventories, transfer)
            .await
            .map(|()| Err(error.to_string())),
    }
}

/// Installs the volumes, creates the containers, and publishes the receipt.
async fn accept(services: &Services, shipment: Shipment) -> Result<()> {
    let (site, inventories) = (&services.site, &services.inventories);
    let (transfer, containers) = (shipment.transfer, shipment.containers);
    for volume in &shipment.volumes {
        site.local.create_volume(volume).await?;
    }
    // The spares of the containers take these keepers over.
    for (Arrival { recipe, .. }, _) in &containers {
        let mounted = Vec::from_iter(recipe.volumes.iter().map(|mount| mount.source.as_str()));
        keepers::keep(inventories, &owner(&transfer), Some(&recipe.image), mounted).await?;
    }
    let (mut empty_volumes, mut ids) = (Vec::new(), Vec::<ContainerIdBuf>::new());
    for name in &transfer.volumes {
        if install_volume(site, name, &transfer.id).await? {
            empty_volumes.push(name.as_str());
        }
    }
    // The earlier id and the name of each container so far. Owners precede their sidecars.
    let mut earlier = Vec::<(ContainerIdBuf, ContainerNameBuf)>::new();
    for ((mut arrival, should_run), [_, key]) in containers.into_iter().zip(&transfer.containers) {
        let recipe = &mut arrival.recipe;
        let name = recipe.name.clone();
        if let Some(owner) = recipe.settings.owner()
            && let Some(index) =
                (earlier.iter()).position(|(id, name)| id.starts_with(owner) || *name == owner)
        {
            recipe.settings.set_owner(&ids[index]);
        }
        earlier.push((recipe.id.clone(), name.clone()));
        let order = match should_run {
            true => Order::MoveStopFirst,
            false => Order::MoveStopped,
        };
        let generation = Generation::after(Generation::of(recipe.settings.labels()), order);
        remove_unstarted(inventories, key).await?;
        let successor = Successor {
            key: key.clone(),
            generation,
            empty_volumes: &empty_volumes,
        };
        successor.create(services, arrival).await?;
        let rename = || async {
            let listed = spares::find(inventories, key).await?.unwrap_or_default();
            site.local.rename(listed.id(), &name).await?;
            Ok(listed.id().to_owned())
        };
        ids.push(retry_if_missing(rename).await?);
    }
    disk::sync(site).await?;
    // A node that knows the receipt must know the volumes and the containers.
    site.local.ask(Refresh::with(ids, false, false)).await?;
    let publish = |state: &mut StoredState| {
        for [key, _] in &transfer.containers {
            state.removals.insert(Removal {
                only_if_stopped: true,
                ..Removal::new(transfer.from, key)
            });
        }
        state.transfers.insert(transfer.clone());
    };
    inventories.change(publish).await
}

/// Gives the directory of a staging volume to a new volume, together with its marker. Returns whether the volume is empty.
async fn install_volume(site: &Site, name: &str, id: &str) -> Result<bool> {
    let node = &site.local.name;
    if let Some((volume, true)) = find_marked(site, name, id).await? {
        return volume.is_empty().await;
    }
    let Some((staging, true)) = find_marked(site, &staging_name(name, id), id).await? else {
        return Err(Error::conflict(format!(
            "the copy of the volume {name} was removed from {node}"
        )));
    };
    let volume = LocalVolume::open(site, name).await?;
    if !volume.is_empty().await? || !disk::users(&site.local, name).await?.is_empty() {
        return Err(Error::conflict(format!(
            "{node} has got another volume {name} meanwhile"
        )));
    }
    let staged = staging.path.with_file_name("");
    let replace = move |path: &Path| {
        let _ = fs::remove_dir(path);
        fs::rename(staged, path.with_file_name(""))
    };
    volume.access("install", replace).await?;
    volume.is_empty().await
}

/// A container that a client of the engine has started can have written data, so it stays.
async fn remove_unstarted(inventories: &Inventories, key: &ContainerKey) -> Result<()> {
    let engine = &inventories.site.local;
    match spares::give_up(inventories, key).await? {
        Some(listed) if listed.status() == Status::Created => {
            engine.remove(listed.id(), RemovalOptions::PLAIN).await
        }
        _ => Ok(()),
    }
}

async fn undo(inventories: &Inventories, transfer: &Transfer) -> Result<()> {
    let site = &inventories.site;
    for [_, key] in &transfer.containers {
        remove_unstarted(inventories, key).await?;
    }
    disk::discard_staged(inventories, &transfer.volumes, transfer.from, &transfer.id).await?;
    for name in &transfer.volumes {
        let found = find_marked(site, name, &transfer.id).await;
        if let Some((volume, is_marked)) = found.unless(Fault::Conflict)?.flatten()
            && (is_marked || volume.is_empty().await?)
            && disk::users(&site.local, name).await?.is_empty()
        {
            volume.remove().await?;
        }
    }
    disk::sync(site).await
}

/// Starts the containers of a transfer with a receipt, and removes its traces.
pub(super) async fn finish(inventories: &Inventories, transfer: &Transfer) -> Result<Started> {
    let (site, engine, mut started) = (&inventories.site, &inventories.site.local, Started::new());
    for name in &transfer.volumes {
        if let Ok(Some((volume, true))) = find_marked(site, name, &transfer.id).await {
            let unmark = |path: &Path| {
                fs::rename(
                    path.with_file_name(MARKER),
                    path.with_file_name(FINISHED_MARKER),
                )
            };
            volume.access("store", unmark).await?;
        }
    }
    for [_, key] in &transfer.containers {
        let Some(listed) = spares::find(inventories, key).await? else {
            continue;
        };
        let (id, generation) = (listed.id(), listed.generation());
        if generation.is_some_and(|own| own.order == Order::MoveStopFirst) {
            let inspected = engine.inspect(id).await?;
            let result = match (inspected.status(), inspected.start_error()) {
                (Status::Created, "") => {
                    let former = addresses::for_first_start(&inspected);
                    let successor = start::Inspected::new(inventories, engine, &inspected);
                    successor.try_start(&former).await?
                }
                (Status::Created, failure) => Err(failure.to_owned()),
                _ => Ok(()),
            };
            started.push((listed.name().to_owned(), result.map(|()| id.to_owned())));
        }
        engine.announce(&[id]).await?;
    }
    disk::discard_staged(inventories, &transfer.volumes, transfer.from, &transfer.id).await?;
    Ok(started)
}
