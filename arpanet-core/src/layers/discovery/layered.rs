//! A discovery backend that combines two others: one for members, one for service instances.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arpanet_macros::async_impl;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::merged_instances::MergedInstances;
use super::{
    Discovery, DiscoveryCapabilities, Health, Instance, Member, MemberState, NODE_KEY, Record,
    RecordKey, Selector, ServiceSummary, WriteResult, summarize,
};
use crate::admission::{ClusterKeys, Membership, PasswordVerifier};
use crate::roster::{RecoveryConfirmation, Roster, RosterEntry};
use crate::task::spawn_boxed;
use crate::watch::{Change, Watch, WatchHub};
use crate::{Error, ErrorKind, InstanceId, NodeAddr, Result, ServiceName};

/// Retry interval for starting the catalog after the node resumed, and for pending changes.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a resuming node continues without its catalog.
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);

/// Time that a caller waits until the catalog shows a change. The change is then applied in the background.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// Time limit for leaving the catalog when the node is removed.
const CATALOG_LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum time for notifying other members, even if leaving the catalog took longer.
const MIN_LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Stores service instances in one backend (the catalog) and everything else in another. The members must be known
/// before the overlay starts, while a service such as Consul needs the overlay.
///
/// - Members, the roster, admission and records use the backend `members`. Instances use the backend `catalog`.
/// - The catalog starts in [`start_after_overlay`](Discovery::start_after_overlay). Instances that are registered
///   earlier are sent to it then.
/// - While the catalog is unreachable, registrations and their removals succeed at once, and are applied when it returns.
///   Until then, only this node has them.
/// - Lookups and watches use the last known instances. While the catalog is unreachable, they continue and report
///   [`Stale`](Change::Stale).
/// - An instance is suspended if either backend reports that its node is unreachable. The faster backend therefore
///   determines how soon a dead node leaves DNS.
/// - A catalog can keep the instances of a host across its reboot. They stay suspended until its node has removed them.
#[derive(Debug)]
pub struct LayeredDiscovery {
    shared: Arc<LayeredState>,
    resume_timeout: Duration,
}

#[derive(derive_more::Debug)]
struct LayeredState {
    members: Arc<dyn Discovery>,
    catalog: Arc<dyn Discovery>,
    #[debug(skip)]
    started: Mutex<Option<StartedState>>,
}

/// State between a start and a stop.
struct StartedState {
    membership: Membership,
    hub: WatchHub<InstanceId, Instance>,
    /// The last known state of both backends.
    merged: MergedInstances,
    /// Changes that the catalog has not confirmed yet. `None` is a removal.
    pending: BTreeMap<InstanceId, Option<Instance>>,
    pending_added: Arc<Notify>,
    catalog_state: CatalogState,
    /// Whether the cluster logic has published this node's record. Otherwise, the other nodes have none either.
    has_node_record: bool,
}

enum CatalogState {
    Stopped,
    /// Retries until the catalog is started.
    Starting(AbortHandle),
    /// Forwards changes of the catalog, and applies pending ones.
    Running(AbortHandle),
}

impl StartedState {
    /// Shows changes of the catalog to readers. Pending changes of this node take precedence.
    fn publish(&self, changed: BTreeSet<InstanceId>) {
        for id in changed {
            if !self.pending.contains_key(&id) {
                let instance = self.merged.instance(&id);
                self.show(id, instance);
            }
        }
    }

    fn show(&self, id: InstanceId, instance: Option<Instance>) {
        match instance {
            Some(instance) => self.hub.upsert(id, instance),
            None => self.hub.remove(&id),
        }
    }

    /// Stops the task that starts or watches the catalog.
    fn stop_catalog_task(&mut self) {
        match std::mem::replace(&mut self.catalog_state, CatalogState::Stopped) {
            CatalogState::Stopped => {}
            CatalogState::Starting(task) | CatalogState::Running(task) => task.abort(),
        }
    }
}

impl Drop for StartedState {
    fn drop(&mut self) {
        self.stop_catalog_task();
        self.hub.close();
    }
}

/// Watches of both backends, with their current state.
struct CatalogWatches {
    instances: Watch<InstanceId, Instance>,
    members: Watch<NodeAddr, Member>,
    node_records: Option<Watch<(NodeAddr, RecordKey), Record>>,
    merged: MergedInstances,
}

