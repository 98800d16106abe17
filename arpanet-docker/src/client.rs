//! Sends requests to the engine.

use std::path::{Path, PathBuf};
use std::time::Duration;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::http::{client_builder, read_body};
use bollard::errors::Error as Failure;
use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, ContainerSummary, NetworkInspect,
};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, ListContainersOptionsBuilder, RemoveContainerOptionsBuilder,
    StopContainerOptionsBuilder,
};
use bollard::{API_DEFAULT_VERSION, Docker};
use bytes::Bytes;
use parking_lot::Mutex;
use reqwest::{Method, RequestBuilder, StatusCode};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::error::{engine_error, http_error, if_found};
use crate::spec::round_up_to_seconds;

/// Timeout of requests that only read state.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of requests that change something, including the work of drivers and disks.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(180);

/// Retry interval while a container changes its state.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum number of concurrent container inspections.
const MAX_CONCURRENT_INSPECTIONS: usize = 32;

/// Limits responses that bollard does not read. They can contain the labels of untrusted images.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Client of the engine at a socket. Each request has its own connection, so the client keeps working after the engine was
/// restarted.
#[derive(Debug)]
pub(crate) struct EngineClient {
    socket: PathBuf,
    negotiated: Mutex<Option<Docker>>,
    permits: Semaphore,
}

impl EngineClient {
    pub(crate) const fn new(socket: PathBuf) -> Self {
        Self {
            socket,
            negotiated: Mutex::new(None),
            permits: Semaphore::const_new(MAX_CONCURRENT_INSPECTIONS),
        }
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Returns a bollard client with a negotiated API version.
    pub(crate) async fn connect(&self, timeout: Duration) -> Result<Docker> {
        let negotiated = self.negotiated.lock().clone();
        let docker = match negotiated {
            Some(docker) => docker,
            None => {
                let path = self.socket.to_string_lossy();
                let new_client =
                    Docker::connect_with_unix(&path, QUERY_TIMEOUT.as_secs(), API_DEFAULT_VERSION)
                        .map_err(|failure| self.map_error(failure))?;
                // The timeout of bollard covers only the head of the response, and a starting engine can hang after it.
                let docker = tokio::time::timeout(QUERY_TIMEOUT, new_client.negotiate_version())
                    .await
                    .unwrap_or(Err(Failure::RequestTimeoutError))
                    .map_err(|failure| self.map_error(failure))?;
                self.negotiated.lock().replace(docker.clone());
                docker
            }
        };
        Ok(docker.with_timeout(timeout))
    }

    /// Converts an error. If the engine is unavailable, the next request negotiates the API version again, because the engine
    /// may have been upgraded.
    pub(crate) fn map_error(&self, failure: Failure) -> Error {
        let error = engine_error(&self.socket, failure);
        if error.kind() == ErrorKind::Unavailable {
            self.negotiated.lock().take();
        }
        error
    }

    /// Sends a request that only reads state.
    pub(crate) async fn query<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        operation: impl FnOnce(Docker) -> F,
    ) -> Result<T> {
        self.request(QUERY_TIMEOUT, operation).await
    }

