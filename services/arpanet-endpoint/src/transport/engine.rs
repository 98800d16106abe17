//! The client for the engine and the endpoint of one node.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::task::spawn_boxed;
use bytes::Bytes;
use hyper::header::LOCATION;
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::pool::Pool;
use super::response::{check_status, read_body};
use super::{Request, Response, Route};
use crate::docker::ApiVersions;
use crate::error::{Error, Result};
use crate::model::Capability;

/// The prefix of the routes that an endpoint serves to other endpoints.
pub(crate) const PEER_PREFIX: &str = "/arpanet2/";
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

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
    is_stalled: Arc<AtomicBool>,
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
            is_stalled: Arc::default(),
            engine: Arc::new(Pool::new(engine, down.clone())),
            endpoint: Arc::new(Pool::new(endpoint, down.clone())),
            down,
        }
    }

    /// Sends a request to the engine, or to the endpoint if its path has [`PEER_PREFIX`]. An error status is no error here.
    pub(crate) async fn send(&self, mut request: Request) -> Result<Response> {
        if self.is_stalled.load(Ordering::Relaxed) {
            return Err(self.unreachable(&"an earlier request has timed out"));
        }
        if let (Some(version), Some(versions)) = (&mut request.version, self.versions) {
            *version = versions.nearest(*version);
        }
        let pool = match request.path.starts_with(PEER_PREFIX) {
            true => &self.endpoint,
            false => &self.engine,
        };
        let response = pool.send(request.into_http()?).await;
        response.map_err(|error| {
            if error.kind() == io::ErrorKind::TimedOut {
                self.mark_stalled();
            }
            self.unreachable(&error)
        })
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
        checked.map_err(|error| error.on_node(&self.name))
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
        let error = Error::unavailable(match self.down.is_cancelled() {
            true => format!("{name} is down"),
            false => format!("the Docker engine of {name} does not respond: {cause}"),
        });
        error.with_hint(format!("run arpanet2 doctor on {name}"))
    }
}
