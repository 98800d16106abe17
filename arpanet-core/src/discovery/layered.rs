//! A discovery backend that combines two others: one for members, one for service instances.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::merged_instances::MergedInstances;
use super::{
    Discovery, DiscoveryCapabilities, Health, Instance, Member, MemberState, Record, RecordKey,
    Selector, ServiceSummary, WriteResult, summarize,
};
use crate::admission::{ClusterKeys, Membership, PasswordVerifier};
use crate::roster::{Roster, RosterEntry};
use crate::watch::{Change, Watch, WatchHub};
use crate::{Error, ErrorKind, InstanceId, NodeAddr, Result, ServiceName};

/// Retry interval for starting the catalog after the node resumed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a resuming node continues without its catalog.
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);

/// Limit for a change to appear in the catalog's watch.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(2);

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
/// - Lookups and watches use the last known instances. While the catalog is unreachable, they continue and report
///   [`Stale`](Change::Stale).
/// - An instance is suspended if either backend reports that its node is unreachable. The faster backend therefore
///   determines how soon a dead node leaves DNS.
#[derive(Debug)]
pub struct LayeredDiscovery {
    shared: Arc<LayeredState>,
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
    /// Registered instances that the catalog has not received yet.
    pending: BTreeMap<InstanceId, Instance>,
    catalog_state: CatalogState,
}

enum CatalogState {
    Stopped,
    /// Retries until the catalog is started.
    Starting(AbortHandle),
    /// Forwards changes of the catalog.
    Running(AbortHandle),
}

impl StartedState {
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
    merged: MergedInstances,
}

impl CatalogWatches {
    fn publish(&self, hub: &WatchHub<InstanceId, Instance>, changed: BTreeSet<InstanceId>) {
        for id in changed {
            match self.merged.instance(&id) {
                Some(instance) => hub.upsert(id, instance),
                None => hub.remove(&id),
            }
        }
    }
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
        }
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
        let mut watches = CatalogWatches {
            instances: self.catalog.watch(Selector::All).await?,
            members: self.members.watch_members().await?,
            merged: MergedInstances::default(),
        };
        let closed = || Error::new(ErrorKind::Unavailable, "the catalog was closed");
        let first = watches.members.next().await.ok_or_else(closed)?;
        watches.merged.apply_member_change(first);
        let first = watches.instances.next().await.ok_or_else(closed)?;
        watches.merged.apply_instance_change(first);
        Ok(watches)
    }

    /// Registers pending instances until none is left, and then marks the catalog as running.
    async fn register_pending(&self, watches: CatalogWatches) -> Result<()> {
        loop {
            let pending: Vec<Instance> = self.with_started("start", |state| {
                Ok(state.pending.values().cloned().collect())
            })?;
            for instance in &pending {
                match self.catalog.register(instance.clone()).await {
                    Err(error) if error.is_retryable() => return Err(error),
                    Err(error) => {
                        tracing::warn!(%error, id = %instance.id, "failed to register an instance")
                    }
                    Ok(_) => {}
                }
            }
            let mut state = self.started.lock();
            let Some(state) = state.as_mut() else {
                return Ok(());
            };
            // An instance that was replaced in the meantime remains pending.
            state
                .pending
                .retain(|id, now| !pending.iter().any(|done| done.id == *id && done == now));
            if state.pending.is_empty() {
                watches.publish(&state.hub, watches.merged.ids());
                state.hub.set_stale(false);
                let task = forward_changes(state.hub.clone(), watches);
                state.catalog_state = CatalogState::Running(tokio::spawn(task).abort_handle());
                return Ok(());
            }
        }
    }

    /// Waits until a change of an instance is visible in the catalog. Fails at once while the catalog is unreachable.
    async fn wait_until_visible(
        &self,
        id: &InstanceId,
        is_expected: impl Fn(Option<&Instance>) -> bool,
    ) -> Result<()> {
        let hub = self.hub("wait")?;
        let watched_id = id.clone();
        let mut watch = hub.watch_where(move |id, _| *id == watched_id);
        let visible = async {
            while let Some(change) = watch.next().await {
                let matches = match &change {
                    Change::Snapshot(set) => is_expected(set.get(id)),
                    Change::Upsert(_, instance) => is_expected(Some(instance)),
                    Change::Removed(_) => is_expected(None),
                    Change::Stale => return false,
                    Change::Fresh => false,
                };
                if matches {
                    return true;
                }
            }
            false
        };
        match tokio::time::timeout(VISIBILITY_TIMEOUT, visible).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(Error::new(
                ErrorKind::Unavailable,
                format!("the catalog accepted the change of {id} but does not show it yet"),
            )
            .with_hint("it is unreachable or has no leader; it will show the change later")),
        }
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

