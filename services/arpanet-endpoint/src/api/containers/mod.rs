//! The routes of containers. Lists are merged, and calls that name a container go to its engine.

pub(super) mod create;
mod ending;
pub(super) mod exec;
mod list;
pub(super) mod lost;
pub(super) mod original;
mod ports;
mod prune;
mod vanished;

use std::future::ready;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use self::ports::PortDisplay;
use super::compose::command::starts;
use super::images::containers::translate_inspected;
use super::networks::ids;
use super::{Client, DockerApi, compose};
use crate::decisions::steps::MAX_STEPS_PER_NODE;
use crate::docker::{
    Container, ContainerId, ContainerIdBuf, ContainerName, Json, Status, is_stop_signal,
};
use crate::error::{Fault, Result};
use crate::files::{copies, uploads};
use crate::inventory::{Deferred, Found, Inventories};
use crate::model::{AnyContainer, Place, RunState};
use crate::services::replacement::driver::Companions;
use crate::services::replacement::ending::End;
use crate::services::replacement::readiness::IsMarkedReady;
use crate::services::replacement::{groups, rolling_restart};
use crate::services::{Services, workloads};
use crate::transport::{
    ClusterLock, Engine, Parameters, RETRY_INTERVAL, RemovalOptions, Reply, Request, Response,
    Site, can_be_race, proxy, response,
};

/// The actions that an engine accepts only with `POST`. The endpoint applies some of them itself.
const CHANGES: [&str; 9] = [
    "exec", "kill", "pause", "rename", "restart", "start", "stop", "unpause", "update",
];

/// Handles `/containers/PATH`.
pub(super) async fn route(api: &Arc<DockerApi>, mut request: Request) -> Result<Response> {
    let path = &*request.subpath();
    let (site, method) = (&api.services.site, request.method.clone());
    let attached = path.strip_suffix("/attach/ws");
    let named = attached.map(|reference| (reference, "attach/ws"));
    let named = named.or_else(|| path.rsplit_once('/'));
    // A proxy in front of the socket can allow each `GET`, so that must change nothing.
    let named = named.filter(|(_, action)| {
        !action.is_empty() && (method == Method::POST || !CHANGES.contains(action))
    });
    match (method.as_str(), path, named) {
        ("GET", "json", _) => list::list(api, request).await,
        ("POST", "prune", _) => prune::prune(&site.nodes(), &request).await,
        ("POST", "create", _) => {
            let (body, client) = (request.take_json().await?, Client::of(&request));
            let creation = create::create(Arc::clone(api), request.parameters(), body, client);
            let created = site.complete(creation).await?;
            Ok(response::json(StatusCode::CREATED, &created))
        }
        ("DELETE", ..) if !path.contains("/checkpoints/") => {
            call_in_command(api, path, "", request).await
        }
        (_, _, Some((reference, "start"))) => start_with_batch(api, reference, request).await,
        (_, _, Some((reference, action))) => call_in_command(api, reference, action, request).await,
        _ => proxy::forward(site, &site.local, request).await,
    }
}

/// Handles a start. Compose's starts of further replicas return at once, and the last start of their service applies them.
async fn start_with_batch(api: &DockerApi, reference: &str, request: Request) -> Result<Response> {
    let (client, id) = (Client::of(&request), ContainerId::new(reference));
    let (site, inventories) = (&api.services.site, &api.services.inventories);
    if api.commands.answer_probe(id, client) {
        return Ok(response::done());
    }
    api.commands.check_no_lost_batch(id, client)?;
    api.commands.announce_first_start(id, client).await?;
    let Some(mut batch) = api.commands.join_batch(id, client) else {
        api.commands.check(reference, client).await?;
        let nodes = site.nodes();
        if let Some((_, known)) = nodes.container(id)
            && let Err(error) =
                (inventories.store_run_state(known, RunState::Running, Deferred::default())).await
        {
            return Err(api.commands.fail(reference, error, client).await);
        }
        return Ok(response::done());
    };
    let first_starts = repeat_starts(api, batch.first_starts.clone(), &request);
    let head = request.head();
    let own = Box::pin(call_in_command(api, reference, "start", request));
    let (response, others) = tokio::join!(own, first_starts);
    batch.end();
    let response = others.and(response)?;
    // A further start would run a replica again that has ended, or that a user has stopped.
    let (nodes, mut remaining) = (site.nodes(), batch.successors.clone());
    remaining.retain(|id| (nodes.container(id)).is_none_or(|(_, it)| it.place() != Place::Current));
    repeat_starts(api, remaining, &head).await?;
    Ok(response)
}

