//! Takes over the containers of a dead host or engine, as their deputy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use tokio::time::Instant;

use super::standby::{DiscardRecipe, discard_recipe};
use crate::docker::ContainerIdBuf;
use crate::error::{Error, Result};
use crate::inventory::{Inventories, LostContainer};
use crate::model::{
    AnyContainer, ContainerSummary, EngineInfo, Generation, Member, Order, Place, policy,
};
use crate::services::homes::Forwarding;
use crate::services::reconciler::{Duty, Wake};
use crate::services::replacement::driver::Driver;
use crate::services::replacement::sidecars;
use crate::services::successor::Successor;
use crate::services::{Services, vacancies};
use crate::transport::store::{self, Stored};
use crate::transport::{ClusterLock, Node, Nodes, Site};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A host that has shut down, or has not returned from a power cut of all hosts, gets this multiple of the grace period.
const REBOOT_FACTOR: u32 = 5;
/// Time for which a deputy waits for each live one before it.
const DEPUTY_DELAY: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Time for which an engine must respond before its next failure counts as a new one. One that keeps crashing never does.
const RECOVERY_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Failover {
    down_since: BTreeMap<NodeAddr, Instant>,
    /// For each live node whose engine has stopped, when that was first and last seen.
    stopped_engines: BTreeMap<NodeAddr, (Instant, Instant)>,
    /// The time of the last attempt for each lost container, by its id.
    attempts: BTreeMap<ContainerIdBuf, Instant>,
    forwarding: Forwarding,
}

impl Duty for Failover {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let (site, nodes) = (&services.site, services.site.nodes());
        let live = BTreeSet::from_iter(site.cluster.live_nodes());
        let has_quorum = site.cluster.has_quorum();
        // The period begins anew whenever the node returns, or this side loses its majority.
        self.down_since
            .retain(|node, _| has_quorum && !live.contains(node) && nodes.has(*node));
        self.attempts
            .retain(|_, time| time.elapsed() < RETRY_INTERVAL);
        let (mut dead, mut pause) = (BTreeSet::new(), POLL_INTERVAL);
        let is_down = |node: &&Node| has_quorum && !live.contains(&node.address);
        for node in Vec::from_iter(nodes.iter().filter(is_down)) {
            let downtime = site.cluster.downtime(node.address).unwrap_or_default();
            let unnoticed = downtime.min(POLL_INTERVAL);
            let entry = self.down_since.entry(node.address);
            let since = *entry.or_insert_with(|| Instant::now() - unnoticed);
            let due = since + grace_period(site, node).await;
            let Some(overdue) = Instant::now().checked_duration_since(due) else {
                pause = pause.min(due - Instant::now());
                continue;
            };
            dead.insert(node.address);
            self.take_over_due(services, node, &live, overdue);
        }
        let settings = site.cluster.failover_settings();
        self.stopped_engines.retain(|node, (_, last)| {
            has_quorum && live.contains(node) && last.elapsed() < RECOVERY_TIME
        });
        let has_stopped = |node: &&Node| {
            live.contains(&node.address) && node.is(|info| info.is_stopped && !info.is_hidden)
        };
        let grace = settings.grace() * REBOOT_FACTOR;
        let stopped = nodes.iter().filter(has_stopped);
        for node in stopped.filter(|_| has_quorum && settings.engines) {
            let now = Instant::now();
            let entry = self.stopped_engines.entry(node.address);
            let (since, last) = entry.or_insert((now, now));
            *last = now;
            if let Some(overdue) = since.elapsed().checked_sub(grace) {
                self.take_over_due(services, node, &live, overdue);
            }
        }
        let are_ports_current = has_quorum && self.forwarding.update(site, &dead).await;
        withdraw_failures(&services.inventories).await;
        // The inventories can show a failure before the cluster logic does.
        let is_missing = |node: &Node| node.engine.is_none() && node.info().is_some();
        let is_idle = are_ports_current
            && self.down_since.is_empty()
            && self.stopped_engines.is_empty()
            && !nodes.iter().any(is_missing);
        match is_idle {
            true => Wake::PollOnChange {
                interval: POLL_INTERVAL,
                limit: None,
            },
            false => Wake::After(pause),
        }
    }
}

impl Failover {
    fn take_over_due(
        &mut self,
        services: &Arc<Services>,
        node: &Node,
        live: &BTreeSet<NodeAddr>,
        overdue: Duration,
    ) {
        for lost in services.inventories.lost_on(node) {
            let id = &lost.summary.id;
            if is_due(&services.site, &lost, live, overdue) && !self.attempts.contains_key(id) {
                self.attempts.insert(id.clone(), Instant::now());
                let attempt = take_over_and_log(Arc::clone(services), lost);
                services.site.spawn(attempt);
            }
        }
    }
}

