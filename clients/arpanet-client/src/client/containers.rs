//! Requests for containers and images.

use std::io;
use std::net::Ipv4Addr;

use arpanet_core::relocation::{MoveEvent, MoveRequest};
use arpanet_core::runtime::{Container, ContainerSpec, ExecSpec, NetRequest, PullRequest};
use arpanet_core::{AppAddr, ContainerName, Error, ErrorKind, NodeAddr, Result};
use futures_util::TryStreamExt;
use reqwest::{Method, header};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::StreamReader;

use super::NodeClient;
use crate::{
    ClusterContainerList, EXEC_HEADER, JsonLines, ListedContainer, LogQuery, PullEvent,
    UPGRADE_PROTOCOL,
};

/// Containers and images of the agent's node, or of [another one](Self::on).
impl NodeClient {
    /// Returns a client whose requests for containers and images apply to another node; see
    /// [`NodeRuntime`](arpanet_core::cluster::NodeRuntime) for their errors.
    #[must_use]
    pub fn on(&self, node: NodeAddr) -> Self {
        Self {
            node: Some(node),
            ..self.clone()
        }
    }

    fn path(&self, path: &str) -> String {
        match self.node {
            Some(node) => format!("/v1/nodes/{node}{path}"),
            None => format!("/v1{path}"),
        }
    }

    /// Lists the containers of all nodes. A node that is down delays the result by less than a second.
    pub async fn cluster_containers(&self) -> Result<ClusterContainerList> {
        self.get("/v1/cluster/containers").await
    }

    /// Same as [`cluster_containers`](Self::cluster_containers), for those with one name.
    pub async fn find_containers(&self, name: &ContainerName) -> Result<ClusterContainerList> {
        self.get(&format!("/v1/cluster/containers?name={name}"))
            .await
    }

    /// Returns a container.
    pub async fn container(&self, name: &ContainerName) -> Result<ListedContainer> {
        self.get(&self.path(&format!("/containers/{name}"))).await
    }

    /// Removes the instances of a container from DNS; see [`Cluster::drain_container`](arpanet_core::Cluster::drain_container).
    pub async fn drain_container(&self, name: &ContainerName) -> Result<()> {
        self.post(&self.path(&format!("/containers/{name}/drain")), &())
            .await
    }

    /// Lists the containers.
    pub async fn containers(&self) -> Result<Vec<ListedContainer>> {
        self.get(&self.path("/containers")).await
    }

    /// Starts a container. Its image must be present.
    pub async fn run(&self, spec: &ContainerSpec) -> Result<Container> {
        self.post(&self.path("/containers"), spec).await
    }

    /// Stops a container and returns its exit code.
    pub async fn stop(&self, name: &ContainerName) -> Result<i32> {
        self.post(&self.path(&format!("/containers/{name}/stop")), &())
            .await
    }

    /// Removes a container. A running one is killed.
    pub async fn remove(&self, name: &ContainerName) -> Result<()> {
        self.delete(&self.path(&format!("/containers/{name}")))
            .await
    }

    /// Adds an address to a running container.
    pub async fn attach(&self, name: &ContainerName, net: &NetRequest) -> Result<AppAddr> {
        self.post(&self.path(&format!("/containers/{name}/addresses")), net)
            .await
    }

    /// Removes an address from a running container.
    pub async fn detach(&self, name: &ContainerName, ip: Ipv4Addr) -> Result<()> {
        self.delete(&self.path(&format!("/containers/{name}/addresses/{ip}")))
            .await
    }

    /// Reads the logs of a container, as [`stdio_frames`](crate::stdio_frames).
    pub async fn logs(
        &self,
        name: &ContainerName,
        query: &LogQuery,
    ) -> Result<impl AsyncRead + Send + Unpin + use<>> {
        let path = self.path(&format!("/containers/{name}/logs"));
        let response = self.send(self.request(Method::GET, &path).query(query));
        let body = response.await?.bytes_stream().map_err(io::Error::other);
        Ok(StreamReader::new(Box::pin(body)))
    }

    /// Runs a command in a container. Both directions consist of [`stdio_frames`](crate::stdio_frames). Dropping the connection
    /// ends the command.
    pub async fn exec(
        &self,
        name: &ContainerName,
        spec: &ExecSpec,
    ) -> Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
        let spec = serde_json::to_string(spec).map_err(|source| {
            Error::new(ErrorKind::InvalidInput, "the command cannot be sent").with_source(source)
        })?;
        let request = self
            .request(
                Method::POST,
                &self.path(&format!("/containers/{name}/exec")),
            )
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, UPGRADE_PROTOCOL)
            .header(EXEC_HEADER, spec);
        let response = self.send(request).await?;
        response.upgrade().await.map_err(|source| {
            let message = "the agent did not upgrade the connection";
            Error::new(ErrorKind::Unavailable, message).with_source(source)
        })
    }

    /// Pulls an image. Dropping the events cancels the pull.
    pub async fn pull(&self, request: &PullRequest) -> Result<JsonLines<PullEvent>> {
        let request = self
            .request(Method::POST, &self.path("/images/pull"))
            .json(request);
        self.send(request).await.map(JsonLines::new)
    }

    /// Moves containers of the cluster endpoint, and returns the plan, followed by the progress. Dropping the result ends it after the
    /// current container.
    pub async fn move_containers(&self, request: &MoveRequest) -> Result<JsonLines<MoveEvent>> {
        let request = self.request(Method::POST, "/v1/moves").json(request);
        self.send(request).await.map(JsonLines::new)
    }
}
