//! Starts and stops an endpoint, and serves its connections.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use arpanet_core::cluster::{CallStream, CallTransport};
use arpanet_core::{Cluster, NodeAddr, Result};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::context::{Context, EndpointConfig};
use crate::engine::Engine;
use crate::images::ImageState;
use crate::inventory::{self, InventoryState};
use crate::pool::Route;
use crate::request::ApiRequest;
use crate::{containers, router};

/// The Docker API of a whole cluster, on one of its nodes. Dropping it ends all its tasks and connections.
///
/// Every client is root on all hosts of the cluster, so the caller must authenticate them.
#[derive(Debug)]
pub struct Endpoint {
    context: Arc<Context>,
    removed: watch::Receiver<BTreeSet<(NodeAddr, String)>>,
    _stop_on_drop: DropGuard,
}

impl Endpoint {
    /// Starts the endpoint of a node whose discovery is running. Does not wait for the engine.
    ///
    /// `peers` connects to the endpoints of other nodes, which pass these connections to [`serve`](Self::serve).
    ///
    /// # Errors
    /// If a state file cannot be read, or discovery cannot be watched.
    pub async fn start(
        cluster: Cluster,
        peers: Arc<dyn CallTransport>,
        config: EndpointConfig,
    ) -> Result<Self> {
        let (stopped, (loopback, mut connections)) =
            (CancellationToken::new(), mpsc::unbounded_channel());
        let routes = [
            Route::LocalEngine(config.engine_socket.clone()),
            Route::LocalEndpoint(loopback),
        ];
        let (address, members) = (cluster.local_node(), cluster.discovery().members().await?);
        let member = members.iter().find(|member| member.node == address);
        let name = member.map_or_else(|| address.to_string(), |member| member.name.to_string());
        let context = Arc::new(Context {
            local: Engine::new(address, &name, routes, stopped.child_token()),
            inventory: InventoryState::open(&config.state_dir, address).await?,
            images: ImageState::open(&config.state_dir).await?,
            nodes: watch::Sender::default(),
            locks: Default::default(),
            creations: Default::default(),
            tasks: TaskTracker::new(),
            stopped: stopped.clone(),
            cluster,
            config,
        });
        let (report, removed) = watch::channel(BTreeSet::new());
        let endpoint = Self {
            removed,
            context: Arc::clone(&context),
            _stop_on_drop: stopped.drop_guard(),
        };
        inventory::start(&context, peers).await?;
        context.spawn(containers::apply_removals(Arc::clone(&context)));
        context.spawn(containers::report_removed(Arc::clone(&context), report));
        endpoint.context.spawn(async move {
            while let Some(stream) = connections.recv().await {
                serve(&context, stream);
            }
        });
        Ok(endpoint)
    }

    /// Serves a client or another endpoint in a new task, until the connection ends.
    pub fn serve(&self, stream: impl CallStream) {
        serve(&self.context, stream);
    }

    /// Watches the nodes and names of containers that clients have removed while they were unreachable.
    ///
    /// They can run for a moment when their node returns, so DNS must not return them. The channel closes when the endpoint stops.
    #[must_use]
    pub fn removed_containers(&self) -> watch::Receiver<BTreeSet<(NodeAddr, String)>> {
        self.removed.clone()
    }

    /// Ends all connections, and waits for all tasks. Containers keep running. A second call does nothing.
    pub async fn stop(&self) {
        self.context.stopped.cancel();
        self.context.tasks.close();
        self.context.tasks.wait().await;
    }
}

fn serve(context: &Arc<Context>, stream: impl CallStream) {
    let shared = Arc::clone(context);
    let service = service_fn(move |request| {
        let context = Arc::clone(&shared);
        async move {
            let result = router::route(&context, ApiRequest::from_client(request)).await;
            Ok::<_, Infallible>(result.unwrap_or_else(Into::into))
        }
    });
    // Some clients compare the names of headers with the spelling of an engine.
    let connection = http1::Builder::new()
        .title_case_headers(true)
        .serve_connection(TokioIo::new(stream), service);
    context.spawn(connection.with_upgrades());
}
