//! Lets a client settle a [vanished](crate::inventory::vanished) container or a missing replica. Compose lists it, so that `up` replaces it
//! and `down` removes it.

use super::list::is_selected;
use super::lost;
use crate::docker::{Container, ContainerIdBuf};
use crate::error::{Error, Result};
use crate::inventory::{Deferred, Inventories, LostContainer};
use crate::model::{AnyContainer, ContainerSummary, RunState, Vanished};
use crate::transport::{Filters, Node, Response, response};

/// Returns a stopped container without data in place of a vanished one, so that Compose replaces or removes it.
fn as_lost(vanished: &Vanished) -> LostContainer {
    LostContainer {
        node: Node {
            address: vanished.node,
            name: vanished.node_name.clone(),
            inventory: None,
            engine: None,
        },
        summary: ContainerSummary {
            is_running: false,
            data: None,
            ..vanished.container.clone()
        },
        serves: false,
        is_stopped: true,
    }
}

/// Returns the reports of containers with data, which know more than the desired states, and the other missing replicas.
fn all(inventories: &Inventories, with_stopped: bool) -> Vec<Vanished> {
    let reports = inventories.vanished();
    let mut missing = inventories.missing_replicas(with_stopped);
    let names = Vec::from_iter(reports.iter().map(|report| &report.container.name));
    missing.retain(|replica| !names.contains(&&replica.container.name));
    [reports, missing].concat()
}

/// Returns the id under which clients see a replica that is missing, or is lost and replaceable.
pub(super) fn id_of_absent(inventories: &Inventories, replica: &str) -> Option<ContainerIdBuf> {
    let nodes = inventories.site.nodes();
    let unreachable = nodes.iter().filter(|node| node.engine.is_none());
    let lost = unreachable.flat_map(|node| inventories.lost_on(node));
    let lost = lost
        .filter(LostContainer::is_replaceable)
        .map(|lost| lost.summary);
    let missing = all(inventories, false)
        .into_iter()
        .map(|gone| gone.container);
    let mut absent = missing.chain(lost);
    absent
        .find(|known| known.name == replica)
        .map(|known| known.id)
}

pub(super) fn listed(inventories: &Inventories, filters: &Filters) -> Vec<Container> {
    let list = |vanished: &Vanished| {
        let mut listed = lost::listed(&as_lost(vanished));
        listed.json["Status"] = match &*vanished.node_name {
            "" => "Missing".into(),
            node => format!("Vanished from {node}").into(),
        };
        is_selected(filters, &listed).then_some(listed)
    };
    all(inventories, false).iter().filter_map(list).collect()
}

/// Returns `None` unless the reference means a vanished container. Its name does so only in a removal, and is otherwise free.
pub(super) async fn respond(
    inventories: &Inventories,
    reference: &str,
    action: &str,
) -> Option<Result<Response>> {
    let mut all = all(inventories, true);
    all.retain(|Vanished { container, .. }| {
        (reference.len() >= 12 && container.id.starts_with(reference))
            || (action.is_empty() && container.name == reference)
    });
    let vanished = all.first()?;
    let name = &vanished.container.name;
    let node = match &*vanished.node_name {
        "" => "any node",
        node => node,
    };
    let error = Error::conflict(format!("the container {name} no longer exists on {node}"))
        .with_hint("restore its data if necessary, and create it again, as docker compose up does");
    Some(match action {
        "" => {
            let reports = all.iter().filter(|report| report.container.data.is_some());
            let mut deferred = Deferred::default();
            deferred
                .settled
                .extend(reports.map(|report| report.id.clone()));
            let stored = inventories.store_removal(&vanished.container, deferred);
            stored.await.map(|()| response::done())
        }
        // A repair would otherwise create the replica of a stopped service again.
        "stop" if vanished.container.labels().is_applied() => {
            let (container, state) = (&vanished.container, RunState::Stopped(0));
            let stored = inventories.store_run_state(container, state, Deferred::default());
            stored.await.map(|()| response::done())
        }
        "stop" => Ok(response::done()),
        "json" => {
            let mut inspected = lost::inspected(&as_lost(vanished));
            inspected["State"]["Error"] = error.to_string().into();
            Ok(response::ok(&inspected))
        }
        "wait" => Ok(lost::exit_status()),
        "logs" => Ok(lost::log_line(&error)),
        _ => Err(error),
    })
}