/// Forwards the changes of both backends until one of them closes.
async fn forward_changes(hub: WatchHub<InstanceId, Instance>, mut watches: CatalogWatches) {
    loop {
        tokio::select! {
            change = watches.instances.next() => {
                let Some(change) = change else { break };
                let (changed, stale) = watches.merged.apply_instance_change(change);
                watches.publish(&hub, changed);
                if let Some(stale) = stale {
                    hub.set_stale(stale);
                }
            }
            change = watches.members.next() => {
                let Some(change) = change else { break };
                let changed = watches.merged.apply_member_change(change);
                watches.publish(&hub, changed);
            }
        }
    }
    hub.set_stale(true);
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
            shared.register_pending(watches).await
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

#[async_trait]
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
                pending: BTreeMap::new(),
                catalog_state: CatalogState::Stopped,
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
            return shared.register_pending(watches).await;
        }
        let (done, started) = oneshot::channel();
        shared.with_started("start after the overlay", |state| {
            let task = retry_start(Arc::downgrade(shared), membership, done);
            state.catalog_state = CatalogState::Starting(tokio::spawn(task).abort_handle());
            Ok(())
        })?;
        // After the timeout, the task continues in the background.
        let _ = tokio::time::timeout(RESUME_TIMEOUT, started).await;
        Ok(())
    }

    async fn register(&self, instance: Instance) -> Result<WriteResult> {
        let is_pending = self.shared.with_started("register", |state| {
            if instance.node != state.membership.local_node.node {
                let message = format!("{} is an instance of another node", instance.id);
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
            let is_pending = !matches!(state.catalog_state, CatalogState::Running(_));
            if is_pending {
                state.pending.insert(instance.id.clone(), instance.clone());
            }
            Ok(is_pending)
        })?;
        if is_pending {
            return self.shared.unacknowledged_by_all().await;
        }
        let write_result = self.shared.catalog.register(instance.clone()).await?;
        let is_registered = |visible: Option<&Instance>| {
            // The health can differ, because the catalog can be slower than the members.
            visible.is_some_and(|visible| visible.clone().health(instance.health) == instance)
        };
        self.shared
            .wait_until_visible(&instance.id, is_registered)
            .await?;
        Ok(write_result)
    }

    async fn deregister(&self, id: &InstanceId) -> Result<()> {
        let is_pending = self.shared.with_started("deregister", |state| {
            let is_pending = !matches!(state.catalog_state, CatalogState::Running(_));
            state.pending.remove(id);
            Ok(is_pending)
        })?;
        if is_pending {
            return Ok(());
        }
        self.shared.catalog.deregister(id).await?;
        self.shared
            .wait_until_visible(id, |visible| visible.is_none())
            .await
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
        self.shared.members.publish(key, value).await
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
        match shared.catalog.remove_member(node).await {
            // The catalog may not know the node, or not know yet that it is dead.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Conflict) => {
                tracing::debug!(%error, %node, "the catalog did not remove the member");
                Ok(())
            }
            result => result,
        }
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
