//! The routes of containers. Lists are merged, and calls that name a container go to its engine.

pub(super) mod create;
pub(super) mod exec;
mod list;
pub(super) mod lost;
pub(super) mod original;
mod ports;
mod prune;
mod vanished;

use std::sync::Arc;

use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use self::ports::PortDisplay;
use super::images::containers::translate_inspected;
use super::networks::ids;
use super::{DockerApi, compose};
use crate::docker::{Container, Json};
use crate::error::Result;
use crate::files::{copies, uploads};
use crate::inventory::Found;
use crate::model::{AnyContainer, Place};
use crate::services::addresses;
use crate::services::replacement::ending::End;
use crate::services::replacement::groups;
use crate::services::replacement::readiness::IsMarkedReady;
use crate::services::start::Inspected;
use crate::transport::{
    ClusterLock, Engine, Parameters, RETRY_INTERVAL, RemovalOptions, Reply, Request, Response,
    Site, can_be_race, proxy, response,
};

/// Handles `/containers/PATH`.
pub(super) async fn route(api: &Arc<DockerApi>, mut request: Request) -> Result<Response> {
    let path = &*request.subpath();
    let (site, method) = (&api.services.site, request.method.clone());
    let attached = path.strip_suffix("/attach/ws");
    let named = attached.map(|reference| (reference, "attach/ws"));
    let named = named.or_else(|| path.rsplit_once('/'));
    let named = named.filter(|(_, action)| !action.is_empty());
    match (method.as_str(), path, named) {
        ("GET", "json", _) => list::list(api, request).await,
        ("POST", "prune", _) => prune::prune(&site.nodes(), &request).await,
        ("POST", "create", _) => {
            let body = request.take_json().await?;
            let creation = create::create(Arc::clone(api), Parameters::of(&request), body);
            let created = site.complete(creation).await?;
            Ok(response::json(StatusCode::CREATED, &created))
        }
        ("DELETE", ..) if !path.contains("/checkpoints/") => {
            let result = call(api, path, "", request).await;
            if result.as_ref().is_err_and(can_be_race)
                && compose::is_missing_predecessor(&site.nodes(), path).await
            {
                return Ok(response::done());
            }
            result
        }
        (_, _, Some((reference, action))) => call(api, reference, action, request).await,
        _ => proxy::forward(site, &site.local, request).await,
    }
}

