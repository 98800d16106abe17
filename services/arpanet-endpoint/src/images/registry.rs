//! Makes a node pull an image by its digest, with the credentials of a client's earlier pull.
//!
//! A request to create a container carries no registry credentials. The entry node of a pull
//! therefore keeps the credentials in memory, and itself requests the pulls of other engines. No
//! route returns the credentials.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::runtime::RegistryCredentials;
use hyper::header::HeaderValue;
use itertools::Itertools;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::copy::{Delivered, Delivery};
use super::lookup::{ClusterImage, ImageCopy};
use super::tags::{is_digest, normalize, repository};
use super::transfer::wait_for_end;
use super::{ImageCatalog, LookUp, PullImage};
use crate::docker::Json;
use crate::error::{Error, Fault, Result};
use crate::transport::response::check_status;
use crate::transport::{Engine, Request, Response, Streamed, proxy};

const AUTH_HEADER: &str = "x-registry-auth";
/// The time limit for a registry's first response. The download has no limit.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(20);

/// The authentication header of the latest accepted pull or push of each repository. The values are
/// marked as sensitive, so `Debug` omits them.
#[derive(Debug, Default)]
pub(crate) struct Credentials(Mutex<BTreeMap<String, (HeaderValue, Option<Owner>)>>);

/// The project of the service API that has sent credentials, and the time of that call.
type Owner = (String, Instant);

impl Credentials {
    fn insert(&self, name: &str, mut header: HeaderValue, owner: Option<Owner>) {
        header.set_sensitive(true);
        let key = repository(&normalize(name)).to_owned();
        self.0.lock().insert(key, (header, owner));
    }

    pub(crate) fn get(&self, name: &str) -> Option<HeaderValue> {
        Some(self.0.lock().get(repository(&normalize(name)))?.0.clone())
    }
}

fn header_of(credentials: &RegistryCredentials) -> Option<HeaderValue> {
    HeaderValue::try_from(credentials.to_docker_header()).ok()
}

/// Passes a client's pull or push to an engine, and keeps its credentials.
pub(crate) async fn forward(
    catalog: &ImageCatalog,
    engine: &Engine,
    name: &str,
    request: Request,
) -> Result<Response> {
    let credentials = &catalog.credentials;
    // An engine accepts a push before the registry has checked the credentials. They may be wrong,
    // so a push never replaces stored credentials.
    let is_kept = !request.path.ends_with("/push") || credentials.get(name).is_none();
    let header = request.headers.get(AUTH_HEADER).cloned();
    let response = proxy::forward(&catalog.site, engine, request).await?;
    if let Some(header) = header.filter(|_| is_kept && !name.is_empty()) {
        credentials.insert(name, header, None);
    }
    Ok(response)
}

fn look_up_request(name: &str) -> Request {
    Request::get(format!("/distribution/{name}/json"))
}

/// Handles [`LookUp`].
pub(crate) async fn look_up(catalog: &ImageCatalog, wanted: LookUp) -> Result<Value> {
    let LookUp { node, name } = wanted;
    let response = catalog.relay(node, &name, look_up_request(&name)).await?;
    catalog.site.local.read_json(response).await
}

/// Handles [`PullImage`].
pub(crate) async fn pull_for(catalog: &ImageCatalog, pull: PullImage) -> Result<Streamed> {
    let invalid = || Error::invalid(format!("{} has no digest", pull.name));
    let (repository, digest) = pull.name.split_once('@').ok_or_else(invalid)?;
    let request = Request::post("/images/create").param("fromImage", repository);
    let request = request.param("tag", digest);
    let request = request.param("platform", &pull.platform);
    let response = catalog.relay(pull.node, &pull.name, request).await?;
    Ok(Streamed { response })
}

impl ImageCatalog {
    /// Keeps the credentials of a client of the service API, for the nodes that must pull their own variant of an image.
    ///
    /// A call that needs no pull succeeds with wrong credentials, so they replace other ones only if the registry accepts them.
    pub(crate) async fn keep_credentials(
        &self,
        name: &str,
        credentials: &RegistryCredentials,
        project: &str,
    ) {
        let Some(header) = header_of(credentials) else {
            return;
        };
        let replaces = (self.credentials.get(name)).is_some_and(|stored| stored != header);
        if !replaces || self.ask_registry(name, Some(credentials)).await.is_ok() {
            let owner = (project.to_owned(), Instant::now());
            self.credentials.insert(name, header, Some(owner));
        }
    }

