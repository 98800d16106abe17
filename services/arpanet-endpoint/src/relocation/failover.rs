//! Takes over the containers of a dead host, as their deputy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use tokio::time::{Instant, sleep};

use super::homes::Forwarding;
use super::store::{self, Kind};
use super::{body, peer_request};
use crate::containers::lost_on;
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::inventory::ContainerSummary;
use crate::nodes::Node;
use crate::replacement::{self, Generation, Order, Place, Service};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A host that has shut down, or has not returned from a power cut of all hosts, gets this multiple of the grace period.
const REBOOT_FACTOR: u32 = 5;
/// Time for which a deputy waits for each live one before it.
const DEPUTY_DELAY: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn follow(context: Arc<Context>) {
    let (mut down_since, mut attempts) = (BTreeMap::new(), BTreeMap::<String, Instant>::new());
    let (mut forwarding, mut pause) = (Forwarding::default(), POLL_INTERVAL);
    loop {
        sleep(std::mem::replace(&mut pause, POLL_INTERVAL)).await;
        let (nodes, live) = (
            context.nodes(),
            BTreeSet::from_iter(context.cluster.live_nodes()),
        );
        // The period begins anew whenever the node returns, or this side loses its majority.
        let has_quorum = context.cluster.has_quorum();
        down_since
            .retain(|node, _| has_quorum && !live.contains(node) && nodes.0.contains_key(node));
        attempts.retain(|_, at| at.elapsed() < RETRY_INTERVAL);
        let mut dead = BTreeSet::new();
        for node in nodes
            .iter()
            .filter(|it| has_quorum && !live.contains(&it.address))
        {
            let unnoticed = context
                .cluster
                .downtime(node.address)
                .unwrap_or_default()
                .min(POLL_INTERVAL);
            let since = *down_since
                .entry(node.address)
                .or_insert_with(|| Instant::now() - unnoticed);
            let due = since + grace_period(&context, node).await;
            let Some(overdue) = Instant::now().checked_duration_since(due) else {
                pause = pause.min(due - Instant::now());
                continue;
            };
            dead.insert(node.address);
            for lost in lost_on(&context, node).into_iter().map(|it| it.summary) {
                if is_due(&context, &lost, &live, overdue) && !attempts.contains_key(&lost.id) {
                    attempts.insert(lost.id.clone(), Instant::now());
                    context.spawn(take_over_and_log(Arc::clone(&context), node.address, lost));
                }
            }
        }
        forwarding
            .update(&context, has_quorum.then_some(&dead))
            .await;
    }
}

async fn grace_period(context: &Context, node: &Node) -> Duration {
    let members = context
        .cluster
        .discovery()
        .members()
        .await
        .unwrap_or_default();
    let has_left = members.iter().all(|it| it.node != node.address)
        || node.info().is_some_and(|it| it.is_stopped);
    let can_be_booting = has_left || context.cluster.downtime(node.address).is_none();
    context.cluster.failover_settings().grace() * if can_be_booting { REBOOT_FACTOR } else { 1 }
}

/// Whether its label requests failover, or else the setting for restart policies can.
pub(crate) fn is_failover_requested(context: &Context, container: &ContainerSummary) -> bool {
    let label = super::parse_failover(&container.labels).ok().flatten();
    label.unwrap_or_else(|| context.cluster.failover_settings().by_restart_policy)
}

fn is_due(
    context: &Context,
    lost: &ContainerSummary,
    live: &BTreeSet<NodeAddr>,
    overdue: Duration,
) -> bool {
    let deputies = lost.protection().into_iter().flat_map(|it| &it.deputies);
    let mut turns = deputies.filter(|it| live.contains(it)).zip(0..);
    lost.is_running
        && is_failover_requested(context, lost)
        && turns.any(|(node, turn)| *node == context.local.node && overdue >= DEPUTY_DELAY * turn)
}

async fn take_over_and_log(context: Arc<Context>, node: NodeAddr, lost: ContainerSummary) {
    match take_over(&context, &lost).await {
        Ok(true) => {
            tracing::info!(container = lost.name, %node, "has taken over a container of a node that is down")
        }
        Ok(false) => {}
        // The message of an engine can contain settings of the container.
        Err(error) => {
            tracing::warn!(container = lost.name, %node, status = %error.status, "could not take over a container")
        }
    }
}

/// Returns false if a client or another deputy has been faster.
async fn take_over(context: &Context, lost: &ContainerSummary) -> ApiResult<bool> {
    let service = Service::of(&lost.name, &lost.labels);
    let lock = service.lock(context).await;
    let members = service.members(context).await?;
    let mut replica = members
        .iter()
        .filter(|it| it.replica == lost.name && !it.is_lost);
    let is_lost = members
        .iter()
        .any(|it| it.id == lost.id && it.is_lost && it.place == Place::Current);
    if !is_lost
        || replica.any(|it| {
            it.place == Place::Current
                || (it.place == Place::Next && (it.is_running || it.generation.order.is_move()))
        })
    {
        return Ok(false);
    }
    let Some(arrival) = store::read(context, Kind::Recipe, &lost.id).await? else {
        return Ok(false);
    };
    if !context.cluster.has_quorum() {
        return Err(ApiError::unavailable("this node has lost its majority"));
    }
    let successor = body::create(
        context,
        arrival,
        body::Successor::new(Generation::after(&members, Order::Failover)),
    )
    .await?;
    replacement::take_over(context, (&service, lock), &context.local, &successor).await?;
    store::remove(context, Kind::Recipe, &lost.id)
        .await
        .map(|()| true)
}

/// Keeps a lost container from failing over, because a client has stopped it.
pub(crate) async fn cancel_failover(context: &Context, lost: &ContainerSummary) -> ApiResult<()> {
    let nodes = context.nodes();
    let deputies = lost.protection().into_iter().flat_map(|it| &it.deputies);
    for deputy in Vec::from_iter(deputies.filter_map(|it| nodes.engine(*it))) {
        deputy
            .json(peer_request("discard").param("container", &lost.id))
            .await?;
    }
    Ok(())
}
