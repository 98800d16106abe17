//! The client for the engine and the endpoint of one node.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::application::EngineFault;
use arpanet_core::task::spawn_boxed;
use bytes::Bytes;
use hyper::header::LOCATION;
use hyper::{Method, StatusCode};
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::pool::Pool;
use super::response::{check_status, read_body};
use super::retry::ATTEMPTS;
use super::stream_type::remove_unreliable_stream_type;
use super::{Recent, Request, Response, Route};
use crate::docker::ApiVersions;
use crate::error::{Error, Fault, Result};
use crate::model::Capability;

/// The prefix of the routes that an endpoint serves to other endpoints.
pub(crate) const PEER_PREFIX: &str = "/arpanet2/";
/// The routes of an endpoint that do not need its engine.
const AGENT_ROUTES: [&str; 14] = [
    "lock",
    "calls/open",
    "services/state",
    "services/template",
    "services/keep",
    "services/logs",
    "logs/list",
    "logs/read",
    "requests/list",
    "requests/read",
    "requests/counts",
    "last-seen",
    "images/identify",
    "replacement/handover",
];
/// With the containerd image store, these routes respond with 404 if an image is removed meanwhile. They are then requested again.
const IMAGE_LISTS: [&str; 2] = ["/images/json", "/system/df"];
/// A client that only reads does not wait for an engine that lets a request, and then a ping, wait for this time each.
const PATIENCE: Duration = Duration::from_millis(750);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a network that the engine has reported needs no further check.
const NETWORK_RECALL_TIME: Duration = Duration::from_secs(1);

/// A node that is up. Clones share their connections.
#[derive(Debug, Clone)]
pub(crate) struct Engine {
    pub(crate) node: NodeAddr,
    pub(crate) name: Arc<str>,
    /// Requests get the nearest of these versions. `None` for the local engine, whose own error the client should see.
    pub(crate) versions: Option<ApiVersions>,
    pub(crate) capability: Capability,
    /// Cancelled when the node goes down, which ends all requests.
    pub(crate) down: CancellationToken,
    /// When this node has last seen it come up.
    pub(crate) since: Instant,
    /// The subnets of the networks that it has just reported, by their names.
    pub(crate) networks: Arc<Recent<String, String>>,
    is_stalled: Arc<AtomicBool>,
    /// The fault by which its own node has judged that the engine does not respond.
    fault: watch::Sender<Option<EngineFault>>,
    engine: Arc<Pool>,
    endpoint: Arc<Pool>,
}

impl Engine {
    pub(crate) fn new(
        node: NodeAddr,
        name: &str,
        [engine, endpoint]: [Route; 2],
        down: CancellationToken,
    ) -> Self {
        Self {
            node,
            name: name.into(),
            versions: None,
            capability: Capability::LATEST,
            since: Instant::now(),
            networks: Arc::new(Recent::new(NETWORK_RECALL_TIME)),
            is_stalled: Arc::default(),
            fault: watch::Sender::default(),
            engine: Arc::new(Pool::new(engine, down.clone())),
            endpoint: Arc::new(Pool::new(endpoint, down.clone())),
            down,
        }
    }

    /// Sends a request to the engine, or to the endpoint if its path has [`PEER_PREFIX`]. An error status is no error here.
    pub(crate) async fn send(&self, request: Request) -> Result<Response> {
        if request.method == Method::GET && IMAGE_LISTS.contains(&request.path.as_str()) {
            for _ in 1..ATTEMPTS {
                let response = self.send_once(request.head()).await?;
                if response.status() != StatusCode::NOT_FOUND {
                    return Ok(response);
                }
            }
        }
        self.send_once(request).await
    }

    async fn send_once(&self, mut request: Request) -> Result<Response> {
        if self.is_stalled.load(Ordering::Relaxed) {
            return Err(self.unreachable(&"an earlier request has timed out"));
        }
        let requested = request.version;
        if let (Some(version), Some(versions)) = (&mut request.version, self.versions) {
            *version = versions.nearest(*version);
        }
        let sent = request.version;
        let route = request.path.strip_prefix(PEER_PREFIX);
        let needs_engine = route.is_none_or(|route| !AGENT_ROUTES.contains(&route));
        let pool = route.map_or(&self.engine, |_| &self.endpoint);
        let (request, mut faults) = (request.into_http()?, self.fault.subscribe());
        let fails = async { drop(faults.wait_for(Option::is_some).await) };
        let response = tokio::select! {
            biased;
            () = fails, if needs_engine => return Err(self.unreachable(&"its node has noticed a fault")),
            response = pool.send(request) => response,
        };
        let mut response = response.map_err(|error| {
            if error.kind() == io::ErrorKind::TimedOut {
                self.mark_stalled();
            }
            self.unreachable(&error)
        })?;
        remove_unreliable_stream_type(response.headers_mut(), requested, sent);
        Ok(response)
    }

