//! Lets a client settle a [vanished](crate::inventory::vanished) container. Compose lists it, so that `up` replaces it and `down` removes it.

use hyper::StatusCode;
use serde_json::{Value, json};

use super::lost::{LOST_EXIT_CODE, LostContainer, log_line};
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::inventory::vanished::{self, Vanished};
use crate::query::Filters;
use crate::response::{self, Response};

pub(super) fn listed(context: &Context, filters: &Filters) -> Vec<Value> {
    let list = |vanished: Vanished| {
        let container = LostContainer::standing_for(&vanished);
        let mut listed = container.listed();
        listed["Status"] = format!("Vanished from {}", vanished.node_name).into();
        container.is_listed(filters).then_some(listed)
    };
    vanished::unsettled(context)
        .into_iter()
        .filter_map(list)
        .collect()
}

/// Returns `None` unless the reference means a vanished container. Its name does so only in a removal, and is otherwise free.
pub(super) async fn respond(
    context: &Context,
    reference: &str,
    action: &str,
) -> Option<ApiResult<Response>> {
    let mut all = vanished::unsettled(context);
    all.retain(|Vanished { container, .. }| {
        (reference.len() >= 12 && container.id.starts_with(reference))
            || (action.is_empty() && container.name == reference)
    });
    let (vanished, done) = (all.first()?, response::empty(StatusCode::NO_CONTENT));
    let (name, node) = (&vanished.container.name, &vanished.node_name);
    let error = ApiError::conflict(format!("the container {name} no longer exists on {node}"))
        .with_hint("restore its data if necessary, and create it again, as docker compose up does");
    Some(match action {
        "" => (vanished::settle(context, all.iter().map(|it| it.id.clone())).await).map(|()| done),
        "stop" => Ok(done),
        "json" => {
            let mut inspected = LostContainer::standing_for(vanished).inspected();
            inspected["State"]["Error"] = error.message.into();
            Ok(response::ok(&inspected))
        }
        "wait" => Ok(response::ok(&json!({"StatusCode": LOST_EXIT_CODE}))),
        "logs" => Ok(log_line(&error.message)),
        _ => Err(error),
    })
}
