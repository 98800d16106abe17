//! Exports a volume of any node as a tar archive, and imports one.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::relocation::VolumeImport;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};
use http_body_util::BodyExt;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::Value;
use tokio::time::timeout;

use super::disk::{LocalVolume, Staging, discard_staged, users};
use crate::decisions::ownership::labels_of_import;
use crate::docker::{Container, is_name, labels};
use crate::error::{Error, Fault, Optional, Result};
use crate::inventory::{Inventories, Owner};
use crate::keepers;
use crate::transport::{
    Body, BodySender, ClusterLock, Engine, LocalLock, Response, Site, Streamed, peer_requests,
    response,
};
use crate::volumes::location;

peer_requests! {
    /// Returns the tar archive of a volume of the node, whose containers the sender has stopped.
    GET "volumes/export" since BASE: ExportVolume(name: String) -> Streamed;
    /// Fills a volume of the node from an archive. A new volume gets these labels.
    POST "volumes/import" since BASE: ImportVolume(name: String, replace: bool, labels: Value, archive: Body) -> ();
}

/// How long a rejected archive is still read. Its sender would otherwise get a broken pipe in place
/// of the response.
pub(crate) const LINGER_TIME: Duration = Duration::from_secs(2);
const LIST_HINT: &str = "docker --context arpanet2 volume ls lists the volumes";

/// The files of a volume.
#[derive(derive_more::Debug)]
#[non_exhaustive]
pub struct VolumeExport {
    /// The running containers that can write to the volume. They were paused while their node copied its files.
    pub writers: Vec<String>,
    /// A tar archive. After an error, it lacks its end marker, and the log of the volume's node has the cause.
    #[debug(skip)]
    pub archive: BoxStream<'static, io::Result<Bytes>>,
}

pub(crate) fn check_name(name: &str) -> Result<()> {
    if (2..=255).contains(&name.len()) && is_name(name) {
        return Ok(());
    }
    Err(Error::invalid(format!("{name:?} is not the name of a volume")).with_hint(LIST_HINT))
}

/// Returns the names of the running containers that mount a volume. With `must_write`, read-only
/// mounts do not count.
pub(crate) async fn running_users(
    engine: &Engine,
    name: &str,
    must_write: bool,
) -> Result<Vec<String>> {
    let mut all = users(engine, name).await?;
    all.retain(|user| {
        let mut mounts = user.mounts().into_iter();
        user.is_running()
            && mounts.any(|mount| mount.source == name && (mount.is_writable || !must_write))
    });
    let names = all.iter().map(Container::name);
    Ok(names.map(ToString::to_string).collect())
}

/// Returns the engine with the files of a volume.
pub(crate) async fn holder_of(inventories: &Inventories, name: &str) -> Result<Engine> {
    check_name(name)?;
    let location = location::find(inventories, name).await?;
    let Some((engine, _)) = location.copies.first() else {
        if location.requests.is_empty() {
            return Err(Error::not_found(format!("there is no volume {name}")).with_hint(LIST_HINT));
        }
        let message = format!("the volume {name} has no data, because no container has used it");
        return Err(Error::conflict(message).with_hint("start a container with it first"));
    };
    Ok(engine.clone())
}

pub(crate) fn is_being_exported(site: &Site, volume: &str) -> bool {
    Arc::strong_count(&site.mutex(LocalLock::Export(volume))) > 1
}

/// Responds with the archive of a volume of this node.
pub(crate) async fn send_archive(site: &Arc<Site>, name: String) -> Result<Streamed> {
    let inode = async |site: &Site, name: &str| {
        let read = |path: &Path| Ok(path.metadata()?.ino());
        let volume = LocalVolume::open(site, name).await?;
        volume.access("read", read).await
    };
    let (first, (sender, body)) = (inode(site, &name).await?, response::streamed_body());
    let (mark, shared) = (site.mutex(LocalLock::Export(&name)), Arc::clone(site));
    site.spawn(async move {
        let send = async {
            let volume = LocalVolume::open(&shared, &name).await?;
            volume.pack(&sender).await?;
            // Files that disappear during the export are left out without an error. If the whole
            // directory was replaced, the archive is incomplete, so the export must fail.
            match inode(&shared, &name).await? == first {
                true => Ok(()),
                false => Err(Error::conflict(format!("the volume {name} was replaced"))),
            }
        };
        if let Err(error) = send.await {
            abort(&sender, error).await;
        }
        drop(mark);
    });
    let response = Response::new(body);
    Ok(Streamed { response })
}

/// Ends the body of an archive with an error.
pub(crate) async fn abort(sender: &BodySender, error: Error) {
    if sender
        .send(Err(io::Error::other(error.clone())))
        .await
        .is_ok()
    {
        tracing::warn!(%error, "could not export a volume");
    }
}

