//! The calls that only network drivers, agents and the cluster endpoint need.

mod networks;
mod reservations;
mod traffic;

use std::sync::Arc;

use crate::cluster::handle::Cluster;
use crate::cluster::node::NodeContext;
use crate::cluster::reconcile::Reconciler;

/// The calls of a [`Cluster`] that connect it to a container engine, a host and the cluster endpoint. A PaaS needs none of them.
///
/// [`Cluster::plumbing`] returns it. `arpanet-docker`, `arpanet-node` and `arpanet-endpoint` show how the calls are used.
#[derive(Debug, Clone, Copy)]
pub struct Plumbing<'a>(pub(super) &'a Cluster);

impl<'a> Plumbing<'a> {
    pub(crate) fn node(self) -> &'a Arc<NodeContext> {
        self.0.node()
    }

    pub(crate) fn reconciler(self) -> &'a Arc<Reconciler> {
        self.0.reconciler()
    }
}
