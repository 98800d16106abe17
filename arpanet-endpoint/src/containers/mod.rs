//! The routes of containers. Lists are merged, and calls that name a container go to its engine.

mod candidates;
mod create;
mod creations;
mod ingress;
mod lookup;
mod lost;
mod plan;
mod request;
mod survey;

use std::cmp::Reverse;
use std::sync::Arc;

use hyper::StatusCode;
use serde_json::{Value, json};

pub(crate) use self::create::create;
pub(crate) use self::creations::Creations;
use self::lookup::Found;
pub(crate) use self::lookup::engine_of;
pub(crate) use self::lost::{LOST_EXIT_CODE, StoppedContainers, lost_on};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::inventory::REFRESH_PATH;
use crate::json::Json;
use crate::removals::{Removals, is_running};
use crate::request::ApiRequest;
use crate::response::{self, Response};
use crate::{duplicates, images, labels, locks, networks, proxy};

/// Handles `/containers/PATH`.
pub(crate) async fn route(
    context: &Arc<Context>,
    path: &str,
    mut request: ApiRequest,
) -> ApiResult<Response> {
    let method = request.method.clone();
    let named = path.strip_suffix("/attach/ws").map(|it| (it, "attach/ws"));
    let named = named.or_else(|| path.rsplit_once('/'));
    match (method.as_str(), path, named.filter(|it| !it.1.is_empty())) {
        ("GET", "json", _) => list(context, request).await,
        ("POST", "create", _) => {
            let body = request.take_json().await?;
            let created = context
                .complete(create(Arc::clone(context), request, body))
                .await?;
            Ok(response::json(StatusCode::CREATED, &created))
        }
        ("DELETE", ..) if !path.contains("/checkpoints/") => call(context, path, "", request).await,
        (_, _, Some((reference, action))) => call(context, reference, action, request).await,
        _ => proxy::forward(context, &context.local, request).await,
    }
}

/// An empty action is the removal.
async fn call(
    context: &Context,
    reference: &str,
    action: &str,
    request: ApiRequest,
) -> ApiResult<Response> {
    let inspection = match action {
        "json" => request.head(),
        _ => ApiRequest::get(""),
    };
    let (engine, mut inspected) = match lookup::find(context, reference, inspection).await? {
        Found::Live(engine, inspected) => (engine, inspected),
        Found::Lost(lost) => return lost.respond(context, action, &request).await,
    };
    match action {
        "json" => {
            networks::translate_container(context, &mut inspected);
            images::translate_container(&engine, &mut inspected).await;
            *inspected.field_mut("Node") = json!({"ID": engine.node, "Name": *engine.name});
            Ok(response::ok(&inspected))
        }
        "stop" => stop(context, &engine, &inspected, request).await,
        "rename" => {
            let name = request.query.get("name").trim_start_matches('/');
            let _lock = locks::lock(context, [lookup::lock_name(name)].into()).await;
            if inspected["Name"].text().trim_start_matches('/') != name {
                lookup::check_name_is_free(context, name).await?;
            }
            proxy::forward(context, &engine, request).await
        }
        _ => proxy::forward(context, &engine, request).await,
    }
}

async fn stop(
    context: &Context,
    engine: &Engine,
    inspected: &Value,
    request: ApiRequest,
) -> ApiResult<Response> {
    let name = inspected["Name"].text().trim_start_matches('/');
    duplicates::check_unique(
        &context.cluster.applications(),
        &context.nodes(),
        engine.node,
        name,
    )?;
    let response = proxy::forward(context, engine, request).await?;
    // A crashed container is no longer expected, and its engine does not report that.
    if !is_running(inspected) && labels::service(name, &inspected["Config"]["Labels"]).is_some() {
        let refresh = ApiRequest::post(REFRESH_PATH).param("container", inspected["Id"].text());
        let _ = engine.json(refresh.param("stopped", true)).await;
    }
    Ok(response)
}

async fn list(context: &Context, mut request: ApiRequest) -> ApiResult<Response> {
    networks::translate_filter(context, &mut request.query, "network");
    images::translate_filter(context, &mut request.query).await;
    let mut answers = context.nodes().ask_all(&request).await?;
    images::translate_lists(&mut answers.found).await;
    let (removed, mut containers) = (Removals::of(context), Vec::new());
    for (engine, list) in answers.found {
        for mut container in list.into_items() {
            if removed.covers_live(&container) {
                continue;
            }
            networks::translate_container(context, &mut container);
            ingress::show_ports(&mut container);
            *container.field_mut("Labels").field_mut(labels::NODE) = (*engine.name).into();
            let status = format!("{} on {}", container["Status"].text(), engine.name);
            container["Status"] = status.into();
            containers.push(container);
        }
    }
    let filters = request.query.filters();
    let limit = request.query.get("limit").parse().ok().filter(|it| *it > 0);
    if request.query.is_true("all") || limit.is_some() || !filters.get("status").is_empty() {
        for node in &answers.unreachable {
            let lost = lost_on(context, node);
            let listed = lost.iter().filter(|it| it.is_listed(&filters));
            containers.extend(listed.map(|it| it.listed()));
        }
    }
    containers.sort_by_key(|container| Reverse(container["Created"].as_i64()));
    containers.truncate(limit.unwrap_or(usize::MAX));
    Ok(response::ok(&Value::Array(containers)))
}

/// Handles `/exec/PATH`.
pub(crate) async fn route_exec(
    context: &Context,
    path: &str,
    request: ApiRequest,
) -> ApiResult<Response> {
    let id = path.split('/').next().unwrap_or_default();
    let inspection = ApiRequest::get(format!("/exec/{id}/json"));
    let found = context.nodes().ask_all(&inspection).await?.found;
    let missing = || ApiError::not_found(format!("No such exec instance: {id}"));
    proxy::forward(context, &found.first().ok_or_else(missing)?.0, request).await
}

pub(crate) async fn commit(context: &Context, request: ApiRequest) -> ApiResult<Response> {
    let engine = engine_of(context, request.query.get("container")).await?;
    proxy::forward(context, &engine, request).await
}
