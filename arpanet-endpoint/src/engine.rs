//! The client for the engine and the endpoint of one node.

use std::sync::Arc;

use arpanet_core::NodeAddr;
use hyper::header::LOCATION;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::error::{ApiError, ApiResult};
use crate::pool::{Pool, Route};
use crate::request::ApiRequest;
use crate::response::{Response, check_status, read_body};
use crate::version::ApiVersions;

/// The prefix of the routes that an endpoint serves to other endpoints.
pub(crate) const PEER_PREFIX: &str = "/arpanet2/";

/// A node that is up. Clones share their connections.
#[derive(Debug, Clone)]
pub(crate) struct Engine {
    pub(crate) node: NodeAddr,
    pub(crate) name: Arc<str>,
    /// Requests get the nearest of these versions. `None` for the local engine, whose own error the client should see.
    pub(crate) versions: Option<ApiVersions>,
    /// Cancelled when the node goes down, which ends all requests.
    pub(crate) down: CancellationToken,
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
            engine: Arc::new(Pool::new(engine, down.clone())),
            endpoint: Arc::new(Pool::new(endpoint, down.clone())),
            down,
        }
    }

    /// Sends a request to the engine, or to the endpoint if its path has [`PEER_PREFIX`]. An error status is no error here.
    pub(crate) async fn send(&self, mut request: ApiRequest) -> ApiResult<Response> {
        if let (Some(version), Some(versions)) = (&mut request.version, self.versions) {
            *version = versions.nearest(*version);
        }
        let pool = match request.path.starts_with(PEER_PREFIX) {
            true => &self.endpoint,
            false => &self.engine,
        };
        let response = pool.send(request.into_http()?).await;
        response.map_err(|error| self.unreachable(&error))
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
