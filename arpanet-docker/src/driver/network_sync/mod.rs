//! Synchronizes networks between engines by their subnet, for programs that were written before [`EngineSync`](super::EngineSync).
//!
//! A network that is created on one engine is created on all. After its removal on one engine, each other engine retains it only while
//! it has containers in it.
#![expect(deprecated, reason = "implements the deprecated type")]

mod revision;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arpanet_core::blocking::{PersistedValue, run_blocking};
use arpanet_core::discovery::{Record, RecordKey};
use arpanet_core::task::spawn_boxed;
use arpanet_core::watch::Watch;
use arpanet_core::{AppNet, Discovery, Error, ErrorKind, NodeAddr, Result};
use arpanet_util::input::{self, MAX_STATE_BYTES};
use arpanet_util::state_format;
use bytes::Bytes;
use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use self::revision::{DockerNetworkRecord, NetworkRevision, RECORD_PREFIX};
use super::NetworkDriver;
use super::engine_networks::{EngineNetworks, ExistingNetwork, NetworkSpec};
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
/// How long a retained network outlives its last container, so that a client can replace the container.
const RETENTION_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Synchronizes the networks of this engine with those of the cluster. Dropping it ends the synchronization.
///
/// Use [`EngineSync`](super::EngineSync) in new programs. This type identifies a network by its subnet: it neither merges networks with
/// the same name, nor applies changed settings.
#[deprecated = "use `EngineSync`"]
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
    /// Removed networks that this engine keeps for its containers.
    retained: BTreeMap<AppNet, RetainedNetwork>,
    /// The names of removed networks that other engines keep.
    retained_elsewhere: BTreeMap<AppNet, String>,
    /// The network that the synchronization is removing from this engine.
    removing: Option<AppNet>,
    /// Records that this node has published.
    published: BTreeMap<AppNet, DockerNetworkRecord>,
}

#[derive(Debug)]
struct RetainedNetwork {
    name: String,
    unused_since: Option<Instant>,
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
        let text = run_blocking(move || Ok(input::read(&file, MAX_STATE_BYTES).ok())).await?;
        // An unreadable file is ignored, because other nodes or the engine have the same data.
        let (revisions, unknown_fields) = text
            .and_then(|text| state_format::decode(&text).ok())
            .unwrap_or_default();
        let store = move |revisions: &_| write_json(&path, revisions, &unknown_fields);
        let records = discovery.watch_records(RECORD_PREFIX).await?;
        // Makes the nodes with an `EngineSync` publish their networks in this format, too.
        let _ = discovery
            .publish(&format!("{RECORD_PREFIX}wanted"), Bytes::from_static(b"{}"))
            .await;
        let context = Arc::new(SyncContext {
            local_node,
            discovery,
            engine: EngineNetworks::new(engine.into()),
            revisions: PersistedValue::new(revisions, store),
            driver: Mutex::default(),
            engine_state: Mutex::default(),
            wake: Notify::new(),
        });
        let _task = AbortOnDropHandle::new(spawn_boxed(run(Arc::clone(&context), records)));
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

    /// Returns the subnets and names of all networks in the cluster, including removed ones that an engine retains.
    #[must_use]
    pub fn networks(&self) -> Vec<(AppNet, String)> {
        let (state, revisions) = (self.context.engine_state(), self.context.revisions.get());
        let mut networks = state.retained_elsewhere.clone();
        networks.extend(
            state
                .retained
                .iter()
                .map(|(net, network)| (*net, network.name.clone())),
        );
        networks.extend(
            revisions
                .iter()
                .filter_map(|(net, revision)| Some((*net, revision.spec.as_ref()?.name.clone()))),
        );
        networks.into_iter().collect()
    }

    /// Whether a user has removed a network. Engines with containers in it can still have it.
    #[must_use]
    pub fn is_removed(&self, net: AppNet) -> bool {
        let revisions = self.context.revisions.get();
        revisions
            .get(&net)
            .is_some_and(|revision| revision.spec.is_none())
    }

