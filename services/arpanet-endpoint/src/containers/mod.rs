//! The routes of containers. Lists are merged, and calls that name a container go to its engine.

mod candidates;
mod create;
mod list;
mod lookup;
mod lost;
mod occupants;
mod original;
mod plan;
mod ports;
mod prune;
mod request;
mod rewrite;
mod succession;
mod survey;
mod ties;
mod vanished;

use std::sync::Arc;

use arpanet_core::AppAddr;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

pub(crate) use self::create::create;
use self::lookup::Found;
pub(crate) use self::lookup::{engine_of, substitute};
pub(crate) use self::lost::{LOST_EXIT_CODE, StoppedContainers, lost_on};
pub(crate) use self::occupants::Creations;
pub(crate) use self::original::{OriginalRequest, take_labels};
use self::ports::display::PortDisplay;
pub(crate) use self::ports::start::{self, START_PATH};
pub(crate) use self::ports::{forwarded_ports, has_address, home_ports};
pub(crate) use self::succession::parse_order;
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::inventory::REFRESH_PATH;
use crate::json::Json;
use crate::pruning;
use crate::relocation::transfer::Transfers;
use crate::relocation::uploads;
use crate::removals::is_running;
use crate::replacement::{self, Place, addresses, requests};
use crate::request::ApiRequest;
use crate::response::{self, Response};
use crate::{duplicates, files, images, labels, locks, networks, proxy};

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
        ("GET", "json", _) => list::list(context, request).await,
        ("POST", "prune", _) => prune::prune(context, &request).await,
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
    context: &Arc<Context>,
    reference: &str,
    action: &str,
    request: ApiRequest,
) -> ApiResult<Response> {
    let result = find_and_call(context, reference, action, request).await;
    // Compose gives up a replacement if a prune has removed the stopped predecessor first.
    if action.is_empty()
        && pruning::can_be_race(status_of(&result))
        && lookup::is_missing_predecessor(context, reference).await
    {
        return Ok(response::empty(StatusCode::NO_CONTENT));
    }
    result
}

async fn find_and_call(
    context: &Arc<Context>,
    reference: &str,
    action: &str,
    mut request: ApiRequest,
) -> ApiResult<Response> {
    let inspection = match action {
        "json" => request.head(),
        _ => ApiRequest::get(""),
    };
    let (since, is_reading) = (
        Instant::now(),
        request.method == Method::GET || action == "exec",
    );
    let mut reference = reference.to_owned();
    loop {
        let found = match lookup::find(context, &reference, inspection.head()).await {
            Err(error) if error.is_not_found() => {
                let id = lookup::substitute(context, &reference, is_reading).await;
                // A container knows only its recent ids.
                let Some(id) = id.filter(|id| *id != reference) else {
                    return (vanished::respond(context, &reference, action).await)
                        .unwrap_or(Err(error));
                };
                request.path = format!("/containers/{id}/{action}")
                    .trim_end_matches('/')
                    .to_owned();
                reference = id;
                continue;
            }
            found => found?,
        };
        let (id, name) = found.id_and_name();
        if request.method != Method::GET && action != "wait" {
            let key = labels::key(found.labels(), id);
            Transfers::of(context).check(name, |it| it.has_container(key))?;
        }
        let (id, node) = (id.to_owned(), found.node());
        let may_wait = requests::is_part_of_deploy(context, (&id, found.place()), &request, action)
            && replacement::can_return(context, node, since);
        match found {
            Found::Lost(lost) if !may_wait => return lost.respond(context, action, &request).await,
            Found::Lost(_) => {}
            Found::Live(engine, inspected) => {
                // A prune can remove a stopped container after the lookup. The next lookup then restores it.
                let can_be_pruned =
                    ["start", "rename", "archive"].contains(&action) && !is_running(&inspected);
                let copy = match may_wait || can_be_pruned {
                    true => request.try_clone(uploads::MAX_BYTES).await,
                    false => None,
                };
                let Some(copy) = copy else {
                    return call_live(context, (engine, inspected), action, request).await;
                };
                let is_deploying = Place::of_live(&inspected).1 == Place::Next && action == "start";
                match call_live(context, (engine.clone(), inspected), action, copy).await {
                    Err(error)
                        if error.status == StatusCode::SERVICE_UNAVAILABLE
                            && may_wait
                            && replacement::can_return(context, node, since) => {}
                    result
                        if can_be_pruned
                            && !is_deploying
                            && status_of(&result).as_u16() >= 400
                            && engine.lacks(&id).await => {}
                    result => return result,
                }
            }
        }
        sleep(replacement::RETRY_INTERVAL).await;
    }
}

