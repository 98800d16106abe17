//! Synchronizes networks between engines: a network that is created or removed on one engine is created or removed on all.

mod engine_networks;
mod revision;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arpanet_core::blocking::{PersistedValue, run_blocking};
use arpanet_core::discovery::{Record, RecordKey};
use arpanet_core::watch::{Change, Watch};
use arpanet_core::{AppNet, Discovery, Error, ErrorKind, NodeAddr, Result};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

pub(super) use self::engine_networks::EngineNetworks;
pub use self::engine_networks::remove_networks;
use self::engine_networks::{ExistingNetwork, NetworkSpec};
use self::revision::{NetworkRevision, RECORD_PREFIX};
use super::NetworkDriver;
use super::state::write_json;

/// Retry interval while the engine has not finished a change.
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum retry interval after failures, and the interval of regular checks.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long an engine can take to create a network after its request to the driver.
const CREATION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a network can be missing on the engine before it counts as lost. When a user removes a network, the engine hides it
/// before it informs the driver.
const LOSS_TIMEOUT: Duration = Duration::from_secs(15);

/// Synchronizes the networks of this engine with those of the cluster. Dropping it ends the synchronization.
#[derive(Debug)]
pub struct NetworkSync {
    context: Arc<SyncContext>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct SyncContext {
    local_node: NodeAddr,
    discovery: Arc<dyn Discovery>,
    engine: EngineNetworks,
    /// The latest known revision of each network.
    revisions: PersistedValue<BTreeMap<AppNet, NetworkRevision>>,
    /// The driver of this engine, which knows the networks that the engine has created.
    driver: Mutex<Weak<NetworkDriver>>,
    engine_state: Mutex<EngineSyncState>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct EngineSyncState {
    /// Networks that this engine is about to create.
    pending: BTreeMap<AppNet, Instant>,
    /// Networks that this engine has created and not removed, but does not list.
    missing: BTreeMap<AppNet, Instant>,
    /// Revisions that this node has published.
    published: BTreeMap<AppNet, NetworkRevision>,
}

impl NetworkSync {
    /// Starts the synchronization with the engine at this socket. The latest revisions are stored in `file`, so that changes
    /// are also applied after an outage.
    ///
    /// # Errors
    /// Errors of [`Discovery::watch_records`].
    pub async fn start(
        local_node: NodeAddr,
        discovery: Arc<dyn Discovery>,
        engine: impl Into<PathBuf>,
        file: impl Into<PathBuf>,
    ) -> Result<Self> {
        let path: PathBuf = file.into();
        let file = path.clone();
        let text = run_blocking(move || Ok(std::fs::read(&file).ok())).await?;
        // An unreadable file is ignored, because other nodes or the engine have the same data.
        let revisions = text.and_then(|text| serde_json::from_slice(&text).ok());
        let store = move |revisions: &_| write_json(&path, revisions);
        let records = discovery.watch_records(RECORD_PREFIX).await?;
        let context = Arc::new(SyncContext {
            local_node,
            discovery,
            engine: EngineNetworks::new(engine.into()),
            revisions: PersistedValue::new(revisions.unwrap_or_default(), store),
            driver: Mutex::default(),
            engine_state: Mutex::default(),
            wake: Notify::new(),
        });
        let _task = AbortOnDropHandle::new(tokio::spawn(run(Arc::clone(&context), records)));
        Ok(Self { context, _task })
    }

    /// Sets the driver of this engine. Networks that the driver knows and the engine has lost are created again.
    pub fn set_driver(&self, driver: &Arc<NetworkDriver>) {
        *self.context.driver.lock() = Arc::downgrade(driver);
        self.context.wake.notify_one();
    }

    /// Reports that this engine is about to create a network.
    pub fn expect_network(&self, net: AppNet) {
        self.context
            .engine_state()
            .pending
            .insert(net, Instant::now());
        self.context.wake.notify_one();
    }

    /// Whether a network exists in the cluster, as far as this node knows.
    #[must_use]
    pub fn contains(&self, net: AppNet) -> bool {
        let revisions = self.context.revisions.get();
        let revision = revisions.get(&net);
        revision.is_some_and(|revision| revision.spec.is_some())
    }

    /// Returns the subnets and names of all networks in the cluster.
    #[must_use]
    pub fn networks(&self) -> Vec<(AppNet, String)> {
        let revisions = self.context.revisions.get();
        revisions
            .iter()
            .filter_map(|(net, revision)| Some((*net, revision.spec.as_ref()?.name.clone())))
            .collect()
    }

    /// Removes a network from all engines, because a user has removed it from this one. A second call has no effect.
    ///
    /// # Errors
    /// If the change cannot be stored.
    pub async fn remove_network(&self, net: AppNet) -> Result<()> {
        self.context.engine_state().pending.remove(&net);
        let removed = self.context.revisions.change(|revisions| {
            if let Some(revision) = revisions.get_mut(&net)
                && revision.spec.is_some()
            {
                revision.number += 1;
                revision.spec = None;
            }
        });
        removed.await?;
        self.context.wake.notify_one();
        Ok(())
    }
}

type NetworkRecords = BTreeMap<(NodeAddr, RecordKey), Record>;

async fn run(context: Arc<SyncContext>, mut watch: Watch<(NodeAddr, RecordKey), Record>) {
    let mut records = NetworkRecords::new();
    let mut interval = MIN_RETRY_INTERVAL;
    let mut last_error = String::new();
    loop {
        match context.reconcile(&records).await {
            Ok(true) => {
                last_error.clear();
                interval = MAX_RETRY_INTERVAL;
            }
            Ok(false) => interval = MIN_RETRY_INTERVAL,
            Err(error) => {
                if last_error != error.to_string() {
                    last_error = error.to_string();
                    tracing::warn!(%error, "cannot synchronize docker's networks with the cluster");
                }
                interval = (interval * 2).min(MAX_RETRY_INTERVAL);
            }
        }
        tokio::select! {
            change = watch.next() => match change {
                Some(change) => apply_change(&mut records, change),
                None => return,
            },
            () = context.wake.notified() => interval = MIN_RETRY_INTERVAL,
            () = sleep(interval) => {}
        }
    }
}

fn apply_change(records: &mut NetworkRecords, change: Change<(NodeAddr, RecordKey), Record>) {
    match change {
        Change::Snapshot(all) => *records = all,
        Change::Upsert(key, record) => {
            records.insert(key, record);
        }
        Change::Removed(key) => {
            records.remove(&key);
        }
        // The records remain valid while the catalog is stale.
        _ => {}
    }
}

impl SyncContext {
    fn engine_state(&self) -> MutexGuard<'_, EngineSyncState> {
        self.engine_state.lock()
    }

    /// Applies the latest revisions to the engine, and publishes them. Returns whether no change is pending.
    async fn reconcile(&self, records: &NetworkRecords) -> Result<bool> {
        self.merge_remote_revisions(records).await?;
        // Publishing the received revisions does not need the engine, so it comes first.
        self.publish_revisions().await?;
        let existing = self.engine.list().await?;
        let is_complete = self.adopt_engine_networks(&existing).await?;
        self.publish_revisions().await?;
        let revisions = self.revisions.get();
        let mut results = Vec::new();
        for (net, revision) in &*revisions {
            let on_engine = existing.iter().find(|existing| existing.net == *net);
            match (&revision.spec, on_engine) {
                (Some(spec), None) => results.push(self.create_network(*net, spec).await),
                (None, Some(existing)) if !self.engine_state().pending.contains_key(net) => {
                    tracing::info!(%net, name = existing.spec.name, "removing the network from this engine");
                    results.push(self.engine.remove(&existing.id).await);
                }
                _ => {}
            }
        }
        results.into_iter().collect::<Result<()>>()?;
        Ok(is_complete)
    }

    fn driver(&self) -> Option<Arc<NetworkDriver>> {
        self.driver.lock().upgrade()
    }

    /// Creates a network that the engine does not list, unless the engine may be removing it.
    async fn create_network(&self, net: AppNet, spec: &NetworkSpec) -> Result<()> {
        let missing = self.engine_state().missing.get(&net).copied();
        match missing {
            Some(since) if since.elapsed() < LOSS_TIMEOUT => return Ok(()),
            Some(_) => {
                tracing::warn!(%net, name = spec.name, "the engine has lost the network");
                if let Some(driver) = self.driver() {
                    driver.discard_network(net).await?;
                }
            }
            None => {}
        }
        tracing::info!(%net, name = spec.name, "creating the network on this engine");
        self.engine.create(net, spec).await
    }

    /// Adopts newer revisions of other nodes.
    async fn merge_remote_revisions(&self, records: &NetworkRecords) -> Result<()> {
        let received: Vec<(AppNet, NodeAddr, NetworkRevision)> = records
            .iter()
            .filter(|((node, _), _)| *node != self.local_node)
            .filter_map(|((node, key), record)| {
                let revision = serde_json::from_slice(&record.value).ok()?;
                Some((revision::parse_record_key(key)?, *node, revision))
            })
            .collect();
        let merged = self.revisions.change(|revisions| {
            let local = revisions
                .iter()
                .map(|(net, revision)| (*net, self.local_node, revision));
            let remote = received
                .iter()
                .map(|(net, node, revision)| (*net, *node, revision));
            *revisions = revision::latest_revisions(local.chain(remote));
        });
        merged.await
    }

    /// Creates revisions for networks that only this engine has. Returns whether the engine has created all pending networks.
    async fn adopt_engine_networks(&self, existing: &[ExistingNetwork]) -> Result<bool> {
        let pending: BTreeSet<AppNet> = self.engine_state().pending.keys().copied().collect();
        let adopted = self.revisions.change(|revisions| {
            for network in existing {
                let number = match revisions.get(&network.net) {
                    None => 1,
                    // The network was removed and created again.
                    Some(revision) if revision.spec.is_none() && pending.contains(&network.net) => {
                        revision.number + 1
                    }
                    Some(_) => continue,
                };
                let spec = Some(network.spec.clone());
                revisions.insert(network.net, NetworkRevision { number, spec });
            }
        });
        adopted.await?;
        let driver_networks = self.driver().map(|driver| driver.networks());
        let is_listed = |net: &AppNet| existing.iter().any(|network| network.net == *net);
        let missing = driver_networks
            .into_iter()
            .flatten()
            .filter(|net| !is_listed(net));
        let missing: BTreeSet<AppNet> = missing.collect();
        let mut state = self.engine_state();
        state.pending.retain(|net, since| {
            let is_adopted = pending.contains(net) && is_listed(net);
            !is_adopted && since.elapsed() < CREATION_TIMEOUT
        });
        state.missing.retain(|net, _| missing.contains(net));
        for net in missing {
            state.missing.entry(net).or_insert_with(Instant::now);
        }
        Ok(state.pending.is_empty())
    }

    /// Publishes the latest revisions, unless this has happened already.
    async fn publish_revisions(&self) -> Result<()> {
        let unpublished: Vec<(AppNet, NetworkRevision)> = {
            let (state, revisions) = (self.engine_state(), self.revisions.get());
            revisions
                .iter()
                .filter(|(net, revision)| state.published.get(*net) != Some(*revision))
                .map(|(net, revision)| (*net, revision.clone()))
                .collect()
        };
        for (net, revision) in unpublished {
            let value = serde_json::to_vec(&revision).map_err(|source| {
                Error::new(ErrorKind::Internal, "a network cannot be serialized")
                    .with_source(source)
            })?;
            self.discovery
                .publish(&revision::record_key(net), Bytes::from(value))
                .await?;
            self.engine_state().published.insert(net, revision);
        }
        Ok(())
    }
}
