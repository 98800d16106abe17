//! The layers, the state and the signals that the tasks of a node share.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::AbortHandle;

use super::view::NodeView;
use crate::addr::ROUTER_ADDRESS;
use crate::admission::{Admission, AdmissionPolicy, ClusterKeys};
use crate::cluster::event::ClusterEvent;
use crate::cluster::membership::MembershipWriter;
use crate::runtime::ResolverConfig;
use crate::{Discovery, Error, ErrorKind, NodeAddr, NodeName, Overlay, Result, Runtime};

/// The names under which a node appears to others.
#[derive(Debug)]
pub(crate) struct NodeIdentity {
    pub(crate) name: NodeName,
    pub(crate) advertise: Option<SocketAddr>,
    pub(crate) version: String,
    /// The DNS domain.
    pub(crate) domain: String,
    /// Whether the node has a transport for calls.
    pub(crate) serves_calls: bool,
}

/// Whether the node is in a cluster.
#[derive(Debug, Default)]
pub(crate) enum Lifecycle {
    #[default]
    Down,
    Up {
        /// The reconciler and the role follower.
        tasks: [AbortHandle; 2],
        /// The keys that the admission layer uses.
        served_keys: ClusterKeys,
        /// The policy that the admission layer uses.
        policy: Arc<dyn AdmissionPolicy>,
    },
}

/// What the tasks of a node share. The documentation of [`cluster`](crate::cluster) has the order of the locks.
#[derive(Debug)]
pub(crate) struct NodeContext {
    pub(crate) addr: NodeAddr,
    pub(crate) identity: NodeIdentity,
    pub(crate) overlay: Arc<dyn Overlay>,
    pub(crate) discovery: Arc<dyn Discovery>,
    pub(crate) runtime: Option<Arc<dyn Runtime>>,
    pub(crate) admission: Arc<dyn Admission>,
    pub(crate) membership: MembershipWriter,
    pub(crate) lifecycle: tokio::sync::Mutex<Lifecycle>,
    /// Allows one change of container addresses at a time.
    pub(crate) address_change_lock: tokio::sync::Mutex<()>,
    /// Held for short, synchronous sections only.
    pub(crate) view: Mutex<NodeView>,
    pub(crate) wake_reconciler: Arc<Notify>,
    /// Number of finished reconciliations.
    pub(crate) reconcile_count: watch::Sender<u64>,
    pub(crate) events: broadcast::Sender<ClusterEvent>,
}

impl NodeContext {
    pub(crate) fn view(&self) -> MutexGuard<'_, NodeView> {
        self.view.lock()
    }

    pub(crate) fn emit(&self, event: ClusterEvent) {
        event.log();
        // An error means that there are no subscribers.
        let _ = self.events.send(event);
    }

    /// Reports a failure that does not stop the node.
    pub(crate) fn warn(&self, error: &Error) {
        let message = error.message_with_causes();
        self.emit(ClusterEvent::Warning { message });
    }

    /// Reports a step of the startup.
    pub(crate) fn progress(&self, message: impl Into<String>) {
        self.emit(ClusterEvent::Progress {
            message: message.into(),
        });
    }

    pub(crate) fn runtime(&self) -> Result<&Arc<dyn Runtime>> {
        self.runtime.as_ref().ok_or_else(|| {
            Error::new(
                ErrorKind::Unsupported,
                format!("node {} has no container runtime", self.addr),
            )
        })
    }

    /// Returns the DNS configuration of attached containers.
    pub(crate) fn resolver(&self) -> ResolverConfig {
        ResolverConfig::new([ROUTER_ADDRESS]).search(format!("service.{}", self.identity.domain))
    }

    pub(crate) fn require_ingress(&self) -> Result<()> {
        if self.overlay.capabilities().ingress && self.discovery.capabilities().records {
            return Ok(());
        }
        let message = format!("the backends of node {} have no ingress", self.addr);
        Err(Error::new(ErrorKind::Unsupported, message)
            .with_hint("remove the ingress ports, or use WireGuard or Weave with gossip"))
    }

    /// Whether the node has a runtime, which has not listed its containers yet.
    pub(crate) fn lacks_containers(&self) -> bool {
        self.runtime.is_some() && !self.view().containers.are_known()
    }
}
