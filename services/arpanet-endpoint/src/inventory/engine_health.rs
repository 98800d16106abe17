//! Judges this node's engine, and publishes the verdict. Other nodes then need no timeout to find out.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::EngineFault;
use tokio::time::sleep;

use super::Inventories;
use crate::transport::Engine;

const PING_INTERVAL: Duration = Duration::from_secs(4);
/// An engine answers a ping without any lock, also under load.
const PING_TIMEOUT: Duration = Duration::from_secs(8);
/// The engine asks containerd for its version. That is rare, because it also runs programs for theirs.
const VERSION_INTERVAL: Duration = Duration::from_secs(15);
const VERSION_TIMEOUT: Duration = Duration::from_secs(12);
const DISK_INTERVAL: Duration = Duration::from_secs(10);
/// The pause between the probes of an engine that has failed the last one.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The results of the last probes.
#[derive(Debug, Default)]
pub(super) struct EngineHealth {
    is_frozen: bool,
    is_runtime_hung: bool,
    is_disk_full: bool,
    /// The engine's `DockerRootDir`. Empty until it has responded once.
    pub(super) data_directory: String,
}

impl EngineHealth {
    pub(super) fn fault(&self) -> Option<EngineFault> {
        let faults = [
            (self.is_frozen, EngineFault::Frozen),
            (self.is_runtime_hung, EngineFault::RuntimeHung),
            (self.is_disk_full, EngineFault::DiskFull),
        ];
        let mut faults = faults.into_iter();
        faults.find_map(|(applies, fault)| applies.then_some(fault))
    }
}

pub(super) async fn run(inventories: Arc<Inventories>) {
    let site = &inventories.site;
    let pause = |has_failed: bool, interval: Duration| match has_failed {
        true => sleep(RECHECK_INTERVAL),
        false => sleep(interval),
    };
    let probe_engine = async {
        loop {
            let is_frozen = site.local.hangs_at("/_ping", PING_TIMEOUT).await;
            record(&inventories, |health| health.is_frozen = is_frozen).await;
            pause(is_frozen, PING_INTERVAL).await;
        }
    };
    let probe_runtime = async {
        let mut is_hung = false;
        loop {
            pause(is_hung, VERSION_INTERVAL).await;
            let has_containerd = (site.inventory().info.as_ref()).is_some_and(|it| !it.is_podman);
            is_hung = has_containerd && site.local.hangs_at("/version", VERSION_TIMEOUT).await;
            record(&inventories, |health| health.is_runtime_hung = is_hung).await;
        }
    };
    let probe_disk = async {
        loop {
            sleep(DISK_INTERVAL).await;
            inventories.probe_disk().await;
        }
    };
    tokio::join!(probe_engine, probe_runtime, probe_disk);
}

impl Inventories {
    /// Returns whether the engine's disk or that of the state directory is full now. All nodes then have that result.
    pub(crate) async fn probe_disk(&self) -> bool {
        let (host, data) = (&self.site.host, self.health.lock().data_directory.clone());
        let state = self.site.config.state_dir.to_string_lossy();
        let is_full = !data.is_empty() && (host.is_full(&data).await || host.is_full(&state).await);
        record(self, |health| health.is_disk_full = is_full).await;
        is_full
    }

    /// Returns the free space of the engine's disk in bytes, if that is known.
    pub(crate) async fn free_bytes(&self) -> Option<u64> {
        let directory = self.health.lock().data_directory.clone();
        self.site.host.free_bytes(&directory).await
    }

    /// Returns the engine that gets a new object of the whole cluster: that of this node, or another one if its disk is full.
    pub(crate) async fn engine_with_room(&self) -> Engine {
        let (is_full, nodes) = (self.probe_disk().await, self.site.nodes());
        let mut fits =
            nodes.with(|info| info.fault().is_none() && !info.is_podman && !info.is_hidden);
        fits.remove(&self.site.local.node);
        let mut others = fits.into_iter().filter_map(|node| nodes.engine(node));
        let other = others.next().filter(|_| is_full);
        other.unwrap_or(&self.site.local).clone()
    }
}

async fn record(inventories: &Inventories, change: impl FnOnce(&mut EngineHealth)) {
    let (earlier, fault) = {
        let health = &mut *inventories.health.lock();
        let earlier = health.fault();
        change(health);
        (earlier, health.fault())
    };
    if earlier != fault {
        match fault {
            Some(fault) => tracing::warn!("this node {fault}"),
            None => tracing::info!("the Docker engine works again"),
        }
        // This ends the requests that hang, one of which can hold the lock of the inventory.
        inventories.site.local.set_fault(fault);
        let _ = inventories.amend(|_| {}).await;
    }
}
