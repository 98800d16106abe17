//! Stops a replaced container of this node, after its last request.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use tokio::time::{Instant, sleep, timeout};

use super::deploy::{RESTART_TIME, RETRY_INTERVAL, can_return};
use super::member::Place;
use super::peer_request;
use super::sockets::Sockets;
use crate::containers::has_address;
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::pruning::spares;
use crate::request::ApiRequest;
use crate::response::{self, Response};

/// Time in which a node gets the records of a renamed container.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for connections that were on their way, and for the nodes without an endpoint.
const SETTLING_TIME: Duration = Duration::from_millis(500);
/// Docker's default for `stop_grace_period`.
const DEFAULT_GRACE_SECONDS: u64 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns when a container has stopped.
pub(super) async fn request(engine: &Engine, id: &str) -> ApiResult<()> {
    let request = peer_request("retire").param("container", id);
    engine.json(request).await.map(drop)
}

pub(super) async fn respond(context: &Context, request: &ApiRequest) -> ApiResult<Response> {
    let id = request.query.get("container");
    let _guard = context.locks.get(&lock_name(id)).lock_owned().await;
    retire(context, id).await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Retires a container in the background, unless that is under way.
pub(super) fn begin(context: &Arc<Context>, id: &str) {
    if let Ok(guard) = context.locks.get(&lock_name(id)).try_lock_owned() {
        let (shared, id) = (Arc::clone(context), id.to_owned());
        context.spawn(async move { drop((retire(&shared, &id).await, guard)) });
    }
}

fn lock_name(id: &str) -> String {
    format!("retirement {id}")
}

async fn retire(context: &Context, id: &str) -> ApiResult<()> {
    let inspected = context.local.inspect(id).await?;
    if inspected["State"]["Status"] == "running" && Place::of_live(&inspected).1 == Place::Old {
        let name = inspected["Name"].text().trim_start_matches('/');
        if has_address(context, &inspected, &inspected["Config"]) {
            let _ = timeout(RESTART_TIME, wait_for_handover(context, name)).await;
        }
        sleep(SETTLING_TIME).await;
        let grace = inspected["Config"]["StopTimeout"].as_u64();
        let idle = async {
            while (Sockets::of(context, &inspected).await).is_some_and(|it| it.connections > 0) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout(
            Duration::from_secs(grace.unwrap_or(DEFAULT_GRACE_SECONDS)),
            idle,
        )
        .await;
    }
    // It can have got its name back meanwhile.
    if let Place::Old | Place::Failed = Place::of_live(&context.local.inspect(id).await?).1 {
        // A rollback needs it again.
        spares::try_keep(&context.local, id).await;
        let stop = ApiRequest::post(format!("/containers/{id}/stop"));
        context.local.json(stop).await?;
    }
    Ok(())
}

/// Waits until no node sends new connections to a container. A node whose agent restarts still has its earlier rules.
async fn wait_for_handover(context: &Context, name: &str) {
    let request = peer_request("handover").param("node", context.local.node);
    let (request, since) = (request.param("name", name), Instant::now());
    while let Ok(answers) = context.nodes().ask_all(&request).await
        && (answers.unreachable.iter()).any(|it| can_return(context, it.address, since))
    {
        sleep(RETRY_INTERVAL).await;
    }
}

/// Responds when this node has applied the new `name` of a container on a `node`.
pub(super) async fn confirm_handover(
    context: &Context,
    request: &ApiRequest,
) -> ApiResult<Response> {
    let (node, name) = (
        request.query.get("node").parse()?,
        request.query.get("name").parse()?,
    );
    match context
        .cluster
        .wait_for_container(node, &name, RECORD_TIMEOUT)
        .await
    {
        true => Ok(response::empty(StatusCode::NO_CONTENT)),
        false => Err(ApiError::unavailable(format!("{name} has no address"))),
    }
}
