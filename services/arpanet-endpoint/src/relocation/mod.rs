//! Brings containers to other nodes: on request ([`moves`], by a [`plan`]), or after the failure of their host ([`failover`]).
//!
//! The container's node describes it in a [`recipe`], which includes its [`uploads`]. The new node derives a request from that ([`body`]),
//! and the [replacement](crate::replacement) does the rest. For failover, [`deputies`] have the recipe in advance, in their [`store`],
//! and keep its image on [`standby`].
//! Published ports follow their home node by the rules of [`homes`]. Containers with volumes need a [`transfer`].

mod body;
mod deputies;
mod failover;
pub(crate) mod homes;
mod moves;
mod plan;
mod recipe;
#[cfg(test)]
mod released_state;
mod standby;
pub(crate) mod store;
mod survey;
pub(crate) mod transfer;
mod upload_filter;
pub(crate) mod uploads;

use std::sync::Arc;

use hyper::StatusCode;
use serde_json::json;

pub(crate) use self::body::recreate;
pub(crate) use self::deputies::{Protection, parse_failover};
pub(crate) use self::failover::{cancel_failover, is_failover_requested};
pub(crate) use self::moves::move_containers;
pub use self::plan::example::ExampleCluster;
pub(crate) use self::recipe::volumes_of;
pub(crate) use self::standby::release_unneeded_images;
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::replacement::Generation;
use crate::request::ApiRequest;
use crate::response::{self, Response};
use crate::volumes::disk::Disk;

/// The prefix of the routes between the nodes of a container and its successor.
pub(crate) const ROUTE_PREFIX: &str = "/arpanet2/relocation/";

fn peer_request(step: &str) -> ApiRequest {
    ApiRequest::post(format!("{ROUTE_PREFIX}{step}"))
}

/// Must precede the first request, so that it resumes only the transfers of an earlier process.
pub(crate) async fn start(context: &Arc<Context>) {
    let departures = store::list(context, store::Kind::Departure, None).await;
    context.spawn(transfer::source::resume(Arc::clone(context), departures));
    context.spawn(transfer::target::follow(Arc::clone(context)));
    context.spawn(deputies::follow(Arc::clone(context)));
    context.spawn(standby::follow(Arc::clone(context)));
    context.spawn(failover::follow(Arc::clone(context)));
}

pub(crate) async fn route_peer(
    context: &Arc<Context>,
    mut request: ApiRequest,
) -> ApiResult<Response> {
    let (path, id) = (
        request.path.clone(),
        request.query.get("container").to_owned(),
    );
    let answer = match path.trim_start_matches(ROUTE_PREFIX) {
        "list" => json!(recipe::list(context, request.query.is_true("volumes")).await?),
        "send" => json!(moves::send(context, &id, request.query.get("node").parse()?).await?),
        "receive" => {
            let generation = Generation::parse(request.query.get("generation")).unwrap_or_default();
            let (shared, arrival) = (Arc::clone(context), request.take_typed().await?);
            let creation = async move {
                body::create(&shared, arrival, body::Successor::new(generation)).await
            };
            json!(context.complete(creation).await?)
        }
        "upload" => json!(uploads::add(context, &id, request.take_typed().await?).await?),
        "check" => {
            let has_recipe = store::has_recipe(context, &id, request.query.get("digest")).await?;
            if has_recipe {
                standby::keep_image(context, &id).await?;
            }
            json!(has_recipe)
        }
        "store" => {
            store::put_recipe(context, &id, request).await?;
            json!(standby::keep_image(context, &id).await?)
        }
        "discard" => json!(store::remove(context, store::Kind::Recipe, &id).await?),
        "disk" => json!(Disk::measure(context, request.query.all("volume").collect()).await?),
        "transfer" => return transfer::source::respond(context, &request),
        "reserve" => json!(
            context
                .complete(transfer::target::reserve(Arc::clone(context), request))
                .await?
        ),
        "fetch" => return transfer::target::fetch(context, &request),
        "install" => json!(
            context
                .complete(transfer::target::install(Arc::clone(context), request))
                .await?
        ),
        "ended" => {
            json!(!store::contains(context, store::Kind::Departure, request.query.get("id")).await?)
        }
        _ => return Err(ApiError::not_found("page not found")),
    };
    Ok(response::json(StatusCode::OK, &answer))
}
