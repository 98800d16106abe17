//! Starts and stops an endpoint, and serves its connections.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use arpanet_core::cluster::{CallStream, CallTransport};
use arpanet_core::relocation::{MoveEvent, MoveRequest, VolumeImport};
use arpanet_core::{Cluster, NodeAddr, Result};
use bytes::Bytes;
use futures_util::Stream;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::context::{Context, EndpointConfig, EndpointOptions};
use crate::engine::Engine;
use crate::host::LocalHost;
use crate::images::ImageState;
use crate::inventory::{self, InventoryState};
use crate::pool::Route;
use crate::pruning::keepers::Keepers;
use crate::pruning::spares;
use crate::replacement::{self, requests::Recreations};
use crate::request::ApiRequest;
use crate::volumes::backup::{self, VolumeExport};
use crate::{applications, containers, files, relocation, removals, router};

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
        Self::start_with(cluster, peers, config, EndpointOptions::default()).await
    }

    /// Same as [`start`](Self::start), with further settings.
    ///
    /// # Errors
    /// Same as [`start`](Self::start).
    pub async fn start_with(
        cluster: Cluster,
        peers: Arc<dyn CallTransport>,
        config: EndpointConfig,
        options: EndpointOptions,
    ) -> Result<Self> {
        let host = options
            .host
            .unwrap_or_else(|| Arc::new(LocalHost(config.engine_socket.clone())));
        let (stopped, (loopback, mut connections)) =
            (CancellationToken::new(), mpsc::unbounded_channel());
        let routes = [
            Route::LocalEngine(Arc::clone(&host)),
            Route::LocalEndpoint(loopback),
        ];
        let (address, members) = (cluster.local_node(), cluster.discovery().members().await?);
        let member = members.iter().find(|member| member.node == address);
        let name = member.map_or_else(|| address.to_string(), |member| member.name.to_string());
        // An agent starts its endpoint before `Cluster::membership` has a value.
        let roster = cluster.discovery().roster().await.unwrap_or_default();
        let key = roster.holder(address).map(|holder| holder.public_key);
        let mut local = Engine::new(address, &name, routes, stopped.child_token());
        local.keeps_objects = true;
        let context = Arc::new(Context {
            local,
            inventory: InventoryState::open(&config.state_dir, address, key).await?,
            images: ImageState::open(&config.state_dir).await?,
            nodes: watch::Sender::default(),
            copies: Default::default(),
            keepers: Keepers::open(&config.state_dir).await?,
            spares_changed: Default::default(),
            locks: Default::default(),
            creations: Default::default(),
            recreations: Recreations::open(&config.state_dir).await?,
            starts: Arc::default(),
            stopped_containers: Default::default(),
            is_hidden: options.is_hidden.unwrap_or_else(|| watch::channel(false).1),
            host,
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
        context.spawn(files::follow(Arc::clone(&context)));
        context.spawn(removals::apply_removals(Arc::clone(&context)));
        relocation::start(&context).await;
        context.spawn(spares::follow(Arc::clone(&context)));
        context.spawn(replacement::follow(Arc::clone(&context)));
        context.spawn(applications::report(Arc::clone(&context), report));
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

    /// Creates a container on a suitable node, as `POST /containers/create` does. `name` can be empty.
    ///
    /// `body` and the result are the JSON of Docker's API. The creation continues if the call is cancelled.
    ///
    /// # Errors
    /// - [`InvalidInput`](arpanet_core::ErrorKind::InvalidInput) for an invalid body, and [`NotFound`](arpanet_core::ErrorKind::NotFound) for a missing image
    /// - [`Conflict`](arpanet_core::ErrorKind::Conflict) if the name is in use, as after an earlier call, or no node fits
    /// - [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if the container's data is on an unreachable node
    pub async fn create_container(&self, name: &str, body: Value) -> Result<Value> {
        let head = ApiRequest::post("/containers/create").param("name", name);
        let creation = containers::create(Arc::clone(&self.context), head, body);
        Ok(self.context.complete(creation).await?)
    }

    /// Moves containers to other nodes, one after another. The events have the plan, and then the progress.
    ///
    /// If the receiver is dropped, the current move is completed, and no further one begins. A second call plans anew.
    ///
    /// # Errors
    /// Nothing has changed then. The events have the errors of single containers.
    /// - [`NotFound`](arpanet_core::ErrorKind::NotFound) for an unknown container or node
    /// - [`Conflict`](arpanet_core::ErrorKind::Conflict) if the target is drained or down, a node has version 0.1.2, or another call is moving containers
    /// - [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if the node of a container is unreachable
    pub async fn move_containers(
        &self,
        request: MoveRequest,
    ) -> Result<mpsc::UnboundedReceiver<MoveEvent>> {
        Ok(relocation::move_containers(&self.context, request).await?)
    }

    /// Returns the files of a volume of any node. Dropping the archive ends the export.
    ///
    /// # Errors
    /// - [`InvalidInput`](arpanet_core::ErrorKind::InvalidInput) for an invalid name, and [`NotFound`](arpanet_core::ErrorKind::NotFound) for an unknown one
    /// - [`Conflict`](arpanet_core::ErrorKind::Conflict) if the volume is moving, was never used, or has a driver or options
    /// - [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if its node is unreachable
    pub async fn export_volume(&self, name: &str) -> Result<VolumeExport> {
        Ok(backup::export(&self.context, name).await?)
    }

    /// Fills a new or existing volume from a tar archive, which can have gzip. Returns the name of its node, when its disk has the files.
    ///
    /// The volume changes in one step, after the whole archive has arrived. So an error or an earlier cancellation leaves it unchanged.
    ///
    /// # Errors
    /// - [`InvalidInput`](arpanet_core::ErrorKind::InvalidInput) for an invalid name, and an invalid or incomplete archive
    /// - [`NotFound`](arpanet_core::ErrorKind::NotFound) with `replace`, if the volume does not exist
    /// - [`Conflict`](arpanet_core::ErrorKind::Conflict) if a running container uses the volume, or without `replace` if it has files, as after an earlier call
    /// - [`Exhausted`](arpanet_core::ErrorKind::Exhausted) if the disk is full, and [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if the node is unreachable
    pub async fn import_volume(
        &self,
        name: &str,
        options: &VolumeImport,
        archive: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<String> {
        Ok(backup::import(&self.context, name, options, archive).await?)
    }

    /// Returns the data that other nodes know of this node, and that its host lacks, as after a restore on a new host.
    ///
    /// Waits up to 15 s for the local engine, and for the endpoint of one other node.
    ///
    /// # Errors
    /// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if they do not respond.
    pub async fn missing_data(&self) -> Result<Vec<String>> {
        Ok(applications::missing_data(&self.context).await?)
    }

    /// Watches the nodes and names of containers that DNS must not return. The channel closes when the endpoint stops.
    ///
    /// These are the duplicates of established containers with data, and the containers that clients have removed while they were
    /// unreachable. The latter can run for a moment when their node returns.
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