    /// Sends a request that changes something.
    pub(crate) async fn change<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        operation: impl FnOnce(Docker) -> F,
    ) -> Result<T> {
        self.request(OPERATION_TIMEOUT, operation).await
    }

    /// Sends a request and waits for its response.
    pub(crate) async fn request<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        timeout: Duration,
        operation: impl FnOnce(Docker) -> F,
    ) -> Result<T> {
        let docker = self.connect(timeout).await?;
        tokio::time::timeout(timeout, operation(docker))
            .await
            .unwrap_or(Err(Failure::RequestTimeoutError))
            .map_err(|failure| self.map_error(failure))
    }

    /// Inspects a container by its name, its id, or a prefix of the id.
    pub(crate) async fn inspect_container(&self, id: &str) -> Result<ContainerInspectResponse> {
        let _permit = self.permits.acquire().await;
        retry_transient(|| self.query(async move |docker| docker.inspect_container(id, None).await))
            .await
    }

    /// Returns all containers, running or not.
    pub(crate) async fn list_containers(&self) -> Result<Vec<ContainerSummary>> {
        let all = || Some(ListContainersOptionsBuilder::new().all(true).build());
        retry_transient(|| self.query(async move |docker| docker.list_containers(all()).await))
            .await
    }

    pub(crate) async fn create_container(
        &self,
        name: &str,
        body: ContainerCreateBody,
    ) -> Result<()> {
        let options = Some(CreateContainerOptionsBuilder::new().name(name).build());
        let created = self.change(async |docker| docker.create_container(options, body).await);
        created.await.map(drop)
    }

    pub(crate) async fn start_container(&self, id: &str) -> Result<()> {
        self.change(async |docker| docker.start_container(id, None).await)
            .await
    }

    /// Stops a container, and kills it after the grace period. Succeeds if it does not exist.
    pub(crate) async fn stop_container(&self, id: &str, grace: Duration) -> Result<()> {
        let seconds = i32::try_from(round_up_to_seconds(grace)).unwrap_or(i32::MAX);
        let options = StopContainerOptionsBuilder::new().t(seconds).build();
        let stop = async |docker: Docker| docker.stop_container(id, Some(options)).await;
        let timeout = OPERATION_TIMEOUT.saturating_add(grace);
        if_found(self.request(timeout, stop).await).map(drop)
    }

    /// Removes a container with its anonymous volumes, even if it runs. Returns whether it existed.
    pub(crate) async fn remove_container(&self, id: &str) -> Result<bool> {
        let options = RemoveContainerOptionsBuilder::new().force(true).v(true);
        let remove =
            async |docker: Docker| docker.remove_container(id, Some(options.build())).await;
        Ok(if_found(self.change(remove).await)?.is_some())
    }

    pub(crate) async fn inspect_network(&self, id: &str) -> Result<NetworkInspect> {
        self.query(async |docker| docker.inspect_network(id, None).await)
            .await
    }

    /// Prepares a request that bollard cannot send.
    pub(crate) fn http(&self, method: Method, uri: &str) -> Result<RequestBuilder> {
        let client = client_builder()
            .unix_socket(self.socket())
            .build()
            .map_err(|source| http_error(&self.socket, source))?;
        Ok(client.request(method, format!("http://docker{uri}")))
    }

    /// Sends a GET request that bollard has no function for, and returns the response's body.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] and [`ErrorKind::Timeout`] if the engine does not respond; others depend on the response's
    /// status, such as [`ErrorKind::NotFound`].
    pub(crate) async fn get(&self, uri: &str) -> Result<Bytes> {
        let failed = |source| http_error(&self.socket, source);
        let request = self.http(Method::GET, uri)?.timeout(QUERY_TIMEOUT);
        let response = request.send().await.map_err(failed)?;
        let status = response.status();
        let body = read_body(response, MAX_RESPONSE_BYTES).await;
        // An oversized body counts as empty. Callers then fail to parse it, and do not retry.
        let body = body.map_err(failed)?.unwrap_or_default();
        match status {
            StatusCode::OK => Ok(body.into()),
            status => Err(self.map_error(Failure::DockerResponseServerError {
                status_code: status.as_u16(),
                message: String::from_utf8_lossy(&body).into_owned(),
            })),
        }
    }
}

/// Repeats a request while a container is between two states. Podman then reports the state `stopped`, which Docker's API does
/// not have.
async fn retry_transient<T, F: Future<Output = Result<T>>>(request: impl Fn() -> F) -> Result<T> {
    let is_transient = |error: &Error| {
        error.kind() == ErrorKind::Incompatible
            && std::error::Error::source(error)
                .is_some_and(|source| source.to_string().contains("variant `stopped`"))
    };
    let deadline = Instant::now() + QUERY_TIMEOUT;
    loop {
        match request().await {
            Err(error) if is_transient(&error) && Instant::now() < deadline => {
                sleep(POLL_INTERVAL).await
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reports_a_missing_socket_as_unavailable() {
        let directory = tempfile::tempdir().unwrap();
        let client = EngineClient::new(directory.path().join("docker.sock"));
        let error = client.list_containers().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.to_string().contains("docker.sock"));
    }

    #[tokio::test]
    async fn reports_a_socket_without_a_listener_as_unavailable() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
        let error = EngineClient::new(socket)
            .inspect_container("w1")
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.hint().is_some());
    }
}
