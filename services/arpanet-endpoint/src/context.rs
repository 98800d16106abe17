//! The state that all requests and tasks of an endpoint share.

use std::path::PathBuf;
use std::sync::Arc;

use arpanet_core::Cluster;
use futures_util::FutureExt;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::containers::{Creations, StoppedContainers};
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::files::Copies;
use crate::host::EngineHost;
use crate::images::ImageState;
use crate::inventory::InventoryState;
use crate::locks::LockTable;
use crate::nodes::Nodes;
use crate::pruning::keepers::Keepers;
use crate::replacement::requests::Recreations;

/// The configuration of an [`Endpoint`](crate::Endpoint).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct EndpointConfig {
    /// The socket of this node's engine.
    pub engine_socket: PathBuf,
    /// The socket at which the caller serves the endpoint. Containers get it in place of the engine's.
    pub socket: PathBuf,
    /// An existing directory for the files `endpoint*.json`, the copies of mounted files, and images while they are copied.
    ///
    /// The engine must see it at the same path.
    pub state_dir: PathBuf,
}

impl EndpointConfig {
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
            state_dir: state_dir.into(),
        }
    }
}

/// Further settings of an [`Endpoint`](crate::Endpoint).
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct EndpointOptions {
    /// Replaces this host and [its engine](EndpointConfig::engine_socket), for a simulation.
    pub host: Option<Arc<dyn EngineHost>>,
    /// Whether the caller rejects the connections of other nodes. The endpoint then does not apply their removals either.
    pub is_hidden: Option<watch::Receiver<bool>>,
}

/// One node's endpoint.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) config: EndpointConfig,
    pub(crate) cluster: Cluster,
    pub(crate) host: Arc<dyn EngineHost>,
    pub(crate) is_hidden: watch::Receiver<bool>,
    /// The entry node of all clients of this endpoint.
    pub(crate) local: Engine,
    pub(crate) nodes: watch::Sender<Arc<Nodes>>,
    pub(crate) inventory: InventoryState,
    pub(crate) images: ImageState,
    pub(crate) copies: Copies,
    pub(crate) keepers: Keepers,
    /// Wakes the task that maintains the [spares](crate::pruning::spares).
    pub(crate) spares_changed: Notify,
    pub(crate) locks: LockTable,
    pub(crate) creations: Creations,
    pub(crate) recreations: Recreations,
    /// A start that prefers addresses holds this exclusively, until its container has them.
    pub(crate) starts: Arc<tokio::sync::RwLock<()>>,
    pub(crate) stopped_containers: StoppedContainers,
    pub(crate) stopped: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

impl Context {
    pub(crate) fn nodes(&self) -> Arc<Nodes> {
        Arc::clone(&self.nodes.borrow())
    }

    pub(crate) fn is_hidden(&self) -> bool {
        *self.is_hidden.borrow()
    }

    /// Runs a task until it ends, or the endpoint stops.
    pub(crate) fn spawn(&self, task: impl Future<Output: Send> + Send + 'static) {
        let task = self.stopped.clone().run_until_cancelled_owned(task);
        self.tasks.spawn(async move { drop(task.await) }.boxed());
    }

    /// Runs a change with several steps to its end, also if the client disconnects.
    pub(crate) async fn complete<T: Send + 'static>(
        &self,
        change: impl Future<Output = ApiResult<T>> + Send + 'static,
    ) -> ApiResult<T> {
        let change = self.stopped.clone().run_until_cancelled_owned(change);
        let result = self.tasks.spawn(change.boxed()).await.ok().flatten();
        result.unwrap_or_else(|| Err(ApiError::unavailable("the agent is stopping")))
    }
}
