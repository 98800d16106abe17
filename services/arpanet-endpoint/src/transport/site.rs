//! This node, with its connections to all others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arpanet_core::Cluster;
use arpanet_core::network::Network;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{
    BackupCatalog, Engine, EngineHost, Nodes, Parameters, SettingReader, SharedByName, UrlProxy,
};
use crate::docker::{ApiVersion, Container};
use crate::error::{Error, Result};
use crate::model::{Access, Inventory};

/// The configuration of an [`Endpoint`](crate::Endpoint).
#[derive(derive_more::Debug, Clone)]
#[non_exhaustive]
pub struct EndpointConfig {
    /// The socket of this node's engine.
    pub engine_socket: PathBuf,
    /// The socket at which the caller serves the endpoint. Containers get it in place of the engine's.
    pub socket: PathBuf,
    /// The sockets at which the caller serves [restricted](Access::RESTRICTED) access. Each must be named `docker.sock`.
    ///
    /// Empty by default. The node then gets no container with such a value of the label `arpanet.socket`.
    pub restricted_sockets: BTreeMap<Access, PathBuf>,
    /// An existing directory for the files `endpoint*`, the copies of mounted files, and images while they are copied.
    ///
    /// The engine must see it at the same path.
    pub state_dir: PathBuf,
    /// Replaces this host and [its engine](Self::engine_socket), for a simulation.
    pub host: Option<Arc<dyn EngineHost>>,
    /// Whether the caller rejects the connections of other nodes. The endpoint then does not apply their removals either.
    pub is_hidden: Option<watch::Receiver<bool>>,
    /// Returns whether the engine of this host limits the logs of containers by default. Without it, the service API always sets a limit.
    #[debug(skip)]
    pub limits_logs: Option<SettingReader<bool>>,
    /// Returns the address at which the new bridge networks of this host's engine publish a port without one. Without it, such ports open on all addresses.
    #[debug(skip)]
    pub binding_ip: Option<SettingReader<Option<IpAddr>>>,
    /// The proxy for the URLs of containers. While any node lacks one, all nodes refuse such containers.
    pub proxy: Option<Arc<dyn UrlProxy>>,
    /// The list of backups. While any node lacks one, all nodes refuse containers with the label `arpanet.backup`.
    pub backups: Option<Arc<dyn BackupCatalog>>,
    /// The time for which the log of a container is kept after its removal. The default is 7 days, and zero keeps none.
    pub kept_logs_time: Duration,
    /// The limit of those logs together, compressed. The default is 1 GiB.
    pub kept_logs_bytes: u64,
}

impl EndpointConfig {
    /// Returns the socket of the agent's API that containers get in place of `/run/arpanet2/agent.sock`. The caller must serve it.
    #[must_use]
    pub fn agent_socket(&self) -> PathBuf {
        self.socket
            .with_file_name(crate::docker::mounts::AGENT_SOCKET)
    }

    /// Creates a configuration from absolute paths.
    #[must_use]
    pub fn new(
        engine_socket: impl Into<PathBuf>,
        socket: impl Into<PathBuf>,
        state_dir: impl Into<PathBuf>,
    ) -> Self {
        Self {
            engine_socket: engine_socket.into(),
            socket: socket.into(),
            restricted_sockets: BTreeMap::new(),
            state_dir: state_dir.into(),
            host: None,
            is_hidden: None,
            limits_logs: None,
            binding_ip: None,
            proxy: None,
            backups: None,
            kept_logs_time: Duration::from_hours(7 * 24),
            kept_logs_bytes: 1 << 30,
        }
    }
}

/// The writer of [`Site::nodes`](field@Site::nodes).
pub(crate) trait NodeSource: Send + Sync {
    /// Applies the changes that discovery has received.
    fn catch_up(&self);
}

