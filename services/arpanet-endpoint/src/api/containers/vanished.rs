//! Lets a client settle a [vanished](crate::inventory::vanished) container or a missing replica. Compose lists it, so that `up` replaces it
//! and `down` removes it.

use super::list::is_selected;
use super::lost::{self, LostView};
use crate::docker::Container;
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::model::Vanished;
use crate::transport::{Filters, Response, response};

/// Returns the reports of containers with data, which know more than the desired states, and the other missing replicas.
fn all(inventories: &Inventories) -> Vec<Vanished> {
    let (reports, mut missing) = (inventories.vanished(), inventories.missing_replicas());
    missing.retain(|replica| {
        reports
            .iter()
            .all(|report| report.container.name != replica.container.name)
    });
    [reports, missing].concat()
}

pub(super) fn listed(inventories: &Inventories, filters: &Filters) -> Vec<Container> {
    let list = |vanished: &Vanished| {
        let view = LostView::standing_for(vanished);
        let mut listed = view.listed();
        listed.json["Status"] = match &*vanished.node_name {
            "" => "Missing".into(),
            node => format!("Vanished from {node}").into(),
        };
        is_selected(filters, &listed).then_some(listed)
    };
    all(inventories).iter().filter_map(list).collect()
}

/// Returns `None` unless the reference means a vanished container. Its name does so only in a removal, and is otherwise free.
pub(super) async fn respond(
    inventories: &Inventories,
    reference: &str,
    action: &str,
) -> Option<Result<Response>> {
    let mut all = all(inventories);
    all.retain(|Vanished { container, .. }| {
        (reference.len() >= 12 && container.id.starts_with(reference))
            || (action.is_empty() && container.name == reference)
    });
    let (vanished, done) = (all.first()?, response::done());
    let (name, node) = (
        &vanished.container.name,
        if vanished.node_name.is_empty() {
            "any node"
        } else {
            &vanished.node_name
        },
    );
    let error = Error::conflict(format!("the container {name} no longer exists on {node}"))
        .with_hint("restore its data if necessary, and create it again, as docker compose up does");
    Some(match action {
        "" => {
            inventories.note_client_removal(&vanished.container).await;
            let reports = all.iter().filter(|report| report.container.data.is_some());
            inventories
                .settle(reports.map(|report| report.id.clone()).collect())
                .await
                .map(|()| done)
        }
        "stop" => Ok(done),
        "json" => {
            let mut inspected = LostView::standing_for(vanished).inspected();
            inspected["State"]["Error"] = error.to_string().into();
            Ok(response::ok(&inspected))
        }
        "wait" => Ok(lost::exit_status()),
        "logs" => Ok(lost::log_line(&error)),
        _ => Err(error),
    })
}