    /// Applies the verdict of the engine's node. While the engine hangs, requests fail at once, also those that already wait.
    pub(crate) fn set_fault(&self, fault: Option<EngineFault>) {
        let fault =
            fault.filter(|fault| matches!(fault, EngineFault::Frozen | EngineFault::RuntimeHung));
        (self.fault).send_if_modified(|earlier| std::mem::replace(earlier, fault) != fault);
    }

    /// Whether its node has judged that the engine hangs.
    pub(crate) fn hangs(&self) -> bool {
        self.fault.borrow().is_some()
    }

    /// Whether a request gets neither a response nor an error within a time, whatever the last verdict was.
    pub(crate) async fn hangs_at(&self, path: &str, limit: Duration) -> bool {
        let probe = async {
            let response = self.engine.send(Request::get(path).into_http().ok()?).await;
            read_body(response.ok()?.into_body()).await.ok()
        };
        timeout(limit, probe).await.is_err()
    }

    /// Waits for a request of a client that only reads, unless the engine seems to be frozen. Its node needs longer for a verdict.
    pub(crate) async fn unless_frozen<T>(
        &self,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let seems_frozen = async {
            loop {
                sleep(PATIENCE).await;
                if self.hangs_at("/_ping", PATIENCE).await {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            result = request => result,
            () = seems_frozen => Err(self.unreachable(&"it does not answer a ping")),
        }
    }

    /// Makes the next request to the engine use a new connection.
    pub(crate) fn close_idle(&self) {
        self.engine.close_idle();
    }

    /// Makes requests fail at once until the engine responds again. Otherwise, one frozen or hidden engine would delay every command.
    pub(crate) fn mark_stalled(&self) {
        if self.is_stalled.swap(true, Ordering::Relaxed) {
            return;
        }
        let stalled = self.clone();
        let probe = async move {
            while let Ok(ping) = Request::get("/_ping").into_http() {
                stalled.engine.close_idle();
                stalled.endpoint.close_idle();
                match timeout(PROBE_TIMEOUT, stalled.engine.send(ping)).await {
                    Ok(Ok(_)) => break,
                    _ => sleep(PROBE_INTERVAL).await,
                }
            }
            stalled.is_stalled.store(false, Ordering::Relaxed);
        };
        spawn_boxed(self.down.clone().run_until_cancelled_owned(probe));
    }

    /// Sends a request. An error status becomes an error with the node's name.
    pub(crate) async fn call(&self, request: Request) -> Result<Response> {
        let checked = check_status(self.send(request).await?).await;
        checked.map_err(|error| self.explain(error).on_node(&self.name))
    }

    /// Gives an error of this node the fault [`Fault::DiskFull`] if that is its cause.
    pub(crate) fn explain(&self, error: Error) -> Error {
        match Error::blames_disk(&error.message) && error.fault == Fault::Internal {
            true => Error::disk_full(error.message, &self.name),
            false => error,
        }
    }

    /// Same as [`call`](Self::call), and returns the body. An empty one is `null`.
    pub(crate) async fn json(&self, request: Request) -> Result<Value> {
        self.read_json(self.call(request).await?).await
    }

    pub(super) fn invalid(&self, error: &serde_json::Error) -> Error {
        Error::internal(format!("invalid response: {error}")).on_node(&self.name)
    }

    pub(crate) async fn read_json(&self, response: Response) -> Result<Value> {
        // An engine redirects a path with `//` or `..`, which no valid name has.
        if response.headers().contains_key(LOCATION) && response.status().is_redirection() {
            return Err(Error::not_found("page not found"));
        }
        match self.read_body(response).await? {
            body if body.is_empty() => Ok(Value::Null),
            body => serde_json::from_slice(&body).map_err(|error| self.invalid(&error)),
        }
    }

    pub(crate) async fn read_body(&self, response: Response) -> Result<Bytes> {
        let body = read_body(response.into_body()).await;
        body.map_err(|error| self.unreachable(&error))
    }

    pub(crate) fn unreachable(&self, cause: &dyn std::fmt::Display) -> Error {
        let name = &self.name;
        let error = Error::unavailable(match *self.fault.borrow() {
            _ if self.down.is_cancelled() => format!("{name} is down"),
            Some(fault) => format!("{name} {fault}"),
            None => format!("the Docker engine of {name} does not respond: {cause}"),
        });
        error.with_hint(format!("run arpanet2 doctor on {name}"))
    }
}
