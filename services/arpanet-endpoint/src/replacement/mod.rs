//! Replaces the containers of a Compose service without a failed request.
//!
//! Compose creates a successor, stops and removes its predecessor, renames the successor, and starts it later. For a successor that starts
//! first, [`requests`] skips the stop and the removal, and gives it the [suffix](arpanet_core::replacement::Suffix) `next`. Its start then
//! makes [`deploy`] apply the steps of the [`plan`]. [`view`] decides which of the containers a client sees meanwhile.

pub(crate) mod addresses;
mod deploy;
mod member;
mod plan;
mod readiness;
pub(crate) mod requests;
mod retirement;
mod service;
mod sockets;
mod upkeep;
pub(crate) mod view;

pub(crate) use self::deploy::{RETRY_INTERVAL, can_return, deploy, take_over};
pub(crate) use self::member::{Generation, Order, Place, describe_deploy};
pub(crate) use self::readiness::{is_marked_ready, parse_timeout, wait_until_ready};
pub(crate) use self::service::Service;
pub(crate) use self::upkeep::follow;
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::request::ApiRequest;
use crate::response::Response;

/// The prefix of the routes by which an endpoint has a step applied on the node of a container.
pub(crate) const ROUTE_PREFIX: &str = "/arpanet2/replacement/";

fn peer_request(step: &str) -> ApiRequest {
    ApiRequest::post(format!("{ROUTE_PREFIX}{step}"))
}

pub(crate) async fn route_peer(context: &Context, request: ApiRequest) -> ApiResult<Response> {
    match request.path.trim_start_matches(ROUTE_PREFIX) {
        "addresses" => addresses::grant(context, request).await,
        "listeners" => sockets::respond(context, &request).await,
        "verify" => readiness::respond(context, &request).await,
        "ready" => Ok(readiness::respond_with_mark(context, &request)),
        "handover" => retirement::confirm_handover(context, &request).await,
        "retire" => retirement::respond(context, &request).await,
        _ => Err(ApiError::not_found("page not found")),
    }
}
