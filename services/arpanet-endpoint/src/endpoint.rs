//! Starts and stops an endpoint, and serves its connections.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use arpanet_core::application::ServiceUrl;
use arpanet_core::cluster::{CallStream, CallTransport};
use arpanet_core::deployment::HttpRequest;
use arpanet_core::relocation::{MoveEvent, MoveRequest, VolumeImport};
use arpanet_core::why::TraceStep;
use arpanet_core::{Cluster, Deployments, NodeAddr, Result};
use bytes::Bytes;
use futures_util::{FutureExt, Stream};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::api::access::{Grant, decide};
use crate::api::{self, DockerApi};
use crate::data::{DataAccess, export};
use crate::deployments;
use crate::deployments::ServiceApi;
use crate::deployments::activity::{self, ContainerUsage};
use crate::images::ImageCatalog;
use crate::inventory::{Inventories, applications};
use crate::model::Access;
use crate::peers;
use crate::services::relocation::moves;
use crate::services::requests::{self, RequestCounts};
use crate::services::{Services, urls};
use crate::transport::{
    ClientConnection, EndpointConfig, Engine, LocalHost, Parameters, Request, Route, Site, response,
};
use crate::volumes::archive::{self, VolumeExport};

/// The Docker API of a whole cluster, on one of its nodes. Dropping it ends all its tasks and connections.
///
/// Unless its [`Access`] is restricted, a client is root on all hosts of the cluster. So the caller must authenticate them.
#[derive(Debug)]
pub struct Endpoint {
    api: Arc<DockerApi>,
    removed: watch::Receiver<BTreeSet<(NodeAddr, String)>>,
    names: watch::Receiver<BTreeMap<String, BTreeSet<String>>>,
    _stop_on_drop: DropGuard,
}

