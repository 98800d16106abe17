//! The containers of any node.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use arpanet_macros::async_impl;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use crate::cluster::handle::Cluster;
use crate::cluster::remote::{
    CONNECT_TIMEOUT, Call, Request, receive_output, receive_pull, receive_watch, relay_exec,
    to_channel,
};
use crate::cluster::traffic::ContainerStatus;
use crate::runtime::{
    Container, ContainerSpec, Exec, ExecSpec, LogOptions, NetRequest, Output, Pull, PullRequest,
    ResolverConfig, RuntimeCapabilities,
};
use crate::watch::Watch;
use crate::{AppAddr, ContainerName, Error, ErrorKind, NodeAddr, Result, Runtime};

/// The [`Runtime`] of any node, from [`Cluster::on`].
///
/// Start containers with [`run`](Self::run), which also assigns their addresses. [`stop`](Runtime::stop) and
/// [`remove`](Runtime::remove) return when the container has left DNS. Dropping a future cancels the call on the other node, too.
///
/// # Errors
/// Errors of the other node keep their kind, causes and hint. In addition, all calls fail with:
/// - [`ErrorKind::NotFound`] if the node is not in the cluster
/// - [`ErrorKind::Unavailable`] if it is down, accepts no connection within 5 s, or goes down during the call. The call may then have had
///   its effect, and can be repeated.
/// - [`ErrorKind::Incompatible`] if its release accepts no calls
#[derive(Debug, Clone)]
pub struct NodeRuntime {
    cluster: Cluster,
    node: NodeAddr,
}

impl NodeRuntime {
    pub(super) const fn new(cluster: Cluster, node: NodeAddr) -> Self {
        Self { cluster, node }
    }

    /// Returns the node's address.
    #[must_use]
    pub const fn node(&self) -> NodeAddr {
        self.node
    }

    /// Runs a container on the node; see [`Cluster::run`].
    ///
    /// Repeating a call that has failed with a lost connection creates no second container. For a spec without a name, this holds
    /// for the last 256 such calls of this process.
    ///
    /// # Errors
    /// Those of [`Cluster::run`] and of [`NodeRuntime`].
    pub async fn run(&self, spec: &ContainerSpec) -> Result<Container> {
        if self.is_local() {
            return self.cluster.run(spec).await;
        }
        let caller = &self.cluster.parts.caller;
        let run = caller.unconfirmed_runs.begin(self.node, spec)?;
        let request = Request::Run(Box::new(spec.clone().named(run.name.clone())));
        let call = caller.send_request(self.node, &request, CONNECT_TIMEOUT);
        let (mut reader, _writer) = call.await?;
        let result = reader.reply().await?;
        run.confirm();
        result
    }

    /// Returns the node's containers with their health; see [`Cluster::containers`].
    ///
    /// # Errors
    /// Those of [`Runtime::list`] and of [`NodeRuntime`].
    pub async fn containers(&self) -> Result<Vec<ContainerStatus>> {
        self.call(Request::Statuses).await
    }

    /// Returns one container with its health.
    ///
    /// # Errors
    /// Those of [`Runtime::inspect`] and of [`NodeRuntime`].
    pub async fn container(&self, name: &ContainerName) -> Result<ContainerStatus> {
        self.call(Request::Status(name.clone())).await
    }

    /// Removes the instances of a container from lookups; see [`Cluster::drain_container`].
    ///
    /// # Errors
    /// Those of [`Cluster::drain_container`] and of [`NodeRuntime`].
    pub async fn drain_container(&self, name: &ContainerName) -> Result<()> {
        self.call(Request::Drain(name.clone())).await
    }

    /// Adds an address to a container; see [`Cluster::attach`].
    ///
    /// # Errors
    /// Those of [`Cluster::attach`] and of [`NodeRuntime`].
    pub async fn attach(&self, name: &ContainerName, net: NetRequest) -> Result<AppAddr> {
        self.call(Request::Attach(name.clone(), net)).await
    }

    /// Removes an address from a container; see [`Cluster::detach`].
    ///
    /// # Errors
    /// Those of [`Cluster::detach`] and of [`NodeRuntime`].
    pub async fn detach(&self, name: &ContainerName, ip: Ipv4Addr) -> Result<()> {
        self.call(Request::Detach(name.clone(), ip)).await
    }

