//! Stops a replaced container of this node, after its last request.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::discovery::MemberState;
use arpanet_core::ingress::STICKY_GRACE;
use time::OffsetDateTime;
use tokio::time::{Instant, sleep, timeout};

use super::conversations::Conversations;
use super::sockets::Sockets;
use crate::decisions::urls::is_upstream;
use crate::docker::{
    Container, ContainerId, ContainerIdBuf, ContainerName, ContainerNameBuf, Status,
};
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary, Place, ServiceId, UrlClaim};
use crate::services::spares;
use crate::transport::{
    CALL_TIMEOUT, LocalLock, Nodes, RETRY_INTERVAL, Site, peer_requests, traffic,
};

/// Time in which a node gets the records of a renamed container.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for connections that were on their way, and for the nodes without an endpoint.
const SETTLING_TIME: Duration = Duration::from_millis(500);
/// The cluster's proxy sends further requests over an open connection for this time.
const PROXY_REUSE_TIME: Duration = Duration::from_secs(1);
/// The longest pause between two SYNs of a client that has waited for a restart of this node's agent.
const SYN_PAUSE: Duration = Duration::from_secs(8);
/// Docker's default for `stop_grace_period`.
pub(super) const DEFAULT_GRACE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

peer_requests! {
    /// Replies when a replaced container has stopped.
    POST "replacement/retire" since BASE: Retire(container: ContainerIdBuf) -> ();
    /// Replies when the receiver has applied the new `name` of a container on a `node`.
    POST "replacement/handover" since BASE: ConfirmHandover(node: NodeAddr, name: ContainerNameBuf) -> ();
}

/// Handles [`Retire`].
pub(crate) async fn retire(inventories: &Arc<Inventories>, id: &ContainerId) -> Result<()> {
    let site = &inventories.site;
    let mutex = site.mutex(LocalLock::Retirement(id));
    let is_under_way = mutex.try_lock().is_err();
    let _lock = mutex.lock().await;
    // A retirement ends when the inventory has the stop.
    let has_stopped =
        |known: &ContainerSummary| !known.is_running && inventories.claims.has_spare(known.key());
    if is_under_way && site.inventory().containers.get(id).is_some_and(has_stopped) {
        return Ok(());
    }
    drain_and_stop(inventories, id).await
}

/// Retires a container in the background, unless that is under way.
pub(super) fn begin(inventories: &Arc<Inventories>, id: &ContainerId) {
    let site = &inventories.site;
    if let Ok(lock) = site.mutex(LocalLock::Retirement(id)).try_lock_owned() {
        let (shared, id) = (Arc::clone(inventories), id.to_owned());
        site.spawn(async move { drop((drain_and_stop(&shared, &id).await, lock)) });
    }
}

async fn drain_and_stop(inventories: &Arc<Inventories>, id: &ContainerId) -> Result<()> {
    let site = &*inventories.site;
    let container = site.local.inspect(id).await?;
    let has_spare = inventories.claims.has_spare(container.key());
    if has_spare && !container.is_running() {
        return Ok(());
    } else if !has_spare && container.is_running() && container.place() == Place::Old {
        // A rollback needs it again. Its keeper starts while its last requests end.
        let (shared, container) = (Arc::clone(inventories), container.clone());
        site.spawn(async move { spares::keep_inspected(&shared, container).await });
    }
    let grace = container.settings().stop_timeout().unwrap_or(DEFAULT_GRACE);
    // No other member can lead before a leader has stopped, and the clients of a database never leave.
    let is_drained = container.labels().led_group().is_none();
    if container.status() == Status::Running && container.place() == Place::Old && is_drained {
        if site.gives_address(&container) {
            wait_for_handover(site, container.name()).await;
        }
        sleep(settling_time(
            site.local.since.elapsed(),
            container.started_at(),
        ))
        .await;
        wait_for_sessions(&container).await;
        let service = ServiceId::of(container.name().as_str(), container.labels());
        if container.has_urls() || is_upstream(&service, site.nodes().containers()) {
            sleep(PROXY_REUSE_TIME).await;
        }
        let _ = timeout(
            grace,
            wait_for_last_request(site, &container, Conversations::are_endless),
        )
        .await;
    }
    // It can have got its name back meanwhile.
    let place = match site.inventory().containers.get(id) {
        Some(known) if known.name == container.name() => known.place(),
        _ => site.local.inspect(id).await?.place(),
    };
    if place.is_retired() {
        if !inventories.claims.has_spare(container.key()) {
            let _ = site.local.keep(id).await;
        }
        let stop = site.local.stop(id);
        site.local
            .within(grace.saturating_add(CALL_TIMEOUT), stop)
            .await?;
        // Until the inventory has the stop, this node would begin the retirement again.
        let has_stopped = |nodes: &Arc<Nodes>| {
            nodes
                .container(id)
                .is_none_or(|(_, known)| !known.is_running)
        };
        let mut changes = site.nodes.subscribe();
        let _ = timeout(RECORD_TIMEOUT, async {
            drop(changes.wait_for(has_stopped).await)
        })
        .await;
    }
    Ok(())
}