/// Repeats a start request for each of these containers. An error cancels none of them, because that could interrupt the undo.
fn repeat_starts<'a>(
    api: &'a DockerApi,
    ids: Vec<ContainerIdBuf>,
    request: &Request,
) -> BoxFuture<'a, Result<()>> {
    let mut starts = Vec::new();
    for id in ids {
        let mut repeated = request.head();
        repeated.path = format!("/containers/{id}/start");
        let start = async move {
            if api.commands.skip_if_stopped(&id, Client::of(&repeated)) {
                return Ok(response::done());
            }
            call_in_command(api, id.as_str(), "start", repeated).await
        };
        starts.push(start.boxed());
    }
    let limit = MAX_STEPS_PER_NODE * api.services.site.nodes().engines().count().max(1);
    let results = stream::iter(starts).buffer_unordered(limit);
    let first_error = results.fold(Ok(()), |all: Result<()>, own| ready(all.and(own.map(drop))));
    first_error.boxed()
}

/// Same as [`call`]. If the request is a step of Compose, its failure undoes the [command](compose::command), and ends the further steps.
async fn call_in_command(
    api: &DockerApi,
    reference: &str,
    action: &str,
    request: Request,
) -> Result<Response> {
    let client = Client::of(&request);
    let is_compose = client.is_compose();
    let is_step = ["", "stop", "rename", "start"].contains(&action)
        || (is_compose && ["json", "archive", "exec"].contains(&action));
    if is_compose && action == "exec" {
        api.commands.end_deferral(reference, client).await;
    }
    if is_compose && is_step {
        api.commands.check(reference, client).await?;
    }
    if ["", "stop", "rename", "start"].contains(&action)
        && api.commands.runs.has_skipped(client, reference)
    {
        return Ok(response::done());
    }
    let nodes = || api.services.site.nodes();
    match Box::pin(call(api, reference, action, request)).await {
        Err(error)
            if ["", "stop"].contains(&action)
                && can_be_race(&error)
                && compose::is_missing_predecessor(&nodes(), reference).await =>
        {
            Ok(response::done())
        }
        Err(error) if is_step && (is_compose || action == "start") => {
            if action == "json" {
                api.commands.check_after_deploy(reference, client).await?;
            }
            Err(api.commands.fail(reference, error, client).await)
        }
        result => result,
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
        "json" => request.parameters(),
        _ => Parameters::default(),
    };
    let is_reading = request.method == Method::GET || action == "exec";
    let (since, mut reference) = (Instant::now(), reference.to_owned());
    loop {
        let found = match inventories.find_with(&reference, &inspection).await {
            Err(error) if error.is_not_found() => {
                let id = inventories.substitute(&reference, is_reading).await;
                // A container knows only its recent ids.
                let Some(id) = id.filter(|id| id.0 != reference) else {
                    return (vanished::respond(inventories, &reference, action).await)
                        .unwrap_or(Err(error));
                };
                let path = format!("/containers/{id}/{action}");
                request.path = path.trim_end_matches('/').to_owned();
                reference = id.0;
                continue;
            }
            found => found?,
        };
        let (container, node) = (found.container(), found.node());
        if request.method != Method::GET && action != "wait" {
            let key = container.key();
            inventories.check_not_moving(container.name(), |moving| moving.has_container(key))?;
        }
        let _derived_lease = match end_of(action, &request) {
            Some(end) => {
                workloads::before_end(inventories, container, &end, request.query.is_true("v"))
                    .await?
            }
            None => None,
        };
        let may_wait = compose::is_part_of_deploy(api, container, &request, action)
            && site.can_return(node, since);
        match found {
            Found::Lost(lost) if !may_wait => {
                return lost::respond(api, &lost, action, &request).await;
            }
            Found::Lost(_) => {}
            Found::Live(engine, inspected) => {
                // A prune can remove a stopped container after the lookup. The next lookup then restores it.
                let can_be_pruned = ["start", "rename", "archive"].contains(&action)
                    && !inspected.is_running()
                    && !inspected.is_transient();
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

fn end_of(action: &str, request: &Request) -> Option<End> {
    match action {
        "stop" => Some(End::Stop(request.parameters())),
        "" if !request.query.is_true("link") => Some(End::Removal {
            is_forced: request.query.is_true("force"),
        }),
        _ => None,
    }
}

/// Repeats a request for a container with each one that is derived from it, one after another.
///
/// # Errors
/// The first failure, after all other copies have got the request. A copy that is gone or in another state is no failure.
async fn repeat_for_derived(
    inventories: &Inventories,
    original: &Container,
    action: &str,
    request: &Request,
) -> Result<()> {
    let mut result = Ok(());
    for (node, copy) in workloads::derived(inventories, &original.family()) {
        let mut request = request.head();
        request.path = format!("/containers/{}/{action}", copy.id);
        if let Some(engine) = &node.engine
            && let Err(error) = engine.json(request).await
            && ![Fault::NotFound, Fault::Conflict].contains(&error.fault)
        {
            // With another fault, the caller could repeat the request, and send a signal twice.
            let error = error.with_fault(Fault::Internal);
            result = result.and(Err(
                error.context(format!("could not {action} {}", copy.name))
            ));
        }
    }
    result
}

async fn call_live(
    api: &DockerApi,
    engine: &Engine,
    container: Container,
    action: &str,
    request: Request,
) -> Result<Response> {
    let (site, inventories) = (&api.services.site, &api.services.inventories);
    let parameters = request.parameters();
    let client = Client::of(&request);
    let mut derived = Ok(());
    if ["kill", "pause", "unpause"].contains(&action) && container.workload().has_derived() {
        derived = repeat_for_derived(inventories, &container, action, &request).await;
    }
    let response = match action {
        "json" => {
            let mut shown = Container::new(present(site, engine, &container, &request).await);
            if client.is_compose() {
                compose::health::add(&api.commands, engine, &container, &mut shown).await;
                api.commands.note_inspection(&shown, client);
                if shown.status() == Status::Ended || shown.has_health("unhealthy") {
                    api.commands.check_after_deploy(shown.id(), client).await?;
                }
            }
            Ok(response::ok(&shown.json))
        }
        "start" => {
            let start = starts::start(&api.commands, engine, &container, &parameters, client);
            let change = inventories.with_run_state(&container, RunState::Running, Box::pin(start));
            let change = change.await;
            if change.as_ref().is_err_and(|error| !error.is_unavailable()) {
                remove_if_transient(engine, &container).await;
            }
            let response = change?.into_response();
            api.starts.note_start(&container, client);
            Ok(response)
        }
        "restart" => {
            if client.is_compose() {
                Box::pin(compose::files::check_restart(site, engine, &container)).await?;
            }
            let restart = Box::pin(restart(&api.services, engine, &container, &parameters));
            let restart = inventories.with_run_state(&container, RunState::Running, restart);
            restart.await?;
            api.starts.note_start(&container, client);
            Ok(response::done())
        }
        "exec" | "kill" => {
            // An engine refuses to kill a container that does not run.
            if action == "kill"
                && is_stop_signal(request.query.get("signal"))
                && container.is_running()
                && !compose::stops_for_successor(api, &container, client)
            {
                inventories
                    .store_run_state(&container, RunState::Stopped(0), Deferred::default())
                    .await?;
            }
            // Such a command often makes the program read its files again.
            let _ = copies::refresh_on(site, engine, &container, false).await;
            match action {
                "exec" => Box::pin(exec::create(api, engine, &container, request)).await,
                _ => proxy::forward(site, engine, request).await,
            }
        }
        "stop" => ending::stop(api, engine, &container, parameters, client).await,
        "rename" => {
            let name = ContainerName::new(request.query.get("name").trim_start_matches('/'));
            let _step = api.commands.step(container.labels(), client).await?;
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
            let (response, upload) =
                uploads::forward(site, engine, container.id(), request).await?;
            api.commands.note_upload(&container, &upload);
            Ok(response)
        }
        "" if !request.query.is_true("link") => {
            ending::remove(api, engine, &container, &request).await
        }
        _ => proxy::forward(site, engine, request).await,
    }?;
    derived.map(|()| response)
}

/// The restart of a successor begins its deploy.
async fn restart(
    services: &Services,
    engine: &Engine,
    container: &Container,
    parameters: &Parameters,
) -> Result<()> {
    if container.place() != Place::Next {
        return rolling_restart::restart(services, engine, container, parameters).await;
    }
    let (inventories, successor) = (Arc::clone(&services.inventories), container.clone());
    let deploy = groups::deploy(
        inventories,
        engine.node,
        successor,
        Companions::default(),
        async { Ok(()) },
        || Ok(false),
    );
    services.site.complete(deploy).await
}

/// Returns an inspection as one engine would give it.
async fn present(site: &Site, engine: &Engine, container: &Container, request: &Request) -> Value {
    let mut json = container.json.clone();
    if container.has_health("starting")
        && container.is_placed()
        && engine.ask(IsMarkedReady::with(container.id())).await == Ok(true)
    {
        json["State"]["Health"]["Status"] = "healthy".into();
    }
    if container.place() == Place::Next {
        json["Name"] = format!("/{}", container.replica()).into();
    }
    PortDisplay::new(site).add_to_inspected(engine.node, container, &mut json);
    original::restore_inspected(engine, &mut json, &request.headers).await;
    ids::translate_container(site, &mut json);
    translate_inspected(engine, &mut json).await;
    *json.field_mut("Node") = json!({"ID": engine.node, "Name": *engine.name});
    json
}

/// After a failed start, `docker run --rm` waits for the removal of its container. An engine removes it only if it has got that start.
async fn remove_if_transient(engine: &Engine, container: &Container) {
    if container.status() == Status::Created && container.is_transient() {
        let options = RemovalOptions {
            with_volumes: true,
            ..RemovalOptions::PLAIN
        };
        let _ = engine.remove(container.id(), options).await;
    }
}
