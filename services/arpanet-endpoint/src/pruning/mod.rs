//! Protects an application from `docker system prune` while arpanet2 has stopped its containers, or has not started them yet.
//!
//! A prune on an engine's own socket cannot be refused, and deletes everything that no running container uses. So [`keepers`] keep images
//! and volumes in use, and [`spares`] restore the stopped containers. The [`cause`] of a removal decides whether that is wanted.
//! Removals by endpoints pass through the container's node ([`removal`]), so that they end the protection at once.

pub(crate) mod cause;
pub(crate) mod filters;
mod idle_program;
pub(crate) mod keepers;
pub(crate) mod removal;
pub(crate) mod spares;

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::relocation;
use crate::request::ApiRequest;
use crate::response::{self, Response};

/// The prefix of the routes that concern the protected objects of a node.
pub(crate) const ROUTE_PREFIX: &str = "/arpanet2/pruning/";

/// How long a step is repeated whose objects a prune removes before they are in use. Each attempt has a chance, however often prunes run.
pub(crate) const RACE_TIME: Duration = Duration::from_secs(20);
pub(crate) const RACE_INTERVAL: Duration = Duration::from_millis(50);
const ATTEMPTS: usize = 8;

/// Whether a prune can have caused an error, by removing an object or by beginning to do so.
pub(crate) fn can_be_race(status: StatusCode) -> bool {
    [StatusCode::NOT_FOUND, StatusCode::CONFLICT].contains(&status)
}

/// Repeats a step for [`RACE_TIME`] while it fails as it would during a prune.
pub(crate) async fn outlast_prunes<T, F: Future<Output = ApiResult<T>>>(
    step: impl Fn() -> F,
) -> ApiResult<T> {
    let since = Instant::now();
    loop {
        match step().await {
            Err(error) if can_be_race(error.status) && since.elapsed() < RACE_TIME => {
                sleep(RACE_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Repeats a step a few times while an object is missing. Unlike with [`outlast_prunes`], that can be final.
pub(crate) async fn retry_if_missing<T, F: Future<Output = ApiResult<T>>>(
    step: impl Fn() -> F,
) -> ApiResult<T> {
    for _ in 1..ATTEMPTS {
        match step().await {
            Err(error) if error.is_not_found() => {}
            result => return result,
        }
    }
    step().await
}

fn peer_request(step: &str) -> ApiRequest {
    ApiRequest::post(format!("{ROUTE_PREFIX}{step}"))
}

pub(crate) async fn route_peer(context: &Arc<Context>, request: ApiRequest) -> ApiResult<Response> {
    let shared = Arc::clone(context);
    let handle = async move {
        let (context, query) = (&*shared, &request.query);
        Ok(match request.path.trim_start_matches(ROUTE_PREFIX) {
            "keep" => json!(spares::keep(context, query.get("container")).await?),
            "restore" => json!(spares::find(context, query.get("key")).await?),
            "release" => json!(relocation::release_unneeded_images(context).await),
            _ => return Err(ApiError::not_found("page not found")),
        })
    };
    Ok(response::ok(&context.complete(handle).await?))
}

/// Makes all nodes end the keepers of removed containers now. They would otherwise do so a moment after a client's `rmi` or prune.
pub(crate) async fn release_unneeded(context: &Context) {
    let _ = context.nodes().ask_all(&peer_request("release")).await;
}