/// Withdraws the failed takeovers of the containers that are no longer lost.
async fn withdraw_failures(inventories: &Inventories) {
    let (nodes, own) = (inventories.site.nodes(), inventories.site.inventory());
    let is_lost = |id: &ContainerIdBuf| {
        nodes.container(id).is_some_and(|(node, known)| {
            (node.engine.is_none() || node.is(|info| info.is_stopped))
                && !inventories.removals().covers(known)
        })
    };
    if !own.failed_takeovers.keys().all(is_lost) {
        let _ = inventories
            .amend(|own| own.failed_takeovers.retain(|id, _| is_lost(id)))
            .await;
    }
}

async fn grace_period(site: &Site, node: &Node) -> Duration {
    let members = site.cluster.discovery().members().await.unwrap_or_default();
    let has_left =
        members.iter().all(|member| member.node != node.address) || node.is(|info| info.is_stopped);
    let can_be_booting = has_left || site.cluster.downtime(node.address).is_none();
    site.cluster.failover_settings().grace() * if can_be_booting { REBOOT_FACTOR } else { 1 }
}

/// Whether its label requests failover, or else the setting for restart policies can.
pub(crate) fn is_requested(site: &Site, container: &ContainerSummary) -> bool {
    policy::requests_failover(container.labels(), site.cluster.failover_settings())
}

/// A deputy whose own engine does not respond takes no turn.
fn is_due(site: &Site, lost: &LostContainer, live: &BTreeSet<NodeAddr>, overdue: Duration) -> bool {
    let nodes = site.nodes();
    let works = |deputy: &&NodeAddr| {
        live.contains(deputy) && nodes.info(**deputy).is_some_and(EngineInfo::responds)
    };
    let mut turns = lost.summary.deputies().iter().filter(works).zip(0..);
    lost.summary.is_running
        && !lost.serves
        && is_requested(site, &lost.summary)
        && turns.any(|(node, turn)| *node == site.local.node && overdue >= DEPUTY_DELAY * turn)
}

async fn take_over_and_log(services: Arc<Services>, lost: LostContainer) {
    let (container, node) = (lost.summary.name.as_str(), lost.node.address);
    match take_over(&services, &lost.summary).await {
        Ok(true) => {
            tracing::info!(container, %node, "has taken over a container of a node that has failed")
        }
        Ok(false) => {}
        // The message of an engine can contain settings of the container.
        Err(error) => {
            tracing::warn!(container, %node, fault = ?error.fault, "could not take over a container");
            let (inventories, id) = (&services.inventories, &lost.summary.id);
            inventories.report_failed_takeover(id, &error).await;
        }
    }
}

/// Returns false if a client or another deputy has been faster.
async fn take_over(services: &Services, lost: &ContainerSummary) -> Result<bool> {
    let site = &services.site;
    let mut driver = Driver::lock(&services.inventories, lost.unit()).await?;
    let members = driver.members().await?;
    let is_lost = |member: &Member| {
        member.id == lost.id
            && member.is_lost
            && member.is_running
            && member.place == Place::Current
    };
    let is_replacement = |member: &Member| {
        let is_arriving =
            member.place == Place::Next && (member.is_running || member.is_complete());
        member.replica == lost.name
            && !member.is_lost
            && (member.place == Place::Current || is_arriving)
    };
    if !members.iter().any(is_lost) || members.iter().any(is_replacement) {
        return Ok(false);
    }
    let Some(arrival) = store::read(site, Stored::Recipe, &lost.id).await? else {
        return Ok(false);
    };
    if !site.cluster.has_quorum() {
        return Err(Error::unavailable("this node has lost its majority"));
    }
    // Two members can have the same deputy.
    let mut _placement = None;
    if let Some(group) = lost.labels().membership() {
        _placement = Some(site.lock(ClusterLock::Placement(group.to_owned())).await?);
        vacancies::check_is_free(&services.inventories, group, site.local.node).await?;
    }
    let earlier = members.iter().map(|member| member.generation);
    let generation = Generation::after(earlier, Order::Failover);
    let successor = Successor::new(generation).create(services, arrival).await?;
    sidecars::take_over(&services.inventories, driver, &site.local, &successor).await?;
    discard_recipe(&services.inventories, &lost.id).await?;
    Ok(true)
}

/// Keeps a lost container from failing over, because a client has stopped it.
pub(crate) async fn cancel(nodes: &Nodes, lost: &ContainerSummary) -> Result<()> {
    for node in lost.deputies() {
        if let Some(deputy) = nodes.engine(*node) {
            deputy.ask(DiscardRecipe::with(&lost.id)).await?;
        }
    }
    Ok(())
}
