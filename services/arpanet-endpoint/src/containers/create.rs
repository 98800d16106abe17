//! Creates a container: [`Survey`] collects the facts, [`plan`] decides, and this file applies the operations.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::try_join_all;
use hyper::StatusCode;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::lookup::{self, Found};
use super::occupants::Creation;
use super::plan::{Operation, Plan, plan};
use super::request::ContainerRequest;
use super::survey::Survey;
use crate::context::Context;
use crate::data::data_of;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::inventory::{REFRESH_PATH, Removal, change_removals};
use crate::json::Json;
use crate::pruning::{retry_if_missing, spares};
use crate::replacement::{self, Place};
use crate::request::ApiRequest;
use crate::{files, images, labels, locks, mounts, networks, volumes};

/// Returns the response of the engine, with the id and the warnings. `head` has the client's version and parameters.
pub(crate) async fn create(
    context: Arc<Context>,
    head: ApiRequest,
    mut body: Value,
) -> ApiResult<Value> {
    networks::translate_creation(&context, &mut body);
    let container = ContainerRequest::parse(head.query.get("name"), head.version, body)?;
    if container.image.is_empty() {
        return context.local.json(head.json(&container.body)).await;
    }
    for name in &container.networks {
        if let Err(error) = networks::revive(&context, name).await {
            tracing::warn!(%error, name, "could not return a removed network to all engines");
        }
    }
    let mut names = BTreeSet::from_iter(container.volumes().map(volumes::lock_name));
    names.extend((!container.name.is_empty()).then(|| lookup::lock_name(&container.name)));
    let _locks = locks::lock(&context, names).await;
    let since = Instant::now();
    loop {
        remove_abandoned(&context, &container).await?;
        let mut survey = Survey::take(&context, &container).await?;
        survey.image.request_platform(head.query.get("platform"))?;
        let may_wait = |it: &Found| can_be_restarting(&context, it, since);
        let is_absent = |it: &Found| {
            matches!(it, Found::Lost(_))
                || survey
                    .unreachable_nodes()
                    .any(|node| node.address == it.node())
        };
        if !survey
            .predecessor
            .as_ref()
            .is_some_and(|it| is_absent(it) && may_wait(it))
        {
            let attempt = || place_and_create(&context, &container, &survey, head.head());
            match survey.image.try_nodes(attempt).await {
                Err(error)
                    if error.status == StatusCode::SERVICE_UNAVAILABLE
                        && survey.predecessor.as_ref().is_some_and(may_wait) => {}
                result => return result,
            }
        }
        sleep(replacement::RETRY_INTERVAL).await;
    }
}

/// Whether the creation of a successor waits for an agent that can be restarting. A predecessor that counts as lost would be killed.
fn can_be_restarting(context: &Context, predecessor: &Found, since: Instant) -> bool {
    let is_stateless = match predecessor {
        Found::Live(_, it) => data_of(&mounts::listed(it), predecessor.labels()).is_empty(),
        Found::Lost(it) => {
            it.summary.data.is_none()
                && it
                    .node
                    .info()
                    .is_some_and(|it| !it.is_stopped && !it.is_hidden)
        }
    };
    is_stateless && replacement::can_return(context, predecessor.node(), since)
}

/// Removes the successor that an interrupted command has left under the same temporary name. Compose does not see it.
async fn remove_abandoned(context: &Context, container: &ContainerRequest) -> ApiResult<()> {
    if container.predecessor().is_some()
        && let Ok(Found::Live(engine, found)) =
            lookup::find(context, &container.name, ApiRequest::get("")).await
        && Place::of_live(&found).1 == Place::Temporary
    {
        engine.json(engine.removal(found["Id"].text())).await?;
    }
    Ok(())
}