/// The node on which this endpoint runs. It has no state of the layers above.
#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) config: EndpointConfig,
    pub(crate) cluster: Cluster,
    pub(crate) host: Arc<dyn EngineHost>,
    pub(crate) proxy: Option<Arc<dyn UrlProxy>>,
    pub(crate) backups: Option<Arc<dyn BackupCatalog>>,
    pub(crate) is_hidden: watch::Receiver<bool>,
    /// The entry node of all clients of this endpoint.
    pub(crate) local: Engine,
    /// For tasks that wait for a change. They must not call [`nodes`](Self::nodes()) while they borrow the value, as in `wait_for`.
    pub(crate) nodes: watch::Sender<Arc<Nodes>>,
    pub(crate) node_source: OnceLock<Weak<dyn NodeSource>>,
    /// The locks that this node grants to the cluster, and its local ones.
    pub(crate) locks: SharedByName<tokio::sync::Mutex<()>>,
    /// The locks of projects that this node grants.
    pub(crate) project_locks: SharedByName<tokio::sync::RwLock<()>>,
    /// The signals of this node's deploys, by the names of their services.
    pub(crate) cancellations: SharedByName<super::Cancellation>,
    /// The ids of the commands that this agent has served right after its start. It knows their end, so it awaits no reconnection.
    pub(crate) first_calls: Mutex<BTreeSet<String>>,
    pub(crate) stopped: CancellationToken,
    pub(crate) tasks: TaskTracker,
    /// The runtime that has started the endpoint. It gets all tasks, also those of callers on other runtimes.
    pub(crate) runtime: Handle,
}

impl Site {
    /// Returns the nodes, with all records that this node has acknowledged.
    pub(crate) fn nodes(&self) -> Arc<Nodes> {
        if let Some(source) = self.node_source.get().and_then(Weak::upgrade) {
            source.catch_up();
        }
        Arc::clone(&self.nodes.borrow())
    }

    /// Returns the inventory of this node, as the other nodes know it.
    pub(crate) fn inventory(&self) -> Arc<Inventory> {
        let nodes = self.nodes();
        let local = nodes.get(self.local.node);
        (local.and_then(|node| node.inventory.clone())).unwrap_or_default()
    }

    pub(crate) fn is_hidden(&self) -> bool {
        *self.is_hidden.borrow()
    }

    /// Whether all engines get a copy of the network with this name.
    pub(crate) fn is_cluster_network(&self, name: &str) -> bool {
        self.cluster.plumbing().engine_network(name).is_some()
    }

    /// Returns the cluster networks among these names.
    pub(crate) fn cluster_networks<'a>(
        &self,
        names: impl IntoIterator<Item = &'a String>,
    ) -> Vec<Network> {
        let names = names.into_iter();
        Vec::from_iter(names.filter_map(|name| self.cluster.plumbing().engine_network(name)))
    }

    /// Returns the parameters for a request that a client has once sent in this version, which the engine may no longer accept.
    pub(crate) fn parameters_for(&self, version: Option<ApiVersion>) -> Parameters {
        let accepted = self.inventory().info.as_ref().map(|info| info.api);
        let version = version.zip(accepted).map(|(own, all)| all.nearest(own));
        Parameters {
            version,
            ..Parameters::default()
        }
    }

    /// Whether a container gets an address in the cluster. For a variable that requests one, this needs an inspection.
    pub(crate) fn gives_address(&self, container: &Container) -> bool {
        (container.networks()).any(|name| self.is_cluster_network(name))
            || container.requests_address()
    }

    /// Runs a task until it ends, or the endpoint stops.
    pub(crate) fn spawn(&self, task: impl Future<Output: Send> + Send + 'static) {
        // Without optimization, each future around a large task would have several copies of it on the stack.
        let task = self
            .stopped
            .clone()
            .run_until_cancelled_owned(Box::pin(task));
        let task = async move { drop(task.await) };
        self.tasks.spawn_on(task.boxed(), &self.runtime);
    }

    /// Runs a change with several steps to its end, also if the client disconnects.
    pub(crate) async fn complete<T: Send + 'static>(
        &self,
        change: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let change = self.stopped.clone().run_until_cancelled_owned(change);
        let result = self.tasks.spawn_on(change.boxed(), &self.runtime);
        let result = result.await.ok().flatten();
        result.unwrap_or_else(|| Err(Error::unavailable("the agent is stopping")))
    }
}
