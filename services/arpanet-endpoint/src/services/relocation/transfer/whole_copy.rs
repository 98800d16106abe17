//! The copy to or from a node of 0.1.6, which knows no passes. The target fetches an archive of each volume after the stop.
//!
//! It needs no memory for each file, so it also serves volumes with too many files for passes.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::NodeAddr;
use tokio::time::Instant;

use super::staging::PROGRESS_INTERVAL;
use super::{mismatch, target};
use crate::error::Result;
use crate::inventory::Inventories;
use crate::model::Transfer;
use crate::transport::{Engine, LocalLock, Reporter, Site, Streamed, peer_requests};
use crate::volumes::archive::ExportVolume;
use crate::volumes::disk::{self, LocalVolume, Staging};
use crate::volumes::{Usage, content};

peer_requests! {
    /// Makes the target copy a volume of a `node` into a staging volume. It reports the digest, and ends when the sender disconnects.
    POST "relocation/fetch" since BASE: Fetch(id: String, node: NodeAddr, volume: String) -> Streamed;
}

/// Has the volumes of stopped containers copied. Returns the state of each one that its verified copy has.
pub(super) async fn send(
    site: &Site,
    target: &Engine,
    transfer: &Transfer,
    client: &Reporter,
) -> Result<BTreeMap<String, Usage>> {
    let (mut usages, mut done) = (BTreeMap::new(), 0);
    for name in &transfer.volumes {
        let volume = LocalVolume::open(site, name).await?;
        let usage = volume.measure().await?;
        let progress = |bytes| client.progress(done + bytes);
        let fetch =
            target.follow::<String>(Fetch::with(&transfer.id, transfer.from, name), progress);
        let (copy, original) = tokio::try_join!(fetch, volume.access("read", content::digest))?;
        if copy != original {
            return Err(mismatch(name, &target.name));
        }
        done += usage.bytes;
        usages.insert(name.clone(), usage);
    }
    Ok(usages)
}

/// Handles [`Fetch`].
pub(crate) fn fetch(inventories: &Arc<Inventories>, request: Fetch) -> Streamed {
    let ((client, reply), shared) = (Reporter::new(), Arc::clone(inventories));
    inventories.site.spawn(async move {
        let (mut bytes, mut reported) = (0, Instant::now());
        let progress = |count: usize| {
            bytes += count as u64;
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                client.progress(bytes);
            }
        };
        let Fetch { id, node, volume } = &request;
        let _lock = shared.site.lock_locally(LocalLock::Transfer(id)).await;
        let result = tokio::select! {
            result = stage(&shared, &request, progress) => result,
            () = client.closed() => return,
        };
        if result.is_err() {
            let _ = disk::discard_staged(&shared, &[volume.clone()].into(), *node, id).await;
        }
        client.end(result).await;
    });
    reply
}

async fn stage(
    inventories: &Inventories,
    Fetch { id, node, volume }: &Fetch,
    progress: impl FnMut(usize),
) -> Result<String> {
    let staging = Staging::new(*node, id, volume).open(inventories).await?;
    let nodes = inventories.site.nodes();
    let archive = nodes
        .live_engine(*node)?
        .ask(ExportVolume::with(volume))
        .await?;
    staging
        .unpack(&mut archive.response.into_body(), progress)
        .await?;
    let (digest, ()) = tokio::try_join!(staging.access("read", content::digest), staging.sync())?;
    target::mark_verified(&staging, id).await.map(|()| digest)
}