async fn place_and_create(
    context: &Context,
    container: &ContainerRequest,
    survey: &Survey,
    head: ApiRequest,
) -> ApiResult<Value> {
    let id = labels::new_id();
    let plan = {
        let mut creations = context.creations.lock();
        let plan = plan(container, survey, &creations, &id)?;
        let (occupant, completed) = (plan.occupant.clone(), None);
        creations.push(Creation {
            occupant,
            completed,
        });
        plan
    };
    let target = survey.nodes.engine(plan.occupant.node);
    let target = target.ok_or_else(|| ApiError::internal("the chosen node has no engine"))?;
    let create = || apply(context, &plan, survey, target, head.head());
    // A prune can remove a replacement before its protection has begun.
    let created = match (plan.operations.iter()).any(|it| matches!(it, Operation::KeepUntilStart)) {
        true => retry_if_missing(create).await,
        false => create().await,
    };
    context.creations.finish(&id, created.is_ok());
    for operation in &plan.operations {
        if let Operation::CopyFiles(copies) = operation {
            files::settle(target, copies).await;
        }
    }
    let mut created = created?;
    if !plan.warnings.is_empty() {
        let mut warnings = created.field_mut("Warnings").take().into_items();
        warnings.extend(plan.warnings.into_iter().map(Value::from));
        created["Warnings"] = warnings.into();
    }
    Ok(created)
}

/// If no container is created, the volumes that this has created are removed again.
async fn apply(
    context: &Context,
    plan: &Plan,
    survey: &Survey,
    target: &Engine,
    head: ApiRequest,
) -> ApiResult<Value> {
    let id = &plan.occupant.id;
    let (mut created, mut new_volumes) = (Value::Null, Vec::new());
    for operation in &plan.operations {
        let applied = match operation {
            Operation::Provide { networks } => {
                let copies = networks
                    .iter()
                    .map(|name| networks::wait_on(context, target, name));
                let image = images::provide(context, &survey.image, target);
                tokio::try_join!(image, try_join_all(Vec::from_iter(copies))).map(drop)
            }
            Operation::CopyFiles(copies) => files::provide(target, copies).await,
            Operation::CreateVolume(volume) => {
                let result = target
                    .json(ApiRequest::post("/volumes/create").json(volume))
                    .await;
                result.map(|_| new_volumes.push(volume["Name"].text()))
            }
            Operation::CreateContainer { name, body } => {
                let head = name
                    .iter()
                    .fold(head.head(), |head, it| head.param("name", it));
                let body = survey.image.rename_for(target.node, body);
                let result = create_on(context, target, head.json(&body), id).await;
                result.map(|response| created = response)
            }
            Operation::KeepUntilStart => {
                // Compose would go on to remove the predecessor, after which nothing keeps the volumes.
                let kept = spares::keep_on(target, created["Id"].text()).await;
                if kept.is_err() {
                    let _ = target.json(target.removal(created["Id"].text())).await;
                }
                kept
            }
            Operation::Announce => {
                let request =
                    ApiRequest::post(REFRESH_PATH).param("container", created["Id"].text());
                target.json(request).await.map(drop)
            }
            Operation::RemovePlaceholders => {
                for volume in &survey.volumes {
                    let _ = volume.remove_requests().await;
                }
                Ok(())
            }
            Operation::MarkStopped(predecessor) => {
                context.stopped_containers.insert(predecessor);
                Ok(())
            }
            Operation::KeepPredecessor(id) => context.recreations.insert(id).await,
        };
        if let Err(error) = applied {
            for name in new_volumes.iter().filter(|_| created.is_null()) {
                let _ = target
                    .json(ApiRequest::delete(format!("/volumes/{name}")))
                    .await;
            }
            return Err(error);
        }
    }
    Ok(created)
}

async fn create_on(
    context: &Context,
    target: &Engine,
    request: ApiRequest,
    id: &str,
) -> ApiResult<Value> {
    let created = target.json(request).await;
    if created
        .as_ref()
        .is_err_and(|it| it.status == StatusCode::SERVICE_UNAVAILABLE)
    {
        // The engine can have created it. Its anonymous volumes are empty, unless a client on its side has started it.
        let removal = Removal {
            node: target.node,
            placement: id.to_owned(),
            with_volumes: true,
            only_if_stopped: true,
        };
        change_removals(context, |removals| removals.extend([removal])).await?;
    }
    created
}