    /// Reports that a user has removed a network from this engine. Other engines remove it when they have no containers in it.
    /// A second call has no effect.
    ///
    /// # Errors
    /// If the change cannot be stored.
    pub async fn remove_network(&self, net: AppNet) -> Result<()> {
        {
            let mut state = self.context.engine_state();
            // The cluster knows this removal already, and another host may have created the network again by now.
            if state.removing == Some(net) || state.retained.remove(&net).is_some() {
                self.context.wake.notify_one();
                return Ok(());
            }
            state.pending.remove(&net);
        }
        let removed = self.context.revisions.change(|revisions| {
            if let Some(revision) = revisions.get_mut(&net)
                && revision.spec.is_some()
            {
                tracing::info!(%net, "a client of this engine has removed the network; other engines follow when they do not use it");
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
                Some(change) => change.apply_to(&mut records),
                None => return,
            },
            () = context.wake.notified() => interval = MIN_RETRY_INTERVAL,
            () = sleep(interval) => {}
        }
        // Each node publishes each network, so changes arrive in bursts.
        while let Some(Some(change)) = watch.next().now_or_never() {
            change.apply_to(&mut records);
        }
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
        let by_net: BTreeMap<_, _> = existing
            .iter()
            .map(|network| (network.net, network))
            .collect();
        let mut results = Vec::new();
        for (net, revision) in &*revisions {
            match (&revision.spec, by_net.get(net)) {
                (Some(spec), None) if existing.iter().any(|other| other.spec.name == spec.name) => {
                    let message = format!(
                        "cannot create the network {} for {net}: this engine has that name for another subnet",
                        spec.name
                    );
                    results.push(Err(Error::new(ErrorKind::Conflict, message)));
                }
                (Some(spec), None) => results.push(self.create_network(*net, spec).await),
                (_, Some(existing))
                    if revision.replaces(&existing.spec.name)
                        && !self.engine_state().pending.contains_key(net) =>
                {
                    results.push(self.remove_if_unused(existing).await);
                }
                _ => {}
            }
        }
        self.engine_state().retained.retain(|net, retained| {
            revisions
                .get(net)
                .is_some_and(|revision| revision.replaces(&retained.name))
                && by_net.contains_key(net)
        });
        self.publish_revisions().await?;
        results.into_iter().collect::<Result<()>>()?;
        Ok(is_complete)
    }

    /// Removes a network that a user has removed on another engine, unless containers of this engine need it.
    async fn remove_if_unused(&self, network: &ExistingNetwork) -> Result<()> {
        let (net, name) = (network.net, network.spec.name.clone());
        let is_in_use = self.engine.is_in_use(network).await?;
        {
            let mut state = self.engine_state();
            if is_in_use {
                state.retained.insert(
                    net,
                    RetainedNetwork {
                        name,
                        unused_since: None,
                    },
                );
                return Ok(());
            }
            if let Some(retained) = state.retained.get_mut(&net)
                && retained
                    .unused_since
                    .get_or_insert_with(Instant::now)
                    .elapsed()
                    < RETENTION_GRACE_PERIOD
            {
                return Ok(());
            }
            state.retained.remove(&net);
            state.removing = Some(net);
        }
        tracing::info!(%net, name, "removing the network, because it was removed or pruned on another host");
        let result = self.engine.remove(&network.id).await;
        self.engine_state().removing = None;
        result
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
        self.engine.create(net, &spec.name, &spec.settings).await
    }

    /// Adopts newer revisions of other nodes.
    async fn merge_remote_revisions(&self, records: &NetworkRecords) -> Result<()> {
        let received: Vec<(AppNet, NodeAddr, DockerNetworkRecord)> = records
            .iter()
            .filter(|((node, _), _)| *node != self.local_node)
            .filter_map(|((node, key), record)| {
                let record = serde_json::from_slice(&record.value).ok()?;
                Some((revision::parse_record_key(key)?, *node, record))
            })
            .collect();
        self.engine_state().retained_elsewhere = received
            .iter()
            .filter_map(|(net, _, record)| Some((*net, record.retained_as.clone()?)))
            .collect();
        let merged = self.revisions.change(|revisions| {
            let local = revisions
                .iter()
                .map(|(net, revision)| (*net, self.local_node, revision));
            let remote = received
                .iter()
                .map(|(net, node, record)| (*net, *node, &record.revision));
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
        let listed: BTreeSet<AppNet> = existing.iter().map(|network| network.net).collect();
        let missing = driver_networks
            .into_iter()
            .flatten()
            .filter(|net| !listed.contains(net));
        let missing: BTreeSet<AppNet> = missing.collect();
        let mut state = self.engine_state();
        state.pending.retain(|net, since| {
            let is_adopted = pending.contains(net) && listed.contains(net);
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
        let unpublished: Vec<(AppNet, DockerNetworkRecord)> = {
            let (state, revisions) = (self.engine_state(), self.revisions.get());
            revisions
                .iter()
                .map(|(net, revision)| {
                    let retained_as = state.retained.get(net).map(|network| network.name.clone());
                    let revision = revision.clone();
                    (
                        *net,
                        DockerNetworkRecord {
                            revision,
                            retained_as,
                        },
                    )
                })
                .filter(|(net, record)| state.published.get(net) != Some(record))
                .collect()
        };
        for (net, record) in unpublished {
            let value = serde_json::to_vec(&record).map_err(|source| {
                Error::new(ErrorKind::Internal, "a network cannot be serialized")
                    .with_source(source)
            })?;
            self.discovery
                .publish(&revision::record_key(net), Bytes::from(value))
                .await?;
            self.engine_state().published.insert(net, record);
        }
        Ok(())
    }
}
