//! A node of a cluster: connects an overlay, discovery and a container runtime, using only their traits.
//!
//! Start with [`Cluster`] and its methods. They change the node's state (`NodeView`), and the reconciler applies the changes
//! to the layers below.
//!
//! | directory | topic |
//! | --- | --- |
//! | `lifecycle` | startup, shutdown, rollback, admission of other nodes, roles |
//! | `reconcile` | the reconciler task, and what it applies to the overlay, discovery and runtime |
//! | `ipam` | address ranges, assignment and reservations |
//! | `networks` | named networks: their table, creation and isolation |
//! | `health` | health checks of containers |
//! | `ingress` | public ports: their records, and the table that all nodes derive from them |
//! | `remote` | calls to other nodes |
//! | `state_events` | the state of the whole cluster as a stream |
//!
//! `lifecycle` uses `reconcile`, which uses `ipam`, `networks`, `health` and `ingress`. There are no imports in the other direction.
//!
//! # Lock order
//!
//! A task takes the locks of a node in this order, and may skip any of them:
//!
//! 1. `applied_role`, and then `lifecycle`, for startup, shutdown, a new role and new admission keys
//! 2. `address_change_lock`, for changes of container addresses
//! 3. `applied`, for a reconciliation
//! 4. `view`, or the DNS configuration in `resolvers`. These and the next ones are synchronous: they are never held across an `await`.
//! 5. The state of `membership`, or the locks inside of a watch
//!
//! The reconciler only tries to lock `lifecycle` and `address_change_lock`, because their holders can wait for a
//! reconciliation. If a lock is taken, the reconciler retries later.
//!
//! No lock is held while a call waits until another node grants addresses. Two waits for other nodes do hold a lock, because
//! the next holder depends on their result:
//!
//! - `lifecycle`: a joining node waits for its seed, and a leaving node notifies the others. Other calls that start or stop
//!   the node, or rotate keys, wait meanwhile.
//! - `applied`: discovery waits for a limited time until other nodes acknowledge a record or an instance. A claim must be
//!   published before its address is attached. The caller of such a reconciliation can hold the first two locks, too.
//!
//! Lookups, status queries and health checks need none of the first three locks.

mod app_records;
mod applications;
mod attachments;
mod builder;
mod container_status;
mod containers;
mod drain;
mod event;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod handover;
mod health;
mod ingress;
mod ipam;
mod lifecycle;
mod links;
mod local_containers;
mod multimap;
mod network_snapshot;
mod networks;
mod node_choice;
mod node_labels;
mod node_view;
mod privileges;
mod reconcile;
mod record;
mod record_index;
mod registrations;
mod remote;
mod state_events;
mod status;
mod subsystem;
mod token_table;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, broadcast, watch};

pub use self::builder::ClusterBuilder;
pub use self::container_status::{ClusterContainers, ContainerStatus};
pub use self::event::ClusterEvent;
pub use self::ipam::AddressPreference;
pub use self::lifecycle::{MembershipProblem, MembershipProblemKind, RemovalReport, RoleChange};
pub use self::networks::NamedNetwork;
pub use self::node_labels::{LabelChanges, NodeLabels, NodeResources, check_labels};
pub use self::remote::{CallStream, CallTransport, NodeRuntime};
pub use self::state_events::{EventId, StateChange, StateEvent, StateEvents};
pub use self::status::{CatalogSnapshot, NodeStatus};
#[cfg(feature = "mock")]
pub use self::subsystem::MockSubsystem;
pub use self::subsystem::{Subsystem, SubsystemContext};

use self::lifecycle::{AppliedRole, Lifecycle, MembershipWriter};
use self::node_view::NodeView;
use self::reconcile::{AppliedState, ContainerResolvers};
use self::remote::UnconfirmedRuns;
use self::state_events::EventFeed;
use crate::admission::{Admission, MembershipStore};
use crate::network::SubnetPool;
use crate::{
    AppNet, Discovery, Error, ErrorKind, KeyValue, NodeAddr, NodeName, Overlay, Prober, Result,
    Runtime, SystemSubnet,
};

#[doc(hidden)]
pub use crate::renamed::cluster::*;

/// A node of a cluster.
///
/// Clones share the same node. When the last clone is dropped, its tasks end without notifying the cluster, as in a crash.
/// Use [`stop`](Cluster::stop), [`leave`](Cluster::leave) or [`decommission`](Cluster::decommission) for an orderly
/// shutdown.
#[derive(Debug, Clone)]
pub struct Cluster {
    node: Arc<NodeInner>,
}

/// A reference to a [`Cluster`] that does not keep it running. The default refers to none.
#[derive(Debug, Clone, Default)]
pub struct WeakCluster(Weak<NodeInner>);

impl WeakCluster {
    /// Returns the node, unless its last clone has been dropped.
    #[must_use]
    pub fn upgrade(&self) -> Option<Cluster> {
        self.0.upgrade().map(|node| Cluster { node })
    }
}

