//! The calls that only network drivers, agents and the cluster endpoint need.

mod networks;
mod reservations;
mod traffic;

use std::sync::Arc;

use crate::cluster::handle::{Cluster, ReplicaCommands};
use crate::cluster::node::NodeContext;
use crate::cluster::reconcile::Reconciler;

/// The calls of a [`Cluster`] that connect it to a container engine, a host and the cluster endpoint. A PaaS needs none of them.
///
/// [`Cluster::plumbing`] returns it. `arpanet-docker`, `arpanet-node` and `arpanet-endpoint` show how the calls are used.
#[derive(Debug, Clone, Copy)]
pub struct Plumbing<'a>(pub(super) &'a Cluster);

impl<'a> Plumbing<'a> {
    /// Passes the starts, stops and removals of replicas to the cluster endpoint. A second call replaces the executor.
    ///
    /// The cluster stores the executor, so a clone of the cluster inside of it would keep both alive.
    pub fn set_replica_commands(self, executor: Arc<dyn ReplicaCommands>) {
        *self.0.parts.replica_commands.lock() = Some(executor);
    }

    pub(crate) fn node(self) -> &'a Arc<NodeContext> {
        self.0.node()
    }

    pub(crate) fn reconciler(self) -> &'a Arc<Reconciler> {
        self.0.reconciler()
    }
}
