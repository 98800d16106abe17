//! Stops or removes a container of a reachable engine for a client, and stores that in the desired state of its service.

use crate::api::{Client, DockerApi, compose};
use crate::docker::Container;
use crate::error::Result;
use crate::model::{AnyContainer, RunState};
use crate::services::replacement::ending::End;
use crate::services::revisions::recorder;
use crate::services::start::Inspected;
use crate::transport::{
    Engine, Parameters, RemovalOptions, Reply, Request, Response, Verb, response,
};

pub(super) async fn stop(
    api: &DockerApi,
    engine: &Engine,
    container: &Container,
    parameters: Parameters,
    client: Client,
) -> Result<Response> {
    let inventories = &api.services.inventories;
    let live = Inspected::new(inventories, engine, container);
    let step = api.commands.begin_stop(container.labels(), client).await?;
    let has_successor = compose::stops_for_successor(api, container, client);
    if let Some(step) = step.as_ref().filter(|_| !has_successor)
        && step.hold_stop(engine, container, &parameters).await
    {
        recorder::catch_up(&api.services, &container.unit()).await;
        return Ok(response::done());
    }
    let stop = Box::pin(async {
        if !compose::prepare_end(api, live, &End::Stop(parameters.clone()), client).await?
            || step
                .as_ref()
                .is_some_and(|step| !step.note_stop(engine, container))
        {
            return Ok(response::done());
        }
        if has_successor && step.is_some() && container.is_running() {
            // It must be able to return if the command fails.
            let _ = engine.keep(container.id()).await;
        }
        Ok(live.end_run(Verb::Stop, &parameters).await?.into_response())
    });
    if has_successor {
        return stop.await;
    }
    let state = RunState::Stopped(step.as_ref().map_or(0, |step| step.caller.digest()));
    inventories.with_run_state(container, state, stop).await
}

pub(super) async fn remove(
    api: &DockerApi,
    engine: &Engine,
    container: &Container,
    request: &Request,
) -> Result<Response> {
    let (inventories, client) = (&api.services.inventories, Client::of(request));
    let live = Inspected::new(inventories, engine, container);
    let is_forced = request.query.is_true("force");
    let step = api.commands.step(container.labels(), client).await?;
    if let Some(own) = &step
        && own.hold_removal(container).await?
    {
        drop(step);
        api.commands.apply_lone_removal(container, client).await?;
        return Ok(response::done());
    }
    let is_aside = async || match &step {
        Some(step) => step.set_aside(engine, container).await,
        None => false,
    };
    let removal = Box::pin(async {
        if compose::prepare_end(api, live, &End::Removal { is_forced }, client).await?
            && !is_aside().await
        {
            let options = RemovalOptions {
                force: is_forced,
                with_volumes: request.query.is_true("v"),
                is_prune: false,
            };
            let reference = request.path.trim_start_matches("/containers/");
            engine.remove(reference, options).await?;
        }
        Ok(())
    });
    inventories
        .with_removal(container, is_forced, !client.is_compose(), removal)
        .await?;
    Ok(response::done())
}