/// State shared by all clones of a [`Cluster`].
#[derive(Debug)]
struct NodeInner {
    /// For the admission policy, which must not keep the node alive.
    weak_self: Weak<Self>,
    addr: NodeAddr,
    name: NodeName,
    advertise: Option<SocketAddr>,
    version: String,
    /// The DNS domain.
    domain: String,
    overlay: Arc<dyn Overlay>,
    discovery: Arc<dyn Discovery>,
    runtime: Option<Arc<dyn Runtime>>,
    /// Time that startup waits for the list of containers after all subsystems have started.
    runtime_timeout: std::time::Duration,
    key_value: Option<Arc<dyn KeyValue>>,
    prober: Option<Arc<dyn Prober>>,
    admission: Arc<dyn Admission>,
    store: Arc<dyn MembershipStore>,
    subsystems: Vec<Arc<dyn Subsystem>>,
    transport: Option<Arc<dyn CallTransport>>,
    unconfirmed_runs: UnconfirmedRuns,
    event_feed: Mutex<Option<EventFeed>>,
    /// Allows one change of this node's labels at a time.
    label_lock: tokio::sync::Mutex<()>,
    lifecycle: tokio::sync::Mutex<Lifecycle>,
    membership: MembershipWriter,
    /// The lock allows one change of this node's role at a time.
    applied_role: tokio::sync::Mutex<AppliedRole>,
    /// State of the cluster and of this host's containers. Held for short, synchronous sections only.
    view: Mutex<NodeView>,
    /// State that the overlay and discovery have. The lock allows one reconciliation at a time.
    applied: tokio::sync::Mutex<AppliedState>,
    /// DNS servers that were configured in containers.
    resolvers: ContainerResolvers,
    /// Allows one change of container addresses at a time.
    address_change_lock: tokio::sync::Mutex<()>,
    /// Peers that are configured in the overlay.
    connected_peers: watch::Sender<BTreeSet<NodeAddr>>,
    /// See [`SubsystemContext::foreign_subnets`].
    foreign_subnets: watch::Sender<BTreeSet<(NodeAddr, AppNet)>>,
    /// Whether the overlay has public ports.
    accepts_ports: watch::Sender<bool>,
    wake_reconciler: Arc<Notify>,
    /// Wakes the health-check task when the set of checks changes.
    checks_changed: Arc<Notify>,
    /// Notified when a probe has finished.
    probe_finished: Notify,
    /// Seed of all random numbers.
    rng_seed: u64,
    /// Number of finished reconciliations.
    reconcile_count: watch::Sender<u64>,
    /// Whether the runtime has listed the containers once.
    containers_synced: watch::Sender<bool>,
    events: broadcast::Sender<ClusterEvent>,
    /// The names of networks that have changed.
    network_changes: broadcast::Sender<String>,
    subnet_pool: SubnetPool,
    /// The system subnets in which this node starts without its address.
    disabled_addresses: Vec<SystemSubnet>,
    applications: watch::Sender<applications::LazyApplications>,
}

impl NodeInner {
    fn view(&self) -> MutexGuard<'_, NodeView> {
        self.view.lock()
    }

    fn emit(&self, event: ClusterEvent) {
        event.log();
        // An error means that there are no subscribers.
        let _ = self.events.send(event);
    }

    /// Reports a failure that does not stop the node.
    fn warn(&self, error: &Error) {
        let message = error.message_with_causes();
        self.emit(ClusterEvent::Warning { message });
    }

    /// Reports a step of the startup.
    fn progress(&self, message: impl Into<String>) {
        self.emit(ClusterEvent::Progress {
            message: message.into(),
        });
    }

    fn runtime(&self) -> Result<&Arc<dyn Runtime>> {
        self.runtime.as_ref().ok_or_else(|| {
            Error::new(
                ErrorKind::Unsupported,
                format!("node {} has no container runtime", self.addr),
            )
        })
    }
}

impl Cluster {
    /// Returns this node's address.
    #[must_use]
    pub fn local_node(&self) -> NodeAddr {
        self.node.addr
    }

    /// Returns a reference that does not keep the node running.
    #[must_use]
    pub fn downgrade(&self) -> WeakCluster {
        WeakCluster(Arc::downgrade(&self.node))
    }

    /// Subscribes to the node's own events; [`state_events`](Self::state_events) has those of the whole cluster.
    /// A subscriber that is more than 256 events behind loses the oldest.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<ClusterEvent> {
        self.node.events.subscribe()
    }

    /// Returns the discovery layer, for lookups and watches.
    #[must_use]
    pub fn discovery(&self) -> &Arc<dyn Discovery> {
        &self.node.discovery
    }

    /// Returns the overlay layer.
    #[must_use]
    pub fn overlay(&self) -> &Arc<dyn Overlay> {
        &self.node.overlay
    }

    /// Returns the container runtime.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] if the node has none.
    pub fn runtime(&self) -> Result<&Arc<dyn Runtime>> {
        self.node.runtime()
    }

    /// Returns the key-value store, which also provides locks and leader election.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] if the node has none. It needs consensus, which gossip does not provide.
    pub fn key_value(&self) -> Result<&Arc<dyn KeyValue>> {
        self.node.key_value.as_ref().ok_or_else(|| {
            let discovery = self.node.discovery.name();
            let message = format!("the discovery backend {discovery} has no key-value store");
            Error::new(ErrorKind::Unsupported, message)
        })
    }
}
