//! Watches the sources of events while the log has readers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::container_status::UPDATE_INTERVAL;
use crate::admission::SharedRecords;
use crate::cluster::handle::{Cluster, WeakCluster};
use crate::cluster::remote::{Request, follow_changes};
use crate::cluster::state_events::{EventFeed, EventLog, StateChange, Topic};
use crate::cluster::traffic::ContainerStatus;
use crate::discovery::{Instance, Selector};
use crate::task::spawn_boxed;
use crate::watch::Change;
use crate::{ContainerName, NodeAddr};

/// Time after the last reader in which another one can resume.
const LINGER_TIME: Duration = Duration::from_secs(300);

/// Time that the first reader waits for the state of other nodes.
const FIRST_STATE_TIMEOUT: Duration = Duration::from_secs(1);

type SharedLog = Arc<watch::Sender<EventLog>>;

/// Each source drops its clone after its first report.
type FirstReport = Option<mpsc::Sender<()>>;

impl Cluster {
    pub(super) fn subscribe_to_feed(&self) -> watch::Receiver<EventLog> {
        let mut feed = self.parts.event_feed.lock();
        if let Some(feed) = feed.as_mut()
            && let Some(log) = feed.log.upgrade()
        {
            feed.subscriptions += 1;
            return log.subscribe();
        }
        let (log, receiver) = watch::channel(EventLog::new());
        let log = Arc::new(log);
        *feed = Some(EventFeed {
            log: Arc::downgrade(&log),
            subscriptions: 0,
            _task: AbortOnDropHandle::new(spawn_boxed(run(self.downgrade(), log))),
        });
        receiver
    }

    fn member_items(&self) -> BTreeMap<NodeAddr, StateChange> {
        let view = self.node().view();
        let items = view.members.values().map(|member| {
            let item = StateChange::Member {
                address: member.node,
                name: member.name.clone(),
                role: member.role,
                state: member.state,
                drained: view.is_drained(member.node),
                labels: view.labels(member.node),
                removed: false,
            };
            (member.node, item)
        });
        items.collect()
    }

    fn update_leader_items(&self, log: &SharedLog) {
        let items = self.groups().into_iter().map(|group| {
            let item = StateChange::Leader {
                group: group.name(),
                passing: group.passing().cloned().collect(),
                removed: false,
            };
            (group.id, item)
        });
        log.send_if_modified(|log| log.replace(Topic::Leaders, items.collect()));
    }

    fn update_shared_items(&self, log: &SharedLog) {
        let removed = false;
        let networks = self.networks().into_iter();
        let networks = networks.filter(|status| status.network.is_some());
        let networks = networks.map(|status| {
            let (name, net) = (status.name, status.net);
            let key = format!("{name} {net}");
            (key, StateChange::Network { name, net, removed })
        });
        log.send_if_modified(|log| log.replace(Topic::Networks, networks.collect()));
        let records = self.records("").into_iter().map(|(key, value)| {
            let item = StateChange::Record {
                key: key.clone(),
                value,
                removed,
            };
            (key, item)
        });
        log.send_if_modified(|log| log.replace(Topic::Records, records.collect()));
    }
}

async fn run(cluster: WeakCluster, log: SharedLog) {
    let (first_report, mut pending) = mpsc::channel(1);
    let linger = async {
        let _ = timeout(FIRST_STATE_TIMEOUT, pending.recv()).await;
        log.send_modify(|log| log.is_complete = true);
        wait_until_unused(&cluster, &log).await
    };
    tokio::select! {
        biased;
        _ = follow_applications(&cluster, &log) => {}
        _ = follow_services(&cluster, &log, Some(first_report.clone())) => {}
        _ = follow_view(&cluster, &log, Some(first_report)) => {}
        _ = linger => {}
    }
}

async fn wait_until_unused(cluster: &WeakCluster, log: &SharedLog) -> Option<()> {
    loop {
        log.closed().await;
        let before = cluster
            .upgrade()?
            .parts
            .event_feed
            .lock()
            .as_ref()?
            .subscriptions;
        sleep(LINGER_TIME).await;
        let cluster = cluster.upgrade()?;
        let mut feed = cluster.parts.event_feed.lock();
        if log.is_closed() && feed.take_if(|feed| feed.subscriptions == before).is_some() {
            return Some(());
        }
    }
}

