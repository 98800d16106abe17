//! Selects the handler of a request. Everything that concerns no other engine goes to the entry node's.

use std::sync::Arc;

use crate::applications::{self, DATA_PATH};
use crate::context::Context;
use crate::error::ApiResult;
use crate::inventory::{self, REFRESH_PATH};
use crate::locks::{self, LOCK_PATH};
use crate::paths::{self, PATH_ROUTE};
use crate::pool::TUNNEL_PATH;
use crate::relocation::transfer::Transfers;
use crate::request::ApiRequest;
use crate::response::{self, Response};
use crate::volumes::backup;
use crate::{
    containers, events, files, images, networks, proxy, pruning, relocation, replacement, system,
    volumes,
};

pub(crate) async fn route(context: &Arc<Context>, mut request: ApiRequest) -> ApiResult<Response> {
    let (method, path) = (request.method.clone(), request.path.clone());
    let relative = path.trim_start_matches('/');
    let (kind, rest) = relative.split_once('/').unwrap_or((relative, ""));
    match (method.as_str(), path.as_str(), kind) {
        ("GET" | "HEAD", "/_ping", _) => system::ping(context, request).await,
        ("GET", "/version", _) => system::version(context, request).await,
        ("GET", "/info", _) => system::info(context, request).await,
        ("GET", "/events", _) => events::stream(context, request).await,
        // The containers of a transfer are stopped only for the time being.
        ("POST", "/containers/prune" | "/volumes/prune", _)
            if let Err(error) =
                Transfers::of(context).check("nothing is pruned while data", |_| true) =>
        {
            Err(error)
        }
        ("GET", "/system/df", _) => system::disk_usage(context, &request).await,
        ("POST", "/build/prune", _) => {
            // Versions before 1.48 would ignore this limit, and delete the whole build cache.
            let bytes = request.query.get("reserved-space").to_owned();
            if !bytes.is_empty() {
                request.query.set("keep-storage", bytes);
            }
            let answers = context.nodes().ask_all(&request).await?;
            Ok(response::ok(&answers.total()))
        }
        ("POST", "/commit", _) => containers::commit(context, request).await,
        (_, _, "containers") => containers::route(context, rest, request).await,
        (_, _, "exec") => containers::route_exec(context, rest, request).await,
        (_, _, "networks") => networks::route(context, rest, request).await,
        (_, _, "volumes") => volumes::route(context, rest, request).await,
        (_, _, "images") => images::route(context, rest, request).await,
        ("POST", TUNNEL_PATH, _) => proxy::tunnel(context, request).await,
        ("POST", LOCK_PATH, _) => locks::grant(context, request).await,
        ("POST", REFRESH_PATH, _) => inventory::refresh_now(context, &request).await,
        ("POST", containers::START_PATH, _) => containers::start::respond(context, request).await,
        ("POST", files::READ_PATH, _) => files::respond_with_original(context, request).await,
        ("POST", files::COPY_PATH, _) => files::respond_with_copy(context, request).await,
        ("GET", PATH_ROUTE, _) => paths::respond(context, &request).await,
        ("GET", backup::EXPORT_PATH, _) => backup::respond_with_archive(context, &request).await,
        ("POST", backup::IMPORT_PATH, _) => backup::receive_archive(context, request).await,
        ("GET", DATA_PATH, _) => applications::respond_with_data(context, &request),
        ("POST", path, _) if path.starts_with(replacement::ROUTE_PREFIX) => {
            replacement::route_peer(context, request).await
        }
        ("POST", path, _) if path.starts_with(relocation::ROUTE_PREFIX) => {
            relocation::route_peer(context, request).await
        }
        ("POST", path, _) if path.starts_with(pruning::ROUTE_PREFIX) => {
            pruning::route_peer(context, request).await
        }
        ("DELETE", path, _) if path.starts_with(pruning::removal::PATH_PREFIX) => {
            pruning::removal::respond(context, request).await
        }
        (_, _, "arpanet2") => images::route_peer(context, request).await,
        ("POST", "/build" | "/grpc", _) => images::build(context, request).await,
        _ => proxy::forward(context, &context.local, request).await,
    }
}