/// Fills a volume from an archive, and returns the name of the volume's node.
pub(crate) async fn import(
    inventories: &Inventories,
    name: &str,
    options: &VolumeImport,
    archive: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> Result<String> {
    let site = &inventories.site;
    let (sender, body) = response::streamed_body();
    site.spawn(async move {
        let mut archive = std::pin::pin!(archive);
        while let Some(part) = archive.next().await {
            if sender.send(part).await.is_err() {
                return drop(timeout(LINGER_TIME, archive.count()).await);
            }
        }
    });
    check_name(name)?;
    let _lock = site.lock(ClusterLock::Volume(name.to_owned())).await?;
    let location = location::find(inventories, name).await?;
    let nodes = site.nodes();
    let is_lost = || {
        inventories
            .lost_data()
            .iter()
            .any(|lost| lost.data.name == name)
    };
    if options.replace && location.copies.is_empty() && location.requests.is_empty() && !is_lost() {
        let error = Error::not_found(format!("there is no volume {name} to replace"));
        return Err(error.with_hint("check the name; without --replace, the volume is created"));
    }
    let existing = location.copies.first().map(|(engine, _)| engine.node);
    let node = options.node.or(existing).unwrap_or(site.local.node);
    if let Some(holder) = existing.filter(|holder| *holder != node) {
        let holder = nodes.name(holder);
        let error = Error::conflict(format!("the volume {name} exists on {holder}"));
        return Err(error.with_hint("name no node, or another volume"));
    }
    let Some(engine) = nodes.engine(node) else {
        let message = match nodes.get(node) {
            Some(node) => format!("{} {}", node.name, node.absence()),
            None => format!("{node} is no member"),
        };
        return Err(Error::conflict(message)
            .with_hint("choose another node; arpanet2 nodes shows their states"));
    };

    let model = location.copies.first().or(location.requests.first());
    let (model, project) = (model.map(|(_, volume)| volume), options.project.as_deref());
    let all_labels = labels_of_import(name, project, model, existing.is_some())?;
    let call = ImportVolume::with(name, options.replace, all_labels, body);
    let hint = "nothing has changed; use a complete tar archive, plain or with gzip";
    match engine.relay(call).await {
        Err(error) if error.fault == Fault::Invalid => return Err(error.with_hint(hint)),
        imported => imported?,
    }
    engine.announce(&[]).await?;
    location::remove_requests(&location).await?;
    inventories
        .settle_volume(name, &users(engine, name).await?)
        .await?;
    Ok(engine.name.to_string())
}

/// Handles [`ImportVolume`].
pub(crate) async fn receive_archive(
    inventories: Arc<Inventories>,
    mut import: ImportVolume,
) -> Result<()> {
    let (site, id) = (&*inventories.site, labels::new_id());
    let _lock = site.lock_locally(LocalLock::Transfer(&id)).await;
    let result = install(&inventories, &mut import, &id).await;
    let _ = discard_staged(&inventories, &[import.name].into(), site.local.node, &id).await;
    let unread = import.archive.into_data_stream();
    site.spawn(timeout(LINGER_TIME, unread.count()));
    result
}

/// Unpacks an archive into a staging volume of this node, and then gives its directory to the requested volume.
async fn install(inventories: &Inventories, import: &mut ImportVolume, id: &str) -> Result<()> {
    let (site, name) = (&*inventories.site, &import.name);
    check_import(site, name, import.replace).await?;
    keep_during_import(inventories, name, id).await?;
    let staging = Staging::new(site.local.node, id, name);
    let staging = staging.open(inventories).await?;
    staging.unpack(&mut import.archive, |_| {}).await?;
    staging.sync().await?;
    check_import(site, name, import.replace).await?;
    let volume = LocalVolume::create(site, name, &import.labels).await?;
    let replace = move |path: &Path| swap(&staging.path, path);
    volume.access("replace", replace).await?;
    volume.sync().await
}

/// Protects an existing volume from a prune during an import. Also protects the volume's stopped
/// containers, until their next start.
async fn keep_during_import(inventories: &Inventories, name: &str, id: &str) -> Result<()> {
    for user in users(&inventories.site.local, name).await? {
        let _ = inventories.site.local.keep(user.id()).await;
    }
    let owner = Owner::Arrival(inventories.site.local.node, id.to_owned());
    let kept = keepers::keep(inventories, &owner, None, [name]).await;
    kept.unless(Fault::NotFound).map(drop)
}

/// Replaces a directory in one step.
fn swap(staged: &Path, path: &Path) -> io::Result<()> {
    std::fs::rename(staged, path).or_else(|_| {
        let exchanged = renameat_with(CWD, staged, CWD, path, RenameFlags::EXCHANGE);
        exchanged.map_err(|error| io::Error::other(format!("{error}; remove the volume first")))
    })
}

async fn check_import(site: &Site, name: &str, may_replace: bool) -> Result<()> {
    let opened = LocalVolume::open(site, name).await;
    let Some(volume) = opened.unless(Fault::NotFound)? else {
        return Ok(());
    };
    let running = running_users(&site.local, name, false).await?.join(" ");
    if !running.is_empty() {
        let error = Error::conflict(format!("running containers use the volume {name}"));
        let hint = format!("stop them first: docker --context arpanet2 stop {running}");
        return Err(error.with_hint(hint));
    }
    match may_replace || volume.is_empty().await? {
        true => Ok(()),
        false => Err(Error::conflict(format!("the volume {name} has files"))
            .with_hint("--replace deletes them")),
    }
}