    /// Same as [`Runtime::logs`], but the stream ends with an error if the connection is lost.
    ///
    /// # Errors
    /// Those of [`Runtime::logs`] and of [`NodeRuntime`].
    pub async fn log_stream(
        &self,
        name: &ContainerName,
        options: LogOptions,
    ) -> Result<BoxStream<'static, Result<Output>>> {
        if let Some(runtime) = self.local_runtime()? {
            let mut output = runtime.logs(name, options).await?;
            let output = stream::poll_fn(move |context| output.poll_recv(context));
            return Ok(output.map(Ok).boxed());
        }
        let request = Request::Logs {
            name: name.clone(),
            tail: options.tail,
            follow: options.follow,
            since: options.since,
        };
        self.open(&request).await.map(receive_output)
    }

    fn is_local(&self) -> bool {
        self.node == self.cluster.local_node()
    }

    fn local_runtime(&self) -> Result<Option<&Arc<dyn Runtime>>> {
        self.is_local().then(|| self.cluster.runtime()).transpose()
    }

    async fn open(&self, request: &Request) -> Result<Call> {
        self.cluster
            .parts
            .caller
            .open_stream(self.node, request)
            .await
    }

    pub(super) async fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T> {
        self.call_within(request, CONNECT_TIMEOUT).await
    }

    /// Sends a request without a stream. `limit` applies to the connection only.
    pub(super) async fn call_within<T: DeserializeOwned>(
        &self,
        request: Request,
        limit: Duration,
    ) -> Result<T> {
        if self.is_local() {
            let reply = self.cluster.execute(request).await?;
            return serde_json::from_slice(&reply).map_err(|source| {
                Error::new(ErrorKind::Internal, "a result cannot be read").with_source(source)
            });
        }
        let call = self
            .cluster
            .parts
            .caller
            .send_request(self.node, &request, limit);
        let (mut reader, _writer) = call.await?;
        reader.reply().await?
    }

    /// Returns the name and the features that the node has published.
    fn published_runtime(&self) -> Option<(String, RuntimeCapabilities)> {
        let view = self.cluster.node().view();
        view.records.node_record(self.node)?.runtime
    }
}

#[async_impl]
impl Runtime for NodeRuntime {
    /// Returns `remote` for an unknown node, and for other backends than those of arpanet2.
    fn name(&self) -> &'static str {
        if let Ok(Some(runtime)) = self.local_runtime() {
            return runtime.name();
        }
        let (name, _) = self.published_runtime().unzip();
        let mut known = ["docker", "process", "memory"].into_iter();
        let known = known.find(|known| Some(*known) == name.as_deref());
        known.unwrap_or("remote")
    }

    /// Returns no features for an unknown node.
    fn capabilities(&self) -> RuntimeCapabilities {
        if let Ok(Some(runtime)) = self.local_runtime() {
            return runtime.capabilities();
        }
        let none = RuntimeCapabilities::all()
            .without_images()
            .without_attach_before_start()
            .without_exec()
            .without_relabel()
            .without_resolver();
        self.published_runtime().map_or(none, |runtime| runtime.1)
    }

    async fn pull(&self, request: &PullRequest) -> Result<Pull> {
        if let Some(runtime) = self.local_runtime()? {
            return runtime.pull(request).await;
        }
        let call = self.open(&Request::Pull(request.clone())).await;
        call.map(receive_pull)
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<Container> {
        self.call(Request::Create(Box::new(spec.clone()))).await
    }

    async fn start(&self, name: &ContainerName) -> Result<()> {
        self.call(Request::Start(name.clone())).await
    }

    async fn stop(&self, name: &ContainerName) -> Result<i32> {
        self.call(Request::Stop(name.clone())).await
    }

    async fn remove(&self, name: &ContainerName) -> Result<()> {
        self.call(Request::Remove(name.clone())).await
    }

    async fn inspect(&self, name: &ContainerName) -> Result<Container> {
        self.call(Request::Inspect(name.clone())).await
    }

    async fn list(&self) -> Result<Vec<Container>> {
        self.call(Request::List).await
    }

    /// While the node is unreachable, the watch is [stale](crate::watch::Change::Stale).
    async fn watch(&self) -> Result<Watch<ContainerName, Container>> {
        if let Some(runtime) = self.local_runtime()? {
            return runtime.watch().await;
        }
        let call = self.open(&Request::Watch).await?;
        receive_watch(Arc::downgrade(&self.cluster.parts.caller), self.node, call).await
    }

    /// A lost connection closes the channel, like the end of the output; see [`log_stream`](NodeRuntime::log_stream).
    async fn logs(
        &self,
        name: &ContainerName,
        options: LogOptions,
    ) -> Result<mpsc::Receiver<Output>> {
        if let Some(runtime) = self.local_runtime()? {
            return runtime.logs(name, options).await;
        }
        let output = self.log_stream(name, options).await;
        output.map(to_channel)
    }

    /// A lost connection closes the output without an exit code, and ends the command.
    async fn exec(&self, name: &ContainerName, spec: &ExecSpec) -> Result<Exec> {
        if let Some(runtime) = self.local_runtime()? {
            return runtime.exec(name, spec).await;
        }
        let call = self.open(&Request::Exec(name.clone(), spec.clone())).await;
        call.map(relay_exec)
    }

    async fn set_label(
        &self,
        name: &ContainerName,
        label: &str,
        value: Option<String>,
    ) -> Result<()> {
        let request = Request::SetLabel(name.clone(), label.to_owned(), value);
        self.call(request).await
    }

    async fn set_resolver(
        &self,
        name: &ContainerName,
        resolver: Option<ResolverConfig>,
    ) -> Result<bool> {
        let request = Request::SetResolver(name.clone(), resolver);
        self.call(request).await
    }

    async fn bridge_address(&self) -> Result<Option<Ipv4Addr>> {
        self.call(Request::BridgeAddress).await
    }
}
