//! Ends what clients and other nodes have left on this one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::ServingState;
use tokio::time::{Instant, sleep_until};

use super::deploy::{self, remove};
use super::member::{Member, Place};
use super::retirement;
use super::service::Service;
use crate::context::Context;
use crate::inventory::ContainerSummary;
use crate::nodes::Nodes;
use crate::{labels, relocation};

/// How often a node checks whether it must continue the deploys of its containers.
const RESUME_INTERVAL: Duration = Duration::from_secs(3);

/// Retires the replaced containers of this node, removes its abandoned ones, and continues their deploys.
pub(crate) async fn follow(context: Arc<Context>) {
    let (mut changes, mut due) = (context.nodes.subscribe(), None);
    loop {
        let (nodes, mut services) = (context.nodes(), BTreeSet::new());
        let local = nodes.0.get(&context.local.node);
        let local = local.iter().flat_map(|it| &it.inventory);
        for summary in local.flat_map(|it| it.containers.values()) {
            let is_overdue = (summary.details.iter()).any(|it| it.state == ServingState::Crashed);
            match summary.place().1 {
                Place::Current if !has_failed_over(&context, &nodes, summary) => continue,
                Place::Current => {
                    let member = Member::from_summary(context.local.node, summary);
                    let _ = remove(&context.local, &member).await;
                }
                Place::Temporary if is_overdue => {
                    let member = Member::from_summary(context.local.node, summary);
                    let _ = remove(&context.local, &member).await;
                }
                Place::Old if summary.is_running => retirement::begin(&context, &summary.id),
                _ => {}
            }
            services.insert(Service::of(&summary.name, &summary.labels));
        }
        if due.take_if(|at| *at <= Instant::now()).is_some() {
            services.iter().for_each(|it| resume(&context, it.clone()));
        }
        let next = due.unwrap_or_else(|| Instant::now() + RESUME_INTERVAL);
        due = (!services.is_empty()).then_some(next);
        tokio::select! {
            _ = changes.changed() => {}
            () = sleep_until(next), if due.is_some() => {}
        }
    }
}

/// Whether a container of this node has a successor from the time when the node was no member. The cluster has given up its removal.
fn has_failed_over(context: &Context, nodes: &Nodes, summary: &ContainerSummary) -> bool {
    let joined = u64::try_from(context.inventory.joined)
        .unwrap_or_default()
        .saturating_mul(1_000_000);
    let time = |it: &ContainerSummary| labels::time_of_id(it.key()).unwrap_or_default();
    let is_successor = |it: &ContainerSummary| {
        it.name == summary.name && it.is_placed() && it.is_running && time(it) > time(summary)
    };
    let others = nodes
        .iter()
        .filter(|it| it.address != context.local.node && it.engine.is_some());
    summary.is_placed()
        && summary.data.is_none()
        && time(summary) < joined
        && relocation::is_failover_requested(context, summary)
        && others
            .flat_map(|it| &it.inventory)
            .any(|it| it.containers.values().any(is_successor))
}

fn resume(context: &Arc<Context>, service: Service) {
    let Ok(guard) = context
        .locks
        .get(&format!("deploy {service}"))
        .try_lock_owned()
    else {
        return;
    };
    let shared = Arc::clone(context);
    context.spawn(async move {
        let _lock = service.lock(&shared).await;
        if let Err(error) = deploy::resume(&shared, &service).await {
            tracing::debug!(%error, %service, "could not continue a deploy");
        }
        drop(guard);
    });
}