impl Endpoint {
    /// Starts the endpoint of a node whose discovery is running. Does not wait for the engine. Its tasks run on the current Tokio runtime.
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
        let host = config.host.clone().unwrap_or_else(|| {
            Arc::new(LocalHost {
                socket: config.engine_socket.clone(),
                limits_logs: config.limits_logs.clone(),
                binding_ip: config.binding_ip.clone(),
            })
        });
        let (stopped, (loopback, mut connections)) =
            (CancellationToken::new(), mpsc::unbounded_channel());
        let routes = [
            Route::LocalEngine(Arc::clone(&host)),
            Route::LocalEndpoint(loopback),
        ];
        let (address, members) = (cluster.local_node(), cluster.discovery().members().await?);
        let member = members.iter().find(|member| member.node == address);
        let name = member.map_or_else(|| address.to_string(), |member| member.name.to_string());
        let site = Arc::new(Site {
            local: Engine::new(address, &name, routes, stopped.child_token()),
            nodes: watch::Sender::default(),
            node_source: Default::default(),
            locks: Default::default(),
            project_locks: Default::default(),
            cancellations: Default::default(),
            first_calls: Default::default(),
            is_hidden: config
                .is_hidden
                .clone()
                .unwrap_or_else(|| watch::channel(false).1),
            host,
            proxy: config.proxy.clone(),
            backups: config.backups.clone(),
            tasks: TaskTracker::new(),
            runtime: tokio::runtime::Handle::current(),
            stopped: stopped.clone(),
            cluster,
            config,
        });
        let _stop_on_drop = stopped.drop_guard();
        let images = ImageCatalog::open(Arc::clone(&site)).await?;
        let inventories = Inventories::start(Arc::clone(&images), peers).await?;
        let (report, removed) = watch::channel(BTreeSet::new());
        let (report_names, names) = watch::channel(BTreeMap::new());
        site.spawn(applications::report(
            Arc::clone(&inventories),
            report,
            report_names,
        ));
        let api = DockerApi::start(Services::start(inventories, images).await);
        deployments::start_duties(&api.services);
        let shared = Arc::clone(&api);
        site.spawn(async move {
            while let Some(stream) = connections.recv().await {
                serve(&shared, stream, Access::Node);
            }
        });
        Ok(Self {
            api,
            removed,
            names,
            _stop_on_drop,
        })
    }

    /// Serves another endpoint, or a client with the same rights, in a new task, until the connection ends.
    pub fn serve(&self, stream: impl CallStream) {
        self.serve_with(stream, Access::Node);
    }

    /// Same as [`serve`](Self::serve), for a client with these rights. Its other requests get the status 403.
    pub fn serve_with(&self, stream: impl CallStream, access: Access) {
        serve(&self.api, stream, access);
    }

    /// Returns the service API. Its calls fail as [`Unavailable`](arpanet_core::ErrorKind::Unavailable) after this endpoint has stopped.
    #[must_use]
    pub fn deployments(&self) -> Arc<dyn Deployments> {
        Arc::new(ServiceApi(Arc::clone(&self.api.services)))
    }

    /// Returns the access to the data of containers that backups need. It can change in every version.
    #[doc(hidden)]
    #[must_use]
    pub fn data(&self) -> DataAccess {
        DataAccess::new(Arc::clone(&self.api.services))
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
        let mut parameters = Parameters::default();
        parameters.query.set("name", name);
        let body = Request::post("").json(&body).take_json().await?;
        let creation = api::create(Arc::clone(&self.api), parameters, body, api::Client::Other);
        Ok(self.api.services.site.complete(creation).await?)
    }

    /// Moves containers to other nodes, one after another. The events have the plan, and then the progress.
    ///
    /// If the receiver is dropped, the current move is completed, and no further one begins. A second call plans anew.
    ///
    /// # Errors
    /// Nothing has changed then. The events have the errors of single containers.
    /// - [`NotFound`](arpanet_core::ErrorKind::NotFound) for an unknown container or node
    /// - [`Conflict`](arpanet_core::ErrorKind::Conflict) if the target is drained or down, the overlay of a node cannot redirect addresses, or another call is moving containers
    /// - [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if the node of a container is unreachable
    pub async fn move_containers(
        &self,
        request: MoveRequest,
    ) -> Result<mpsc::UnboundedReceiver<MoveEvent>> {
        Ok(moves::move_containers(&self.api.services.inventories, request).await?)
    }

    /// Returns the files of a volume of any node, as they were at one moment. Dropping the archive ends the export.
    ///
    /// Running containers that can write to the volume are paused while its node copies the files.
    ///
    /// # Errors
    /// - [`InvalidInput`](arpanet_core::ErrorKind::InvalidInput) for an invalid name, and [`NotFound`](arpanet_core::ErrorKind::NotFound) for an unknown one
    /// - [`Conflict`](arpanet_core::ErrorKind::Conflict) if the volume is moving, was never used, has a driver or options, or is too large for the pause
    /// - [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if its node is unreachable
    pub async fn export_volume(&self, name: &str) -> Result<VolumeExport> {
        Ok(export::export(&self.api.services.inventories, name).await?)
    }

    /// Fills a new or existing volume from a tar archive, which can have gzip. Returns the name of its node, when its disk has the files.
    ///
    /// The volume changes in one step, after the whole archive has arrived. So an error or an earlier cancellation leaves it unchanged.
    ///
    /// # Errors
    /// - [`InvalidInput`](arpanet_core::ErrorKind::InvalidInput) for an invalid name, a name that needs a `project`, and an invalid or incomplete archive
    /// - [`NotFound`](arpanet_core::ErrorKind::NotFound) with `replace`, if the volume does not exist
    /// - [`Conflict`](arpanet_core::ErrorKind::Conflict) if a running container uses the volume, or without `replace` if it has files, as after an earlier call
    /// - [`Exhausted`](arpanet_core::ErrorKind::Exhausted) if the disk is full, and [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if the node is unreachable
    pub async fn import_volume(
        &self,
        name: &str,
        options: &VolumeImport,
        archive: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<String> {
        Ok(archive::import(&self.api.services.inventories, name, options, archive).await?)
    }

    /// Returns the data that other nodes know of this node, and that its host lacks, as after a restore on a new host.
    ///
    /// Waits up to 15 s for the local engine, and for the endpoint of one other node.
    ///
    /// # Errors
    /// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if they do not respond.
    pub async fn missing_data(&self) -> Result<Vec<String>> {
        Ok(self.api.services.inventories.missing_data().await?)
    }

    /// Asks all nodes, and returns the live ones with Docker that some node gives no containers, as just after a reboot.
    ///
    /// Drained nodes and the `skipped` ones are left out. If the result is not empty, the call takes 2 to 7 s.
    pub async fn unused_nodes(&self, skipped: &BTreeSet<NodeAddr>) -> BTreeSet<NodeAddr> {
        self.api.services.inventories.unused_nodes(skipped).await
    }

    /// Like [`unused_nodes`](Self::unused_nodes), but asks no other node: returns only those that this node gives no containers.
    #[must_use]
    pub fn nodes_unused_here(&self) -> BTreeSet<NodeAddr> {
        let inventories = &self.api.services.inventories;
        let mut unused = inventories.nodes_unused_here();
        unused.retain(|node| inventories.should_be_used(*node));
        unused
    }

    /// Connects to the containers behind a URL. Returns a step that stops if one has a closed port, or speaks another protocol.
    ///
    /// Unreachable containers are skipped.
    pub async fn examine_url(&self, url: &ServiceUrl) -> Option<TraceStep> {
        urls::diagnosis::examine(&self.api.services.site, url).await
    }

    /// Returns when the replicas of the proxy have the present certificates and settings. Unreachable nodes are skipped.
    ///
    /// # Errors
    /// A conflict if a replica cannot load them.
    pub async fn wait_for_proxy(&self) -> arpanet_core::Result<()> {
        Ok(urls::routes::wait_for_proxy(&self.api.services.site, &BTreeSet::new()).await?)
    }

    /// Counts and keeps requests that the proxy on this node has served. It skips those that an earlier run of the node has kept.
    #[doc(hidden)]
    pub async fn store_requests(&self, requests: Vec<HttpRequest>) -> Result<()> {
        Ok(requests::add(&self.api.services, requests).await?)
    }

    /// Records that the proxy on this node has dropped requests up to a time, so that searches report it.
    #[doc(hidden)]
    pub async fn note_dropped_requests(&self, until: SystemTime) -> Result<()> {
        Ok(requests::note_overflow(&self.api.services, until).await?)
    }

    /// Returns the URLs whose responses have mostly been server errors for a minute, if this node has served such responses.
    #[doc(hidden)]
    pub async fn failing_urls(&self) -> Result<BTreeSet<String>> {
        Ok(requests::failing_urls(&self.api.services).await?)
    }

    /// Returns the requests that this node has counted since its start, by service.
    #[doc(hidden)]
    pub async fn request_totals(&self) -> Result<BTreeMap<String, RequestCounts>> {
        Ok(requests::totals(&self.api.services).await?)
    }

    /// Measures the running containers of this node's services, for up to 3 s.
    #[doc(hidden)]
    pub async fn container_usage(&self) -> Vec<ContainerUsage> {
        activity::measure_here(&self.api.services).await
    }

    /// Watches the nodes and names of containers that DNS must not return. The channel closes when the endpoint stops.
    ///
    /// These are the duplicates of established containers with data, and the containers that clients have removed while they were
    /// unreachable. The latter can run for a moment when their node returns.
    #[must_use]
    pub fn removed_containers(&self) -> watch::Receiver<BTreeSet<(NodeAddr, String)>> {
        self.removed.clone()
    }

    /// Watches the DNS names of the containers that exist, including stopped and lost ones. The channel closes when the endpoint stops.
    ///
    /// A key is the subnet of a network of the cluster, or the name of a network that only this host has. The latter has only the
    /// names of running containers. The service `web` of the label `arpanet.service` also has the name `web.service`.
    #[must_use]
    pub fn declared_names(&self) -> watch::Receiver<BTreeMap<String, BTreeSet<String>>> {
        self.names.clone()
    }

    /// Ends all connections, and waits for all tasks. Containers keep running. A second call does nothing.
    pub async fn stop(&self) {
        let site = &self.api.services.site;
        if !site.stopped.is_cancelled() {
            deployments::jobs::leave(&self.api.services).await;
            crate::services::logs::finish_copies(&self.api.services).await;
        }
        site.stopped.cancel();
        site.tasks.close();
        site.tasks.wait().await;
    }
}

fn serve(api: &Arc<DockerApi>, stream: impl CallStream, access: Access) {
    let (shared, connection) = (Arc::clone(api), ClientConnection::open());
    let service = service_fn(move |request| {
        let request = Request::from_client(request, ClientConnection::clone(&connection));
        let api = Arc::clone(&shared);
        async move {
            let grant = decide(access, &request);
            let is_for_peer = grant == Ok(Grant::Peer);
            let result = match grant {
                Ok(Grant::Peer) => peers::route(&api, request).boxed().await,
                Ok(Grant::Docker) => api::route(&api, request).boxed().await,
                Ok(Grant::Restricted(view)) => {
                    api::restricted::route(&api, request, view).boxed().await
                }
                Err(refusal) => Err(refusal),
            };
            let response = result.unwrap_or_else(|error| response::failure(&error, is_for_peer));
            Ok::<_, !>(response)
        }
    });
    // Some clients compare the names of headers with the spelling of an engine.
    let connection = http1::Builder::new()
        .title_case_headers(true)
        .serve_connection(TokioIo::new(stream), service);
    api.services.site.spawn(connection.with_upgrades());
}