impl LayeredDiscovery {
    /// Creates a backend from two others. Neither is started.
    #[must_use]
    pub fn new(members: Arc<dyn Discovery>, catalog: Arc<dyn Discovery>) -> Self {
        Self {
            shared: Arc::new(LayeredState {
                members,
                catalog,
                started: Mutex::default(),
            }),
            resume_timeout: RESUME_TIMEOUT,
        }
    }

    /// Sets the time that a resuming node waits for its catalog. The default is 5 s.
    #[must_use]
    pub const fn resume_timeout(mut self, timeout: Duration) -> Self {
        self.resume_timeout = timeout;
        self
    }
}

impl LayeredState {
    fn with_started<R>(
        &self,
        operation: &'static str,
        action: impl FnOnce(&mut StartedState) -> Result<R>,
    ) -> Result<R> {
        let result = match self.started.lock().as_mut() {
            Some(state) => action(state),
            None => Err(Error::new(
                ErrorKind::Unavailable,
                "discovery is not running on this node",
            )),
        };
        result.map_err(|error| error.operation(operation).backend(self.catalog.name()))
    }

    fn hub(&self, operation: &'static str) -> Result<WatchHub<InstanceId, Instance>> {
        self.with_started(operation, |state| Ok(state.hub.clone()))
    }

    /// Sets the current cluster key. Returns whether it has changed.
    async fn update_key(&self, membership: &mut Membership) -> Result<bool> {
        let current = match self.members.watch_keys().await {
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(false),
            keys => keys?.borrow().key.clone(),
        };
        Ok(std::mem::replace(&mut membership.key, current) != membership.key)
    }

    /// Starts the catalog and watches both backends.
    async fn start_catalog(
        &self,
        membership: &Membership,
        resuming: bool,
    ) -> Result<CatalogWatches> {
        let mut membership = membership.clone();
        self.update_key(&mut membership).await?;
        while let Err(error) = self.catalog.start(&membership).await {
            // If the key was rotated during the start, the other nodes no longer accept the old one.
            if !error.is_retryable() || !self.update_key(&mut membership).await? {
                return Err(error);
            }
        }
        self.catalog.start_after_overlay(resuming).await?;
        let has_node_record = self.with_started("watch", |state| Ok(state.has_node_record))?;
        let mut watches = CatalogWatches {
            instances: self.catalog.watch(Selector::All).await?,
            members: self.members.watch_members().await?,
            node_records: match has_node_record {
                true => Some(self.members.watch_records(NODE_KEY).await?),
                false => None,
            },
            merged: MergedInstances::default(),
        };
        let closed = || Error::new(ErrorKind::Unavailable, "the catalog was closed");
        let first = watches.members.next().await.ok_or_else(closed)?;
        watches.merged.apply_member_change(first);
        if let Some(records) = &mut watches.node_records {
            let first = records.next().await.ok_or_else(closed)?;
            watches.merged.apply_record_change(first);
        }
        let first = watches.instances.next().await.ok_or_else(closed)?;
        watches.merged.apply_instance_change(first);
        Ok(watches)
    }

    /// Applies the pending changes, and marks the catalog as running.
    async fn finish_start(self: &Arc<Self>, mut watches: CatalogWatches) -> Result<()> {
        // The snapshot of the watch predates the pending changes, and must not overwrite them.
        let applied = self.with_started("register", |state| {
            Ok(state.pending.keys().cloned().collect())
        })?;
        self.apply_pending().await?;
        if let Some(state) = self.started.lock().as_mut() {
            state.merged = std::mem::take(&mut watches.merged);
            state.publish(&state.merged.ids() - &applied);
            state.hub.set_stale(false);
            let tasks = futures_util::future::join(
                forward_changes(Arc::downgrade(self), watches),
                retry_pending(Arc::downgrade(self), Arc::clone(&state.pending_added)),
            );
            state.catalog_state = CatalogState::Running(spawn_boxed(tasks).abort_handle());
        }
        Ok(())
    }

    async fn apply(&self, id: &InstanceId, instance: Option<&Instance>) -> Result<WriteResult> {
        match instance {
            Some(instance) => self.catalog.register(instance.clone()).await,
            None => self
                .catalog
                .deregister(id)
                .await
                .map(|()| WriteResult::default()),
        }
    }