async fn call_live(
    context: &Arc<Context>,
    (engine, mut inspected): (Engine, Value),
    action: &str,
    mut request: ApiRequest,
) -> ApiResult<Response> {
    let (container, done) = (
        (&engine, &inspected),
        response::empty(StatusCode::NO_CONTENT),
    );
    let is_successor = Place::of_live(&inspected).1 == Place::Next;
    if ["restart", "exec", "kill"].contains(&action) {
        files::refresh_before(context, action, &engine, &inspected).await?;
    } else if ["stop", ""].contains(&action)
        && !requests::prepare_end(context, container, &request).await?
    {
        return Ok(done);
    }
    match action {
        "json" => {
            if replacement::is_marked_ready(&engine, &inspected).await {
                inspected["State"]["Health"]["Status"] = "healthy".into();
            }
            if is_successor {
                inspected["Name"] = format!("/{}", Place::of_live(&inspected).0).into();
            }
            PortDisplay::new(context).add_to_inspected(engine.node, &mut inspected);
            original::restore_inspected(&engine, &mut inspected, &request.headers).await;
            networks::translate_container(context, &mut inspected);
            images::translate_container(&engine, &mut inspected).await;
            *inspected.field_mut("Node") = json!({"ID": engine.node, "Name": *engine.name});
            Ok(response::ok(&inspected))
        }
        "start" | "restart" if is_successor => {
            let deploy = replacement::deploy(Arc::clone(context), inspected);
            context.complete(deploy).await.map(|()| done)
        }
        "start" => {
            start(
                context,
                container,
                &addresses::for_first_start(&inspected),
                request,
            )
            .await
        }
        "restart" => start::start(context, action, container, request).await,
        "stop" => stop(context, &engine, &inspected, request).await,
        "rename" => {
            let name = request.query.get("name").trim_start_matches('/');
            if requests::enlist(&engine, &inspected, name).await? {
                return Ok(done);
            }
            let _lock = locks::lock(context, [lookup::lock_name(name)].into()).await;
            if inspected["Name"].text().trim_start_matches('/') != name {
                lookup::check_name_is_free(context, name).await?;
            }
            proxy::forward(context, &engine, request).await
        }
        "archive"
            if request.method == Method::PUT
                && !is_running(&inspected)
                && inspected["Config"]["Labels"][labels::ID].is_string() =>
        {
            uploads::forward(context, container, request).await
        }
        "" if !request.query.is_true("link") => {
            let reference = request.path.trim_start_matches("/containers/");
            request.path = engine.removal(reference).path;
            proxy::forward(context, &engine, request).await
        }
        _ => proxy::forward(context, &engine, request).await,
    }
}

/// Starts an inspected container with its files and ports, and if possible with one of the `preferred` addresses in each network.
///
/// # Errors
/// Those of the engine. 503 if the container has been removed meanwhile, because its node can be restoring it.
pub(crate) async fn start(
    context: &Context,
    container @ (engine, inspected): (&Engine, &Value),
    preferred: &[AppAddr],
    request: ApiRequest,
) -> ApiResult<Response> {
    let repetition = request.head();
    let result = start_once(context, container, preferred, request).await;
    let status = status_of(&result);
    if status.as_u16() < 400 || status == StatusCode::SERVICE_UNAVAILABLE {
        return result;
    }
    if engine.lacks(inspected["Id"].text()).await {
        let name = inspected["Name"].text().trim_start_matches('/');
        return Err(ApiError::unavailable(format!(
            "{name} was removed before its start"
        )));
    }
    if status != StatusCode::NOT_FOUND {
        return result;
    }
    match networks::reconnect(context, engine, inspected).await {
        Ok(true) => start_once(context, container, preferred, repetition).await,
        _ => result,
    }
}

fn status_of(result: &ApiResult<Response>) -> StatusCode {
    (result.as_ref()).map_or_else(|error| error.status, Response::status)
}

async fn start_once(
    context: &Context,
    container @ (engine, inspected): (&Engine, &Value),
    preferred: &[AppAddr],
    request: ApiRequest,
) -> ApiResult<Response> {
    files::refresh_before(context, "start", engine, inspected).await?;
    let networks = inspected["NetworkSettings"]["Networks"].entries();
    let networks = networks.filter_map(|it| Some(context.cluster.engine_network(it.0)?.net));
    let networks = Vec::from_iter(networks.map(Some));
    let preferred = Vec::from_iter(
        preferred
            .iter()
            .copied()
            .filter(|it| networks.contains(&it.net())),
    );
    let _turn = match networks.is_empty() {
        true => None,
        false => Some(addresses::take_turn(engine, &preferred).await),
    };
    start::start(context, "start", container, request).await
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
