//! The client for the engine and the endpoint of one node.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::task::spawn_boxed;
use hyper::header::LOCATION;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::error::{ApiError, ApiResult};
use crate::pool::{Pool, Route};
use crate::pruning::{RACE_INTERVAL, RACE_TIME};
use crate::request::ApiRequest;
use crate::response::{Response, check_status, read_body};
use crate::version::ApiVersions;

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
    /// See [`EngineInfo::keeps_objects`](crate::inventory::EngineInfo::keeps_objects).
    pub(crate) keeps_objects: bool,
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
            keeps_objects: false,
            is_stalled: Arc::default(),
            engine: Arc::new(Pool::new(engine, down.clone())),
            endpoint: Arc::new(Pool::new(endpoint, down.clone())),
            down,
        }
    }

    /// Sends a request to the engine, or to the endpoint if its path has [`PEER_PREFIX`]. An error status is no error here.
    pub(crate) async fn send(&self, mut request: ApiRequest) -> ApiResult<Response> {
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
            while let Ok(ping) = ApiRequest::get("/_ping").into_http() {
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
    pub(crate) async fn call(&self, request: ApiRequest) -> ApiResult<Response> {
        let checked = check_status(self.send(request).await?).await;
        checked.map_err(|error| error.on_node(&self.name))
    }

    /// Same as [`call`](Self::call), and returns the body. An empty one is `null`.
    pub(crate) async fn json(&self, request: ApiRequest) -> ApiResult<Value> {
        self.read_json(self.call(request).await?).await
    }

    /// Same as [`json`](Self::json), for a route of the endpoint.
    pub(crate) async fn typed<T: DeserializeOwned>(&self, request: ApiRequest) -> ApiResult<T> {
        serde_json::from_value(self.json(request).await?).map_err(|error| self.invalid(&error))
    }

    pub(crate) async fn inspect(&self, container: &str) -> ApiResult<Value> {
        self.json(ApiRequest::get(format!("/containers/{container}/json")))
            .await
    }

    /// Whether the engine confirms that it does not have a container. Waits for the end of a removal that has begun.
    pub(crate) async fn lacks(&self, container: &str) -> bool {
        let since = tokio::time::Instant::now();
        loop {
            match self.inspect(container).await {
                Ok(inspected)
                    if inspected["State"]["Status"] == "removing"
                        && since.elapsed() < RACE_TIME =>
                {
                    tokio::time::sleep(RACE_INTERVAL).await;
                }
                result => return result.is_err_and(|error| error.is_not_found()),
            }
        }
    }

    /// Returns the request that removes a container. If possible, it passes through the [node's endpoint](crate::pruning::removal).
    pub(crate) fn removal(&self, container: &str) -> ApiRequest {
        ApiRequest::delete(match self.keeps_objects {
            true => format!("{}{container}", crate::pruning::removal::PATH_PREFIX),
            false => format!("/containers/{container}"),
        })
    }

    fn invalid(&self, error: &serde_json::Error) -> ApiError {
        ApiError::internal(format!("invalid response: {error}")).on_node(&self.name)
    }

    pub(crate) async fn read_json(&self, response: Response) -> ApiResult<Value> {
        // An engine redirects a path with `//` or `..`, which no valid name has.
        if response.headers().contains_key(LOCATION) && response.status().is_redirection() {
            return Err(ApiError::not_found("page not found"));
        }
        let body = read_body(response.into_body()).await;
        match body.map_err(|error| self.unreachable(&error))? {
            body if body.is_empty() => Ok(Value::Null),
            body => serde_json::from_slice(&body).map_err(|error| self.invalid(&error)),
        }
    }

    pub(crate) fn unreachable(&self, cause: &dyn std::fmt::Display) -> ApiError {
        let name = &self.name;
        let error = ApiError::unavailable(match self.down.is_cancelled() {
            true => format!("{name} is down"),
            false => format!("the Docker engine of {name} does not respond: {cause}"),
        });
        error.with_hint(format!("run arpanet2 doctor on {name}"))
    }
}