    /// Applies the pending changes. Stops at the first one that has to be retried.
    async fn apply_pending(&self) -> Result<()> {
        let pending = self.with_started("register", |state| Ok(state.pending.clone()))?;
        for (id, instance) in pending {
            let is_rejected = match self.apply(&id, instance.as_ref()).await {
                Err(error) if error.is_retryable() => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, %id, "the catalog rejected a change");
                    true
                }
                Ok(_) => false,
            };
            // A change that was replaced in the meantime remains pending.
            if let Some(state) = self.started.lock().as_mut()
                && state.pending.get(&id) == Some(&instance)
            {
                state.pending.remove(&id);
                if is_rejected {
                    state.publish([id].into());
                }
            }
        }
        Ok(())
    }

    /// Registers or removes an instance. The change becomes pending if the catalog does not show it in time.
    async fn write(
        &self,
        operation: &'static str,
        id: &InstanceId,
        instance: Option<Instance>,
    ) -> Result<WriteResult> {
        let (hub, is_ready) = self.with_started(operation, |state| {
            let is_running = matches!(state.catalog_state, CatalogState::Running(_));
            Ok((state.hub.clone(), is_running && state.pending.is_empty()))
        })?;
        let write = async {
            let result = self.apply(id, instance.as_ref()).await?;
            wait_until_visible(&hub, id, instance.as_ref()).await;
            Ok(result)
        };
        if is_ready {
            tokio::select! {
                biased;
                () = wait_until_stale(&hub) => {}
                result = write => if !result.as_ref().is_err_and(Error::is_retryable) {
                    return result;
                },
                () = tokio::time::sleep(WRITE_TIMEOUT) => {}
            }
        }
        self.with_started(operation, |state| {
            state.pending.insert(id.clone(), instance.clone());
            state.show(id.clone(), instance.clone());
            state.pending_added.notify_one();
            Ok(())
        })?;
        self.unacknowledged_by_all().await
    }

    /// Removes this node from the catalog. Later registrations wait for the next start.
    async fn leave_catalog(&self, local_node: NodeAddr, is_up: bool) -> Result<()> {
        // A catalog that failed to start can still be a member.
        let removed = match self.catalog.remove_member(local_node).await {
            Err(_) if !is_up => Ok(()),
            result => result,
        };
        if let Some(state) = self.started.lock().as_mut() {
            state.stop_catalog_task();
        }
        let leave_result = self.catalog.leave(CATALOG_LEAVE_TIMEOUT).await;
        removed.and(leave_result)
    }

    /// Returns a result that lists all alive members as unacknowledged.
    async fn unacknowledged_by_all(&self) -> Result<WriteResult> {
        let members = self.members.members().await?;
        let alive = members
            .into_iter()
            .filter(|member| member.state != MemberState::Down)
            .map(|member| member.node);
        Ok(WriteResult::unacknowledged_by(alive.collect()))
    }
}

async fn wait_until_stale(hub: &WatchHub<InstanceId, Instance>) {
    let mut watch = hub.watch_where(|_, _| false);
    while !matches!(watch.next().await, None | Some(Change::Stale)) {}
}

async fn wait_until_visible(
    hub: &WatchHub<InstanceId, Instance>,
    id: &InstanceId,
    expected: Option<&Instance>,
) {
    // The health can differ, because the catalog can be slower than the members.
    let without_health = |instance: Instance| instance.health(Health::Passing);
    let expected = expected.cloned().map(without_health);
    let watched_id = id.clone();
    let mut watch = hub.watch_where(move |id, _| *id == watched_id);
    while watch.next().await.is_some() && hub.get(id).map(without_health) != expected {}
}

