//! Makes a node pull an image by its digest, with the credentials of a client's earlier pull.
//!
//! A request to create a container carries no registry credentials. The entry node of a pull
//! therefore keeps the credentials in memory, and itself requests the pulls of other engines. No
//! route returns the credentials.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::StatusCode;
use hyper::header::HeaderValue;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::timeout;

use super::copy::Delivered;
use super::lookup::{ClusterImage, ImageCopy};
use super::tags::{is_digest, normalize, repository};
use super::transfer::wait_for_end;
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::proxy;
use crate::request::ApiRequest;
use crate::response::{Response, check_status};

pub(super) const RELAY_PATH: &str = "/arpanet2/images/registry";
const AUTH_HEADER: &str = "x-registry-auth";
/// The time limit for a registry's first response. The download has no limit.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(20);

/// The authentication header of the latest accepted pull or push of each repository. The values are
/// marked as sensitive, so `Debug` omits them.
#[derive(Debug, Default)]
pub(super) struct Credentials(Mutex<BTreeMap<String, HeaderValue>>);

impl Credentials {
    pub(super) fn get(&self, name: &str) -> Option<HeaderValue> {
        self.0.lock().get(repository(&normalize(name))).cloned()
    }
}

/// Passes a client's pull or push to an engine, and keeps its credentials.
pub(super) async fn forward(
    context: &Context,
    engine: &Engine,
    name: &str,
    request: ApiRequest,
) -> ApiResult<Response> {
    let credentials = &context.images.credentials;
    // An engine accepts a push before the registry has checked the credentials. They may be wrong,
    // so a push never replaces stored credentials.
    let is_kept = !request.path.ends_with("/push") || credentials.get(name).is_none();
    let header = request.headers.get(AUTH_HEADER).cloned();
    let response = proxy::forward(context, engine, request).await?;
    if let Some(mut header) = header.filter(|_| is_kept && !name.is_empty()) {
        header.set_sensitive(true);
        let key = repository(&normalize(name)).to_owned();
        credentials.0.lock().insert(key, header);
    }
    Ok(response)
}

/// Makes the engine of `node` look up (`GET`) or pull (`POST`) the image `name`, with the credentials that this node has for it.
pub(super) async fn relay(context: &Context, request: ApiRequest) -> ApiResult<Response> {
    let (nodes, name) = (context.nodes(), request.query.get("name"));
    let target = nodes.engine(request.query.get("node").parse()?);
    let missing = || ApiError::unavailable(format!("{} cannot reach it", context.local.name));
    let mut relayed = match (request.method.as_str(), name.split_once('@')) {
        ("GET", _) => ApiRequest::get(format!("/distribution/{name}/json")),
        (_, Some((repository, digest))) => ApiRequest::post("/images/create")
            .param("fromImage", repository)
            .param("tag", digest)
            .param("platform", request.query.get("platform")),
        _ => return Err(ApiError::invalid(format!("{name} has no digest"))),
    };
    if let Some(header) = context.images.credentials.get(name) {
        relayed.headers.insert(AUTH_HEADER, header);
    }
    let target = target.ok_or_else(missing)?;
    let response = timeout(REGISTRY_TIMEOUT, target.send(relayed)).await;
    response
        .map_err(|_| ApiError::new(StatusCode::GATEWAY_TIMEOUT, "the registry does not respond"))?
}

/// Pulls the variant for an architecture, and returns its id and size on the target. Returns `None` if the registry has no such variant.
pub(super) async fn pull(
    context: &Context,
    image: &ClusterImage,
    target: &Engine,
    architecture: &str,
) -> ApiResult<Option<Delivered>> {
    let mut relays = Vec::new();
    for ImageCopy { engine, local } in &image.copies {
        if local.has_credentials && engine.node != context.local.node {
            relays.push(engine);
        }
    }
    relays.push(&context.local);
    let mut failure = None;
    for relay in relays {
        let registry = Registry { relay, target };
        for digest in registry.digests_of(image).await {
            match registry.pull(image, digest, architecture).await {
                Err(error) if error.status != StatusCode::GATEWAY_TIMEOUT => {
                    failure.get_or_insert(error);
                }
                result => return result,
            }
        }
    }
    failure.map_or(Ok(None), Err)
}

/// A target's access to registries.
struct Registry<'a> {
    /// The node whose credentials are used.
    relay: &'a Engine,
    target: &'a Engine,
}

impl Registry<'_> {
    /// Returns the digests to try, in order.
    ///
    /// One variant can be part of several indexes, and the classic store does not record which
    /// index a tag referred to. The index that the registry currently has for the tag then comes
    /// first.
    async fn digests_of<'a>(&self, image: &'a ClusterImage) -> Vec<&'a str> {
        let mut digests = image.registry_digests();
        let is_own = |digest: &str| repository(digest) == repository(&image.name);
        if digests.iter().filter(|digest| is_own(digest)).count() > 1
            && let Ok(current) = self.look_up(&image.name).await
        {
            let current = current["Descriptor"]["digest"].text();
            digests.sort_by_key(|digest| !digest.ends_with(current));
        }
        digests
    }

    async fn pull(
        &self,
        image: &ClusterImage,
        digest: &str,
        architecture: &str,
    ) -> ApiResult<Option<Delivered>> {
        // An engine pulls a single-platform image even if the architecture does not match, so the
        // platforms are checked first.
        if !image.is_built_for(architecture) {
            let listed = self.look_up(digest).await?;
            let fits = |platform: &Value| platform["architecture"] == architecture;
            let platforms = listed["Platforms"].items();
            let is_unknown = platforms.is_empty() && image.architecture().is_empty();
            if !is_unknown && !platforms.iter().any(fits) {
                return Ok(None);
            }
        }
        let request = ApiRequest::post(RELAY_PATH).param("platform", image.platform_text());
        wait_for_end(self.target, self.send(request, digest).await?).await?;
        let inspection = ApiRequest::get(format!("/images/{digest}/json"));
        let pulled = self.target.json(inspection).await?;
        let local_id = pulled["Id"].text().to_owned();
        let bytes = pulled["Size"].as_u64().unwrap_or_default();
        Ok(Some(Delivered { local_id, bytes }))
    }

    async fn look_up(&self, name: &str) -> ApiResult<Value> {
        let response = self.send(ApiRequest::get(RELAY_PATH), name).await?;
        self.relay.read_json(response).await
    }

    async fn send(&self, request: ApiRequest, name: &str) -> ApiResult<Response> {
        let request = request.param("node", self.target.node).param("name", name);
        check_status(self.relay.send(request).await?).await
    }
}

impl ClusterImage {
    /// Returns the names with digests under which a registry may have exactly this image. Names in
    /// the image's own repository come first.
    pub(super) fn registry_digests(&self) -> Vec<&str> {
        if is_digest(&self.name) {
            return vec![&self.name];
        }
        let inherited = self.latest.origin().into_iter();
        let mut all = Vec::from_iter(inherited.flat_map(|origin| &origin.registry_digests));
        for ImageCopy { local, .. } in &self.copies {
            // The containerd store lists the id of a copy as a digest, although no registry has it.
            let is_real =
                |digest: &&String| local.id == local.local_id || !digest.ends_with(&local.local_id);
            all.extend(local.registry_digests.iter().filter(is_real));
        }
        all.sort_by_key(|digest| repository(digest) != repository(&self.name));
        let mut digests = Vec::new();
        for digest in all.into_iter().map(String::as_str) {
            digests.extend((is_digest(digest) && !digests.contains(&digest)).then_some(digest));
        }
        digests
    }
}