    /// Drops the credentials of all other projects than these, unless they are younger than `min_age`.
    pub(crate) fn release_credentials(&self, projects: &BTreeSet<String>, min_age: Duration) {
        let is_needed =
            |(project, since): &Owner| projects.contains(project) || since.elapsed() < min_age;
        self.credentials
            .0
            .lock()
            .retain(|_, (_, owner)| owner.as_ref().is_none_or(is_needed));
    }

    /// Fails unless the registry of an image describes it for a client with exactly these credentials.
    pub(crate) async fn ask_registry(
        &self,
        name: &str,
        credentials: Option<&RegistryCredentials>,
    ) -> Result<()> {
        let (engine, mut request) = (&self.site.local, look_up_request(name));
        if let Some(header) = credentials.and_then(header_of) {
            request.headers.insert(AUTH_HEADER, header);
        }
        engine.json_within(REGISTRY_TIMEOUT, request).await?;
        Ok(())
    }

    /// Sends a request to the engine of a node, with the credentials that this node has for an image.
    async fn relay(&self, node: NodeAddr, name: &str, mut request: Request) -> Result<Response> {
        if let Some(header) = self.credentials.get(name) {
            request.headers.insert(AUTH_HEADER, header);
        }
        let nodes = self.site.nodes();
        let response = timeout(REGISTRY_TIMEOUT, nodes.live_engine(node)?.send(request)).await;
        let silent = |_| Error::new(Fault::RegistryTimeout, "the registry does not respond");
        check_status(response.map_err(silent)??).await
    }
}

/// The target's access to registries. A `relay` is the node whose credentials are used.
impl Delivery<'_> {
    /// Pulls the variant, and returns its id and size on the target. Returns `None` if the registry has no such variant.
    pub(super) async fn pull(&self) -> Result<Option<Delivered>> {
        let (image, local) = (self.image, &self.catalog.site.local);
        let has_credentials = |copy: &&ImageCopy| copy.local.has_credentials;
        let holders = image.copies.iter().filter(has_credentials);
        let mut relays = Vec::from_iter(holders.map(|copy| &copy.engine));
        relays.retain(|engine| engine.node != local.node);
        relays.push(local);
        let mut failure = None;
        for relay in relays {
            for digest in self.digests(relay).await {
                match self.pull_digest(relay, digest).await {
                    Err(error) if error.fault != Fault::RegistryTimeout => {
                        failure.get_or_insert(error);
                    }
                    result => return result,
                }
            }
        }
        failure.map_or(Ok(None), Err)
    }

    /// Returns the digests to try, in order.
    ///
    /// One variant can be part of several indexes, and the classic store does not record which
    /// index a tag referred to. The index that the registry currently has for the tag then comes
    /// first.
    async fn digests(&self, relay: &Engine) -> Vec<&str> {
        let image = self.image;
        let mut digests = image.registry_digests();
        let is_own = |digest: &str| repository(digest) == repository(&image.name);
        if digests.iter().filter(|digest| is_own(digest)).count() > 1
            && let Ok(current) = self.look_up(relay, &image.name).await
        {
            let current = current["Descriptor"]["digest"].text();
            digests.sort_by_key(|digest| !digest.ends_with(current));
        }
        digests
    }

    async fn pull_digest(&self, relay: &Engine, digest: &str) -> Result<Option<Delivered>> {
        let (image, target, architecture) = (self.image, self.target, self.architecture);
        // An engine pulls a single-platform image even if the architecture does not match, so the
        // platforms are checked first.
        if !image.is_built_for(architecture) {
            let listed = self.look_up(relay, digest).await?;
            let fits = |platform: &Value| platform["architecture"] == architecture;
            let platforms = listed["Platforms"].items();
            let is_unknown = platforms.is_empty() && image.architecture().is_empty();
            if !is_unknown && !platforms.iter().any(fits) {
                return Ok(None);
            }
        }
        let pull = PullImage::with(target.node, digest, image.platform_text());
        wait_for_end(target, relay.relay(pull).await?.response).await?;
        let pulled = target.image(digest).await?;
        let local_id = pulled["Id"].text().to_owned();
        let bytes = pulled["Size"].as_u64().unwrap_or_default();
        Ok(Some(Delivered { local_id, bytes }))
    }

    async fn look_up(&self, relay: &Engine, name: &str) -> Result<Value> {
        relay.relay(LookUp::with(self.target.node, name)).await
    }
}

impl ClusterImage {
    /// Returns the names with digests under which a registry may have exactly this image. Names in
    /// the image's own repository come first.
    pub(crate) fn registry_digests(&self) -> Vec<&str> {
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
        let digests = all.into_iter().map(String::as_str).unique();
        digests.filter(|digest| is_digest(digest)).collect()
    }
}