/// Finds a container, and applies an action to it. An empty action is the removal.
async fn call(
    api: &DockerApi,
    reference: &str,
    action: &str,
    mut request: Request,
) -> Result<Response> {
    if !request.query.is_true("link")
        && compose::take_known_step(api, reference, action, &request).await
    {
        return Ok(response::done());
    }
    // After an error that precedes the body, the connection closes, and the client would only see a broken pipe.
    if ["exec", "update"].contains(&action) {
        request.try_clone(uploads::MAX_BYTES).await;
    }
    let (site, inventories) = (&api.services.site, &api.services.inventories);
    let inspection = match action {
        "json" => Parameters::of(&request),
        _ => Parameters::default(),
    };
    let is_reading = request.method == Method::GET || action == "exec";
    let (since, mut reference) = (Instant::now(), reference.to_owned());
    loop {
        let found = match inventories.find_with(&reference, &inspection).await {
            Err(error) if error.is_not_found() => {
                let id = inventories.substitute(&reference, is_reading).await;
                // A container knows only its recent ids.
                let Some(id) = id.filter(|id| *id != reference) else {
                    return (vanished::respond(inventories, &reference, action).await)
                        .unwrap_or(Err(error));
                };
                let path = format!("/containers/{id}/{action}");
                request.path = path.trim_end_matches('/').to_owned();
                reference = id;
                continue;
            }
            found => found?,
        };
        let (container, node) = (found.container(), found.node());
        if request.method != Method::GET && action != "wait" {
            let key = container.key();
            inventories.check_not_moving(container.name(), |moving| moving.has_container(key))?;
        }
        let may_wait = compose::is_part_of_deploy(api, container, &request, action)
            && site.can_return(node, since);
        match found {
            Found::Lost(lost) if !may_wait => {
                return api.stopped.view(*lost).respond(api, action, &request).await;
            }
            Found::Lost(_) => {}
            Found::Live(engine, inspected) => {
                api.stopped.remove(inspected.id());
                // A prune can remove a stopped container after the lookup. The next lookup then restores it.
                let can_be_pruned =
                    ["start", "rename", "archive"].contains(&action) && !inspected.is_running();
                let copy = match may_wait || can_be_pruned {
                    true => request.try_clone(uploads::MAX_BYTES).await,
                    false => None,
                };
                let Some(copy) = copy else {
                    return call_live(api, &engine, inspected, action, request).await;
                };
                let id = inspected.id().to_owned();
                let is_deploying = inspected.place() == Place::Next && action == "start";
                match call_live(api, &engine, inspected, action, copy).await {
                    Err(error)
                        if error.is_unavailable() && may_wait && site.can_return(node, since) => {}
                    Err(_) if can_be_pruned && !is_deploying && engine.lacks(&id).await => {}
                    result => return result,
                }
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn call_live(
    api: &DockerApi,
    engine: &Engine,
    container: Container,
    action: &str,
    mut request: Request,
) -> Result<Response> {
    let (site, inventories) = (&api.services.site, &api.services.inventories);
    let (parameters, is_forced) = (Parameters::of(&request), request.query.is_true("force"));
    let live = Inspected::new(inventories, engine, &container);
    match action {
        "json" => {
            let inspection = present(site, engine, container, &request).await;
            Ok(response::ok(&inspection))
        }
        "start" | "restart" if container.place() == Place::Next => {
            let deploy = groups::deploy(Arc::clone(inventories), engine.node, container);
            site.complete(deploy).await.map(|()| response::done())
        }
        "start" => {
            let former = addresses::for_first_start(&container);
            Ok(live.start(&former, &parameters).await?.into_response())
        }
        "restart" => Ok(live.restart(&parameters).await?.into_response()),
        "exec" | "kill" => {
            // Such a command often makes the program read its files again.
            let _ = copies::refresh_on(site, engine, &container, false).await;
            compose::note_hook(engine, &container, &mut request).await;
            match action {
                "exec" => exec::create(api, engine, request).await,
                _ => proxy::forward(site, engine, request).await,
            }
        }
        "stop" => {
            let end = End::Stop(parameters.clone());
            if !compose::prepare_end(api, live, &end).await? {
                return Ok(response::done());
            }
            Ok(live.stop(&parameters).await?.into_response())
        }
        "rename" => {
            let name = request.query.get("name").trim_start_matches('/');
            if compose::enlist(engine, &container, name).await? {
                return Ok(response::done());
            }
            let _lease = site.lock(ClusterLock::Container(name.to_owned())).await?;
            if container.name() != name {
                inventories.check_name_is_free(name).await?;
            }
            proxy::forward(site, engine, request).await
        }
        "archive"
            if request.method == Method::PUT
                && !container.is_running()
                && container.is_placed() =>
        {
            uploads::forward(site, engine, container.id(), request).await
        }
        "" if !request.query.is_true("link") => {
            if compose::prepare_end(api, live, &End::Removal { is_forced }).await? {
                let options = RemovalOptions {
                    force: is_forced,
                    with_volumes: request.query.is_true("v"),
                    is_prune: false,
                };
                let reference = request.path.trim_start_matches("/containers/");
                engine.remove(reference, options).await?;
            }
            Ok(response::done())
        }
        _ => proxy::forward(site, engine, request).await,
    }
}

/// Returns an inspection as one engine would give it.
async fn present(site: &Site, engine: &Engine, container: Container, request: &Request) -> Value {
    let mut json = container.json.clone();
    if container.has_health("starting")
        && container.generation().is_some()
        && engine.ask(IsMarkedReady::with(container.id())).await == Ok(true)
    {
        json["State"]["Health"]["Status"] = "healthy".into();
    }
    if container.place() == Place::Next {
        json["Name"] = format!("/{}", container.replica()).into();
    }
    PortDisplay::new(site).add_to_inspected(engine.node, &container, &mut json);
    original::restore_inspected(engine, &mut json, &request.headers).await;
    ids::translate_container(site, &mut json);
    translate_inspected(engine, &mut json).await;
    *json.field_mut("Node") = json!({"ID": engine.node, "Name": *engine.name});
    json
}
