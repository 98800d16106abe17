//! Periodic and event-driven tasks of a running overlay.

use std::sync::{Arc, Weak};
use std::time::Duration;

use arpanet_core::task::JoinSetExt;
use arpanet_netlink::{ChangeMonitor, is_docker_veth};
use futures_util::future::OptionFuture;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::container_links::is_container_link;
use crate::lost_addresses::{probe_after_changes, watch_nodes};
use crate::path_mtu::probe_paths;
use crate::peer_monitor::PING_INTERVAL;
use crate::resets::run_resets;
use crate::transport::RunningTransport;

/// Time after a launch until the routes of a previous process are deleted, unless their peers have been configured again.
const STALE_ROUTE_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum time between two checks of the host's network. A restart of a network manager causes hundreds of events.
const MIN_REPAIR_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the tasks of a running transport. Dropping the set aborts them.
pub(crate) fn spawn<S: RunningTransport>(transport: &Arc<S>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn_boxed(run_maintenance(Arc::downgrade(transport)));
    tasks.spawn_boxed(delete_stale_routes(Arc::downgrade(transport)));
    tasks.spawn_boxed(repair_host(Arc::downgrade(transport)));
    tasks.spawn_boxed(probe_paths(Arc::downgrade(transport)));
    tasks.spawn_boxed(watch_nodes(Arc::downgrade(transport)));
    tasks.spawn_boxed(probe_after_changes(Arc::downgrade(transport)));
    tasks.spawn_boxed(run_resets(Arc::downgrade(transport)));
    tasks
}

async fn run_maintenance<S: RunningTransport>(transport: Weak<S>) {
    let mut ticks = interval(PING_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        match transport.upgrade() {
            Some(transport) => {
                transport.run_maintenance().await;
                transport.router().refresh_ingress(false).await;
            }
            None => return,
        }
    }
}

async fn delete_stale_routes<S: RunningTransport>(transport: Weak<S>) {
    tokio::time::sleep(STALE_ROUTE_TIMEOUT).await;
    if let Some(transport) = transport.upgrade()
        && let Err(error) = transport.router().delete_stale_routes().await
    {
        tracing::warn!(%error, "stale routes of a previous process could not be deleted");
    }
}

/// Adapts the node's parts of the host's network to changes of other programs, and restores those that they remove.
async fn repair_host<S: RunningTransport>(transport: Weak<S>) {
    let host = |transport: Arc<S>| transport.router().host_net.namespace().clone();
    let Some(host) = transport.upgrade().map(host) else {
        return;
    };
    // A check reads the links of all containers. So the links and the rule that Docker adds for each container must not cause one.
    let mut changes = match host.monitor() {
        Ok(changes) => changes.ignoring(|link| is_docker_veth(link) || is_container_link(link)),
        Err(error) => {
            tracing::warn!(%error, "changes to the host's network can't be monitored; removed routes and rules are not restored");
            return;
        }
    };
    // The router reports a kernel without nftables.
    let firewall = host.monitor_nftables().ok();
    let mut firewall = firewall.map(|changes| changes.ignoring(|table| table == "raw"));
    loop {
        let start = Instant::now();
        let result = match transport.upgrade() {
            Some(transport) => {
                let result = transport.repair().await;
                transport.router().refresh_ingress(true).await;
                result
            }
            None => return,
        };
        // A host can have a million routes. This limits the check to half of a processor core.
        sleep(MIN_REPAIR_INTERVAL.max(start.elapsed())).await;
        let next_change = match result {
            Ok(()) => tokio::select! {
                change = changes.changed() => change,
                Some(change) = OptionFuture::from(firewall.as_mut().map(ChangeMonitor::changed)) => change,
            },
            Err(error) => Err(error),
        };
        if let Err(error) = next_change {
            tracing::warn!(%error, "the host's network can't be repaired yet");
            sleep(RETRY_INTERVAL).await;
        }
    }
}