/// Waits for the time in which the proxy still sends a drained container the requests of its sticky sessions.
pub(super) async fn wait_for_sessions(container: &Container) {
    if UrlClaim::of(container.labels()).is_some_and(|claim| claim.is_sticky) {
        sleep(STICKY_GRACE).await;
    }
}

/// Waits until a container has no connections of clients, or only those that its server must close itself, according to `is_futile`.
pub(super) async fn wait_for_last_request(
    site: &Site,
    container: &Container,
    is_futile: fn(&Conversations) -> bool,
) {
    let mut conversations = Conversations::default();
    while let Some(sockets) = Sockets::of(site, container).await
        && let Some(process) = container.process().filter(|_| sockets.connections > 0)
    {
        let all = sockets.traffic_of_clients(process).await;
        conversations.update(&all);
        // The others are opening or closing. A program without a handler would cut its requests, so its clients get all the time.
        if all.len() >= sockets.connections
            && is_futile(&conversations)
            && (container.settings().has_stop_signal()
                || traffic::handles_termination(process).await != Some(false))
        {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A client that has begun to connect while this node's agent was down repeats its SYN later, and to the same container.
fn settling_time(uptime: Duration, started_at: Option<OffsetDateTime>) -> Duration {
    match started_at.is_some_and(|time| time < OffsetDateTime::now_utc() - uptime) {
        true => SYN_PAUSE.saturating_sub(uptime).max(SETTLING_TIME),
        false => SETTLING_TIME,
    }
}

/// Waits until no node sends new connections to a container. A node whose agent restarts still has its earlier rules.
pub(super) async fn wait_for_handover(site: &Site, name: &ContainerName) {
    let since = Instant::now();
    let confirm = || ConfirmHandover::with(site.local.node, name);
    let confirmed = async {
        // Another node confirms as soon as it has the new name, but the records of the earlier name are removed in a later message.
        // This node confirms only after the others have received that, too.
        let _ = confirm_handover(site, site.local.node, name).await;
        while let Ok(answers) = site.nodes().ask_each(confirm()).await
            && (answers.unreachable.iter()).any(|node| site.can_return(node.address, since))
        {
            sleep(RETRY_INTERVAL).await;
        }
    };
    let _ = timeout(MemberState::RESTART_TIME, confirmed).await;
}

/// Handles [`ConfirmHandover`].
pub(crate) async fn confirm_handover(
    site: &Site,
    node: NodeAddr,
    name: &ContainerName,
) -> Result<()> {
    let container = name.parse()?;
    let applied = (site.cluster)
        .plumbing()
        .wait_for_container(node, &container, RECORD_TIMEOUT);
    match applied.await {
        true => Ok(()),
        false => Err(Error::unavailable(format!("{name} has no address"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_container_from_before_a_recent_restart_waits_for_repeated_syns() {
        let wait = |uptime, age| {
            let started_at = OffsetDateTime::now_utc() - Duration::from_secs(age);
            settling_time(Duration::from_secs(uptime), Some(started_at))
        };
        assert_eq!(wait(3, 60), Duration::from_secs(5));
        assert_eq!([wait(3, 1), wait(30, 60)], [SETTLING_TIME; 2]);
    }
}
