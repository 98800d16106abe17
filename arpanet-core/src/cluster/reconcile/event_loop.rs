//! The reconciler task: it watches the layers below, and reconciles when one of them changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::external_containers::assign_requested_addresses;
use super::ingress_monitor::spawn_ingress_monitor;
use super::reconciler::Reconciler;
use super::resolvers::RETRY_INTERVAL;
use crate::admission::ClusterKeys;
use crate::cluster::event::ClusterEvent;
use crate::cluster::node::NodeContext;
use crate::cluster::records::record;
use crate::discovery::{Member, Record, RecordKey};
use crate::runtime::Container;
use crate::task::spawn_boxed;
use crate::watch::{Change, Watch};
use crate::{ContainerName, Error, ErrorKind, NodeAddr, Result};

/// Time that startup first waits for the list of containers.
///
/// A starting engine may depend on a subsystem of this node, so startup must continue without the list. A running engine
/// answers within milliseconds.
const FIRST_LIST_TIMEOUT: Duration = Duration::from_millis(250);

/// Time for which the first renaming of a handover waits for the second one.
///
/// Each renaming replaces all records of a container, on all nodes. Both together need half as many messages, and leave no moment
/// in which no container has the name.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(200);

/// The problems of the last reconciliation.
#[derive(Default)]
struct KnownProblems {
    warnings: BTreeSet<String>,
    /// Containers whose namespace is missing, and when that was first noticed.
    missing_since: BTreeMap<ContainerName, Instant>,
}

impl KnownProblems {
    fn track_missing(&mut self, errors: &BTreeMap<ContainerName, Error>) {
        let previous = std::mem::take(&mut self.missing_since);
        for (name, error) in errors {
            if error.kind() == ErrorKind::NotFound {
                let since = previous.get(name).copied().unwrap_or_else(Instant::now);
                self.missing_since.insert(name.clone(), since);
            }
        }
    }

    /// Whether the namespace of a container has just disappeared. The runtime reports an exit only afterwards.
    fn may_be_exiting(&self, name: &ContainerName) -> bool {
        let since = self.missing_since.get(name);
        since.is_some_and(|since| since.elapsed() < RETRY_INTERVAL)
    }
}

/// The watches that cause a reconciliation.
struct WatchedSources {
    members: Watch<NodeAddr, Member>,
    records: Option<Watch<(NodeAddr, RecordKey), Record>>,
    containers: ContainerSource,
    keys: Option<watch::Receiver<ClusterKeys>>,
    wake_reconciler: Arc<Notify>,
}

type ContainerWatch = Watch<ContainerName, Container>;

/// The watch of this host's containers.
enum ContainerSource {
    None,
    /// The runtime has not listed its containers yet.
    Connecting(BoxFuture<'static, Result<ContainerWatch>>),
    Connected(ContainerWatch),
}

impl ContainerSource {
    /// Waits for the next change.
    async fn ready(&mut self) -> Result<()> {
        match self {
            Self::None => std::future::pending().await,
            Self::Connected(watch) => watch.ready().await,
            Self::Connecting(connecting) => *self = Self::Connected(connecting.await?),
        }
        Ok(())
    }
}

/// Waits for the next change. Without a watch, it never returns.
async fn ready<K: Ord + Clone, V: Clone>(watch: Option<&Watch<K, V>>) {
    match watch {
        Some(watch) => watch.ready().await,
        None => std::future::pending().await,
    }
}

/// Waits until the keys change. Returns `None` if they cannot change any more.
async fn keys_changed(keys: Option<&mut watch::Receiver<ClusterKeys>>) -> Option<()> {
    keys?.changed().await.ok()
}

/// Applies all available changes. Returns `false` if the watch is closed.
fn apply_pending<K: Ord + Clone, V: Clone>(
    watch: &mut Watch<K, V>,
    mut apply: impl FnMut(Change<K, V>),
) -> bool {
    loop {
        match watch.try_next() {
            Some(Some(change)) => apply(change),
            Some(None) => return false,
            None => return true,
        }
    }
}

impl WatchedSources {
    pub(crate) async fn changed(&mut self) -> Result<()> {
        tokio::select! {
            () = self.members.ready() => Ok(()),
            () = ready(self.records.as_ref()) => Ok(()),
            watch = self.containers.ready() => watch,
            Some(()) = keys_changed(self.keys.as_mut()) => Ok(()),
            () = self.wake_reconciler.notified() => Ok(()),
        }
    }

    /// Whether the runtime has listed its containers.
    const fn are_connected(&self) -> bool {
        !matches!(self.containers, ContainerSource::Connecting(_))
    }

    /// Applies all available changes, so that one reconciliation handles them. Returns `false` if a watch is closed.
    fn apply_pending(&mut self, node: &NodeContext) -> bool {
        let mut view = node.view();
        let records = self.records.as_mut().is_none_or(|records| {
            apply_pending(records, |change| view.apply_record_change(change))
        });
        let containers = match &mut self.containers {
            ContainerSource::Connected(watch) => {
                let open = apply_pending(watch, |change| view.apply_container_change(change));
                view.containers.mark_known();
                open
            }
            _ => true,
        };
        if let Some(keys) = &mut self.keys {
            view.members.cluster_keys = Some(keys.borrow_and_update().clone());
        }
        apply_pending(&mut self.members, |change| {
            view.members.apply_change(change)
        }) && records
            && containers
    }
}

impl Reconciler {
    /// Waits until the containers of this host are known, for a limited time.
    pub(crate) async fn wait_for_containers(&self, limit: Duration) {
        // The node starts without the list after a timeout.
        let mut synced = self.containers_synced.subscribe();
        let _ = timeout(limit, synced.wait_for(|synced| *synced)).await;
    }

