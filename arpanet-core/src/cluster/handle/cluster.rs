//! The handle of a node. `api` has its methods.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::applications::LazyApplications;
use super::replica_commands::ReplicaCommands;
use super::subsystem::Subsystem;
use crate::admission::MembershipStore;
use crate::cluster::access::RoleFollower;
use crate::cluster::node::NodeContext;
use crate::cluster::reconcile::Reconciler;
use crate::cluster::remote::Caller;
use crate::cluster::state_events::EventFeed;
use crate::network::SubnetPool;
use crate::{KeyValue, SystemSubnet};

/// A node of a cluster.
///
/// [`Cluster::builder`] creates one from your own backends. `Node` of `arpanet-node` has one with the real backends, and `World` of
/// `arpanet-testkit` simulates any number.
///
/// # The first ten calls
///
/// | call | effect |
/// | --- | --- |
/// | [`boot`](Self::boot) | Creates a cluster. |
/// | [`join`](Self::join) | Joins a cluster with a password or a token. |
/// | [`nodes`](Self::nodes) | Lists the nodes with their states, labels and resources. |
/// | [`create_network`](Self::create_network) | Creates a network that all nodes have. |
/// | [`run`](Self::run) | Runs a container on this node. |
/// | [`on`](Self::on) | Runs, stops and inspects containers on any node. |
/// | [`catalog`](Self::catalog) | Lists the instances of all services. |
/// | [`put_record`](Self::put_record) | Stores a small text on all nodes. |
/// | [`state_events`](Self::state_events) | Streams the state of the whole cluster, and its changes. |
/// | [`stop`](Self::stop) | Stops the node, and lets its containers run. |
///
/// To run services with replicas and rolling updates, use [`Deployments`](crate::Deployments) instead of `run`.
///
/// # All calls, by topic
///
/// [Start and stop](#start-and-stop) · [Nodes](#nodes) · [Running containers](#running-containers) ·
/// [State of containers](#state-of-containers) · [Addresses of containers](#addresses-of-containers) · [Services and ports](#services-and-ports) ·
/// [Networks](#networks) · [Records](#records) · [Events](#events) · [Roles](#roles) · [Tokens and keys](#tokens-and-keys) ·
/// [Diagnosis](#diagnosis) · [Layers](#layers)
///
/// The calls that only network drivers, agents and the cluster endpoint need are in [`Plumbing`](crate::cluster::Plumbing).
///
/// # Clones
///
/// Clones share the same node. When the last clone is dropped, its tasks end without notifying the cluster, as in a crash.
/// Use [`stop`](Cluster::stop), [`leave`](Cluster::leave) or [`decommission`](Cluster::decommission) for an orderly
/// shutdown.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub(in crate::cluster) parts: Arc<ClusterParts>,
}

impl Cluster {
    pub(crate) fn node(&self) -> &Arc<NodeContext> {
        &self.parts.reconciler.node
    }

    pub(crate) fn reconciler(&self) -> &Arc<Reconciler> {
        &self.parts.reconciler
    }
}

/// A reference to a [`Cluster`] that does not keep it running. The default refers to none.
#[derive(Debug, Clone, Default)]
pub struct WeakCluster(pub(in crate::cluster) Weak<ClusterParts>);

impl WeakCluster {
    /// Returns the node, unless its last clone has been dropped.
    #[must_use]
    pub fn upgrade(&self) -> Option<Cluster> {
        self.0.upgrade().map(|parts| Cluster { parts })
    }
}

/// What all clones of a [`Cluster`] share.
#[derive(Debug)]
pub(crate) struct ClusterParts {
    pub(crate) reconciler: Arc<Reconciler>,
    pub(crate) role_follower: Arc<RoleFollower>,
    pub(crate) caller: Arc<Caller>,
    pub(crate) event_feed: Mutex<Option<EventFeed>>,
    pub(crate) applications: watch::Sender<LazyApplications>,
    pub(crate) replica_commands: Mutex<Option<Arc<dyn ReplicaCommands>>>,
    pub(crate) key_value: Option<Arc<dyn KeyValue>>,
    /// Allows one change of this node's labels at a time.
    pub(crate) label_lock: tokio::sync::Mutex<()>,
    pub(crate) startup: StartupSettings,
}

/// What only the startup and the shutdown need.
#[derive(Debug)]
pub(crate) struct StartupSettings {
    pub(crate) store: Arc<dyn MembershipStore>,
    pub(crate) subsystems: Vec<Arc<dyn Subsystem>>,
    /// Time that startup waits for the list of containers after all subsystems have started.
    pub(crate) runtime_timeout: Duration,
    pub(crate) subnet_pool: SubnetPool,
    /// The system subnets in which this node starts without its address.
    pub(crate) disabled_addresses: Vec<SystemSubnet>,
}