/// Applies pending changes whenever there are any.
async fn retry_pending(shared: Weak<LayeredState>, pending_added: Arc<Notify>) {
    loop {
        let result = match shared.upgrade() {
            Some(shared) => shared.apply_pending().await,
            None => return,
        };
        match result {
            Ok(()) => pending_added.notified().await,
            Err(error) => {
                tracing::warn!(%error, "registrations are waiting for the catalog");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// A change of one of the [`CatalogWatches`].
enum WatchedChange {
    Instance(Change<InstanceId, Instance>),
    Member(Change<NodeAddr, Member>),
    NodeRecord(Change<(NodeAddr, RecordKey), Record>),
}

/// Forwards the changes of both backends until one of them closes.
async fn forward_changes(shared: Weak<LayeredState>, mut watches: CatalogWatches) {
    loop {
        let next_record = async { watches.node_records.as_mut()?.next().await };
        let change = tokio::select! {
            biased;
            change = watches.instances.next() => change.map(WatchedChange::Instance),
            Some(change) = next_record => Some(WatchedChange::NodeRecord(change)),
            change = watches.members.next() => change.map(WatchedChange::Member),
        };
        let Some(shared) = shared.upgrade() else {
            return;
        };
        let mut started = shared.started.lock();
        let Some(state) = started.as_mut() else {
            return;
        };
        let (changed, stale) = match change {
            Some(WatchedChange::Instance(change)) => state.merged.apply_instance_change(change),
            Some(WatchedChange::Member(change)) => (state.merged.apply_member_change(change), None),
            Some(WatchedChange::NodeRecord(change)) => {
                (state.merged.apply_record_change(change), None)
            }
            None => return state.hub.set_stale(true),
        };
        state.publish(changed);
        if let Some(stale) = stale {
            state.hub.set_stale(stale);
        }
    }
}

/// Retries until the catalog of a resumed node is started.
async fn retry_start(
    shared: Weak<LayeredState>,
    membership: Membership,
    done: oneshot::Sender<()>,
) {
    loop {
        let Some(shared) = shared.upgrade() else {
            return;
        };
        let started = async {
            let watches = shared.start_catalog(&membership, true).await?;
            shared.finish_start(watches).await
        };
        match started.await {
            Ok(()) => {
                // The receiver is gone if the caller has timed out.
                let _ = done.send(());
                return;
            }
            Err(error) => {
                tracing::warn!(%error, "failed to start the catalog, retrying")
            }
        }
        drop(shared);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

#[async_impl]
impl Discovery for LayeredDiscovery {
    fn name(&self) -> &'static str {
        self.shared.catalog.name()
    }

    fn capabilities(&self) -> DiscoveryCapabilities {
        self.shared.members.capabilities()
    }

    async fn start(&self, membership: &Membership) -> Result<()> {
        self.shared.members.start(membership).await?;
        let mut state = self.shared.started.lock();
        if state.is_none() {
            let hub = WatchHub::new();
            hub.set_stale(true);
            *state = Some(StartedState {
                membership: membership.clone(),
                hub,
                merged: MergedInstances::default(),
                pending: BTreeMap::new(),
                pending_added: Arc::default(),
                catalog_state: CatalogState::Stopped,
                has_node_record: false,
            });
        }
        Ok(())
    }

    async fn start_after_overlay(&self, resuming: bool) -> Result<()> {
        let shared = &self.shared;
        let membership = shared.with_started("start after the overlay", |state| {
            Ok(match state.catalog_state {
                CatalogState::Stopped => Some(state.membership.clone()),
                CatalogState::Starting(_) | CatalogState::Running(_) => None,
            })
        })?;
        let Some(membership) = membership else {
            return Ok(());
        };
        if !resuming {
            let watches = shared.start_catalog(&membership, false).await?;
            return shared.finish_start(watches).await;
        }
        let (done, started) = oneshot::channel();
        shared.with_started("start after the overlay", |state| {
            let task = retry_start(Arc::downgrade(shared), membership, done);
            state.catalog_state = CatalogState::Starting(spawn_boxed(task).abort_handle());
            Ok(())
        })?;
        // After the timeout, the task continues in the background.
        let _ = tokio::time::timeout(self.resume_timeout, started).await;
        Ok(())
    }

    async fn register(&self, instance: Instance) -> Result<WriteResult> {
        self.shared.with_started("register", |state| {
            if instance.node != state.membership.local_node.node {
                let message = format!("{} is an instance of another node", instance.id);
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
            Ok(())
        })?;
        self.shared
            .write("register", &instance.id.clone(), Some(instance))
            .await
    }

    async fn deregister(&self, id: &InstanceId) -> Result<()> {
        self.shared.write("deregister", id, None).await.map(drop)
    }

    async fn lookup(&self, service: &ServiceName) -> Result<Vec<Instance>> {
        let hub = self.shared.hub("lookup")?;
        Ok(hub.with(|instances| {
            let instances = instances.values();
            instances
                .filter(|it| it.service == *service && it.health == Health::Passing)
                .cloned()
                .collect()
        }))
    }

    async fn services(&self) -> Result<Vec<ServiceSummary>> {
        let hub = self.shared.hub("list services")?;
        Ok(hub.with(|instances| summarize(instances.values())))
    }

    async fn members(&self) -> Result<Vec<Member>> {
        self.shared.members.members().await
    }

    async fn watch(&self, selector: Selector) -> Result<Watch<InstanceId, Instance>> {
        let hub = self.shared.hub("watch")?;
        Ok(hub.watch_where(move |_, instance| selector.matches(instance)))
    }

    async fn watch_members(&self) -> Result<Watch<NodeAddr, Member>> {
        self.shared.members.watch_members().await
    }

    async fn publish(&self, key: &str, value: Bytes) -> Result<WriteResult> {
        let result = self.shared.members.publish(key, value).await?;
        if let Some(state) = self.shared.started.lock().as_mut() {
            state.has_node_record |= key == NODE_KEY;
        }
        Ok(result)
    }

    async fn retract(&self, key: &str) -> Result<()> {
        self.shared.members.retract(key).await
    }

    async fn watch_records(&self, prefix: &str) -> Result<Watch<(NodeAddr, RecordKey), Record>> {
        self.shared.members.watch_records(prefix).await
    }

    async fn admit(&self, entry: RosterEntry) -> Result<()> {
        self.shared.members.admit(entry).await
    }

    async fn roster(&self) -> Result<Roster> {
        self.shared.members.roster().await
    }

    async fn remove_member(&self, node: NodeAddr) -> Result<()> {
        let shared = &self.shared;
        let (is_local, is_up) = shared.with_started("remove a member", |state| {
            let is_up = matches!(state.catalog_state, CatalogState::Running(_));
            Ok((node == state.membership.local_node.node, is_up))
        })?;
        if is_local {
            // Leaves the catalog first: other members disconnect the overlay once this node is removed.
            let catalog = shared.leave_catalog(node, is_up).await;
            return shared.members.remove_member(node).await.and(catalog);
        }
        shared.members.remove_member(node).await?;
        if !is_up {
            return Ok(());
        }
        // A catalog without a leader must not prevent the removal, which can restore its majority.
        let removal = tokio::time::timeout(WRITE_TIMEOUT, shared.catalog.remove_member(node));
        match removal.await.unwrap_or(Ok(())) {
            // The catalog may not know the node, or not know yet that it is dead.
            Err(error)
                if error.is_retryable()
                    || matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Conflict) =>
            {
                tracing::debug!(%error, %node, "the catalog did not remove the member");
                Ok(())
            }
            result => result,
        }
    }

    async fn expect_recovery(&self, confirmation: Option<RecoveryConfirmation>) -> Result<()> {
        self.shared.members.expect_recovery(confirmation).await
    }

    async fn recover(&self) -> Result<()> {
        self.shared.members.recover().await
    }

    async fn reported_entries(&self) -> Result<Vec<(NodeAddr, RosterEntry)>> {
        self.shared.members.reported_entries().await
    }

    async fn rotate_key(&self, verifier: Option<PasswordVerifier>) -> Result<WriteResult> {
        self.shared.members.rotate_key(verifier).await
    }

    async fn watch_keys(&self) -> Result<tokio::sync::watch::Receiver<ClusterKeys>> {
        self.shared.members.watch_keys().await
    }

    async fn leave(&self, limit: Duration) -> Result<()> {
        let started = Instant::now();
        *self.shared.started.lock() = None;
        let catalog = self.shared.catalog.leave(limit).await;
        let remaining = limit
            .saturating_sub(started.elapsed())
            .max(MIN_LEAVE_TIMEOUT);
        let members = self.shared.members.leave(remaining).await;
        catalog.and(members)
    }

    async fn stop(&self) -> Result<()> {
        *self.shared.started.lock() = None;
        let catalog = self.shared.catalog.stop().await;
        let members = self.shared.members.stop().await;
        catalog.and(members)
    }
}