    /// Starts the reconciler task. When this returns, the first reconciliation has finished.
    pub(crate) async fn spawn(self: &Arc<Self>) -> Result<AbortHandle> {
        let (node, discovery) = (&self.node, &self.node.discovery);
        let is_foreign = |(_, key): &(NodeAddr, RecordKey)| !record::is_known_key(key);
        let mut sources = WatchedSources {
            members: discovery.watch_members().await?,
            records: match discovery.capabilities().records {
                true => Some(discovery.watch_records("").await?.ignoring(is_foreign)),
                false => None,
            },
            containers: match node.runtime.clone() {
                Some(runtime) => {
                    ContainerSource::Connecting(Box::pin(async move { runtime.watch().await }))
                }
                None => ContainerSource::None,
            },
            keys: match discovery.capabilities().key_rotation {
                true => Some(discovery.watch_keys().await?),
                false => None,
            },
            wake_reconciler: Arc::clone(&node.wake_reconciler),
        };
        if node.runtime.is_some() {
            // After a timeout, the list arrives later.
            timeout(FIRST_LIST_TIMEOUT, sources.containers.ready())
                .await
                .unwrap_or(Ok(()))?;
        }
        sources.apply_pending(node);
        node.view().host_claims().adopt_records();
        // Stops the health checks when the task ends or startup is cancelled.
        let check_runner = self.checks.spawn();
        let mut reported = KnownProblems::default();
        let needs_retry = self.reconcile_and_report(&mut reported).await;
        self.containers_synced.send_replace(sources.are_connected());
        let ingress_monitor = spawn_ingress_monitor(node, self.accepts_ports.subscribe());
        let reconciler = Arc::downgrade(self);
        let task = async move {
            run_reconciler(reconciler, sources, reported, needs_retry).await;
            drop((check_runner, ingress_monitor));
        };
        Ok(spawn_boxed(task).abort_handle())
    }

    /// Assigns addresses, reconciles, and emits a warning for each new problem.
    ///
    /// `reported` has the problems that were reported before. Returns whether to retry soon, even if nothing changes.
    async fn reconcile_and_report(&self, reported: &mut KnownProblems) -> bool {
        let (assignment_errors, waiting) = assign_requested_addresses(&self.node).await;
        let mut report = self.reconcile().await;
        {
            let view = &mut *self.node.view();
            if view.containers.take_address_change() {
                view.local_claims
                    .record_container_addresses(&view.containers);
            }
        }
        report.add_result(self.node.save_current_ipam_state());
        let describe = |(name, error): (&ContainerName, &Error)| match error.hint() {
            None => format!("container {name}: {error}"),
            Some(hint) => format!("container {name}: {error} ({hint})"),
        };
        reported.track_missing(&report.container_errors);
        let container_errors = report.container_errors.iter();
        let container_errors = container_errors.filter(|(name, _)| !reported.may_be_exiting(name));
        let containers = assignment_errors.iter().chain(container_errors);
        let mut problems: BTreeSet<String> = containers
            .chain(&report.release_errors)
            .map(describe)
            .collect();
        problems.extend(
            report
                .other_errors
                .iter()
                .chain(report.reservation_errors.values())
                .chain(report.registration_errors.values())
                .map(Error::message_with_causes),
        );
        problems.extend(
            self.node
                .view()
                .containers
                .label_problems()
                .map(|(name, problem)| format!("container {name}: {problem}")),
        );
        problems.extend(self.node.view().ingress.warnings(self.node.addr));
        if self.node.lacks_containers() {
            let message = "the container engine is not available; existing containers keep their addresses and services";
            problems.insert(message.to_owned());
        }
        for message in problems.difference(&reported.warnings) {
            self.node.emit(ClusterEvent::Warning {
                message: message.clone(),
            });
        }
        reported.warnings = problems;
        self.node.reconcile_count.send_modify(|count| *count += 1);
        !report.is_ok()
            || waiting
            || report.needs_retry
            || assignment_errors.values().any(Error::is_retryable)
    }
}

/// Runs until a watch is closed or the node is dropped. The task does not keep the node alive.
async fn run_reconciler(
    reconciler: Weak<Reconciler>,
    mut sources: WatchedSources,
    mut reported: KnownProblems,
    mut needs_retry: bool,
) {
    loop {
        let change = if needs_retry {
            // After a timeout, the failed operations are retried.
            timeout(RETRY_INTERVAL, sources.changed())
                .await
                .unwrap_or(Ok(()))
        } else {
            sources.changed().await
        };
        let Some(reconciler) = reconciler.upgrade() else {
            return;
        };
        let node = &reconciler.node;
        if let Err(error) = change {
            let message = format!("could not watch the containers of this host: {error}");
            node.emit(ClusterEvent::Warning { message });
            let runtime = node.runtime.as_ref().map(Arc::clone);
            sources.containers = runtime.map_or(ContainerSource::None, |runtime| {
                ContainerSource::Connecting(Box::pin(async move {
                    sleep(RETRY_INTERVAL).await;
                    runtime.watch().await
                }))
            });
        }
        if !sources.apply_pending(node) {
            return;
        }
        let deadline = Instant::now() + HANDOVER_TIMEOUT;
        while node.view().containers.is_in_handover()
            && let ContainerSource::Connected(containers) = &sources.containers
            && timeout_at(deadline, containers.ready()).await.is_ok()
        {
            if !sources.apply_pending(node) {
                return;
            }
        }
        needs_retry = reconciler.reconcile_and_report(&mut reported).await;
        reconciler.containers_synced.send_if_modified(|synced| {
            !std::mem::replace(synced, *synced || sources.are_connected())
        });
    }
}