/// Applies a change of a watch to a topic. Values without an item count as removed.
fn apply<K: ToString, V>(
    log: &SharedLog,
    topic: Topic,
    change: &Change<K, V>,
    to_item: impl Fn(&V) -> Option<StateChange>,
) {
    log.send_if_modified(|log| match change {
        Change::Snapshot(all) => {
            let item = |(key, value): (&K, &V)| Some((key.to_string(), to_item(value)?));
            log.replace(topic, all.iter().filter_map(item).collect())
        }
        Change::Upsert(key, value) => log.set(topic, key.to_string(), to_item(value)),
        Change::Removed(key) => log.set(topic, key.to_string(), None),
        Change::Stale | Change::Fresh => false,
    });
}

async fn follow_applications(cluster: &WeakCluster, log: &SharedLog) -> Option<()> {
    let mut applications = cluster.upgrade()?.parts.applications.subscribe();
    loop {
        let current = applications.borrow_and_update().clone();
        let current = current.into_value();
        let items = current.services.iter().map(|service| {
            let (key, service, removed) = (service.name.clone(), service.clone(), false);
            (key, StateChange::Application { service, removed })
        });
        log.send_if_modified(|log| log.replace(Topic::Applications, items.collect()));
        sleep(UPDATE_INTERVAL).await;
        applications.changed().await.ok()?;
    }
}

async fn follow_services(
    cluster: &WeakCluster,
    log: &SharedLog,
    mut first_report: FirstReport,
) -> Option<()> {
    let discovery = Arc::clone(cluster.upgrade()?.discovery());
    let mut instances = discovery.watch(Selector::All).await.ok()?;
    loop {
        let to_item = |instance: &Instance| {
            instance.is_service().then(|| StateChange::Service {
                instance: instance.clone(),
                removed: false,
            })
        };
        apply(log, Topic::Services, &instances.next().await?, to_item);
        first_report.take();
    }
}

/// Follows members, leaders, networks and records, and starts a task for the containers of each member.
async fn follow_view(
    weak: &WeakCluster,
    log: &SharedLog,
    mut first_report: FirstReport,
) -> Option<()> {
    let mut reconciled = weak.upgrade()?.node().reconcile_count.subscribe();
    let mut tasks: BTreeMap<NodeAddr, AbortOnDropHandle<()>> = BTreeMap::new();
    let mut shared = SharedRecords::default();
    loop {
        let cluster = weak.upgrade()?;
        let members = cluster.member_items();
        let is_gone = |node: &NodeAddr, _: &mut _| !members.contains_key(node);
        let gone: Vec<_> = tasks.extract_if(.., is_gone).collect();
        for node in members.keys().copied() {
            tasks.entry(node).or_insert_with(|| {
                let (log, first_report) = (Arc::clone(log), first_report.clone());
                let task = follow_containers(weak.clone(), node, log, first_report);
                AbortOnDropHandle::new(spawn_boxed(task))
            });
        }
        let members = Change::Snapshot(members);
        apply(log, Topic::Members, &members, |item| Some(item.clone()));
        cluster.update_leader_items(log);
        let current = cluster.node().view().shared.records().clone();
        if !current.is_clone_of(&shared) {
            cluster.update_shared_items(log);
            shared = current;
        }
        drop(cluster);
        first_report.take();
        for (node, task) in gone {
            task.abort();
            let _ = task.await;
            apply_containers(log, node, &Change::Snapshot(BTreeMap::new()));
        }
        sleep(UPDATE_INTERVAL).await;
        reconciled.changed().await.ok()?;
    }
}

async fn follow_containers(
    weak: WeakCluster,
    node: NodeAddr,
    log: SharedLog,
    mut first_report: FirstReport,
) {
    let mut on_change = move |change: Change<ContainerName, ContainerStatus>| {
        apply_containers(&log, node, &change);
        first_report.take_if(|_| change != Change::Fresh);
    };
    let Some(cluster) = weak.upgrade() else {
        return;
    };
    if cluster.local_node() != node {
        let caller = Arc::downgrade(&cluster.parts.caller);
        drop(cluster);
        return follow_changes(caller, node, Request::WatchStatuses, on_change).await;
    }
    // A node without a runtime has no containers.
    let watch = cluster.watch_containers().await;
    drop(cluster);
    if let Ok(mut watch) = watch {
        while let Some(change) = watch.next().await {
            on_change(change);
        }
    }
}

fn apply_containers(
    log: &SharedLog,
    node: NodeAddr,
    change: &Change<ContainerName, ContainerStatus>,
) {
    apply(log, Topic::Containers(node), change, |status| {
        Some(StateChange::Container {
            node,
            container: Box::new(status.container.clone()),
            removed: false,
        })
    });
    apply(log, Topic::Health(node), change, |status| {
        Some(StateChange::Health {
            node,
            container: status.container.name.clone(),
            health: status.health.clone()?,
            removed: false,
        })
    });
}
