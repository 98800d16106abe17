//! Completes the transfers with a receipt after a restart, and removes the receipts, keepers and staging volumes that no source needs any more.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use futures_util::future::join_all;

use super::{HasEnded, target, withdraw};
use crate::docker::Labels;
use crate::error::Result;
use crate::inventory::{Inventories, Owner};
use crate::keepers;
use crate::model::Transfer;
use crate::services::Services;
use crate::services::reconciler::{Duty, Wake};
use crate::transport::{LocalLock, Nodes, Site};
use crate::volumes::disk::{Staging, staging_name};

const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    /// The receipts of an earlier process, whose containers may not have started.
    unfinished: Vec<Transfer>,
}

fn receipts(inventories: &Inventories) -> Vec<Transfer> {
    let (own, local) = (inventories.own(), inventories.site.local.node);
    let received = own.transfers.iter().filter(|transfer| transfer.to == local);
    received.cloned().collect()
}

impl Duty for Arrivals {
    async fn prepare(&mut self, services: &Services) {
        self.unfinished = receipts(&services.inventories);
    }

    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let (site, inventories) = (&services.site, &services.inventories);
        for transfer in std::mem::take(&mut self.unfinished) {
            let _lock = site.lock_locally(LocalLock::Transfer(&transfer.id)).await;
            if target::finish(inventories, &transfer).await.is_err() {
                self.unfinished.push(transfer);
            }
        }
        let (nodes, mut is_waiting) = (site.nodes(), !self.unfinished.is_empty());
        let is_finished = |id: &str| self.unfinished.iter().all(|transfer| transfer.id != id);
        // A source that joins again can repeat its request, so its receipt stays.
        for receipt in receipts(inventories) {
            is_waiting |= nodes.has(receipt.from);
            if is_finished(&receipt.id) && has_ended(&nodes, receipt.from, &receipt.id).await {
                let _ = withdraw(inventories, &receipt).await;
            }
        }
        for owner in &inventories.claims.owners() {
            let Owner::Arrival(source, id) = owner else {
                continue;
            };
            is_waiting = true;
            if is_finished(id)
                && let Ok(_lock) = site.mutex(LocalLock::Transfer(id)).try_lock_owned()
                && (!nodes.has(*source) || has_ended(&nodes, *source, id).await)
            {
                let _ = keepers::release(inventories, owner).await;
            }
        }
        for volume in site.inventory().volumes.values() {
            if let Some(staging) = Staging::of(Labels(&volume.labels)) {
                is_waiting = true;
                let _ = sweep(site, staging).await;
            }
        }
        match is_waiting {
            true => Wake::After(SWEEP_INTERVAL),
            false => Wake::AtMajorChange(None),
        }
    }
}

/// Whether a source confirms that it no longer has the intent.
async fn has_ended(nodes: &Nodes, source: NodeAddr, id: &str) -> bool {
    match nodes.engine(source) {
        Some(engine) => engine.ask(HasEnded::with(id)).await == Ok(true),
        None => false,
    }
}

/// A verified copy stays if its volume was lost.
async fn sweep(site: &Site, Staging { source, id, volume }: Staging<'_>) -> Result<()> {
    let Ok(_lock) = site.mutex(LocalLock::Transfer(id)).try_lock_owned() else {
        return Ok(());
    };
    let name = staging_name(volume, id);
    let Some((copy, is_verified)) = target::find_marked(site, &name, id).await? else {
        return Ok(());
    };
    let nodes = site.nodes();
    let originals = || Vec::from_iter(nodes.engines().map(|engine| engine.volume(volume)));
    let is_obsolete = match nodes.has(source) {
        true => {
            has_ended(&nodes, source, id).await
                && (!is_verified || join_all(originals()).await.iter().any(Result::is_ok))
        }
        false => !is_verified,
    };
    match is_obsolete {
        true => copy.remove().await,
        false => Ok(()),
    }
}
