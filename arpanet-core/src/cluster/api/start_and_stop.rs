//! Starts and stops a node.

use std::sync::Arc;

use crate::admission::{Membership, Password, Seed};
use crate::cluster::handle::{Cluster, ClusterBuilder, WeakCluster};
use crate::cluster::lifecycle::{
    JoinParams, ShutdownMode, StartMode, node_info, shut_down, start_node,
};
use crate::roster::Role;
use crate::{Error, ErrorKind, Result};

/// # Start and stop
impl Cluster {
    /// Returns a builder for a node.
    #[must_use]
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::default()
    }

    /// Creates a cluster with this node as its first member. When this returns, the node is ready.
    ///
    /// If a step fails, the earlier ones are undone.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`] if this node is in a cluster, [`ErrorKind::InvalidInput`] if the password is a token, and those
    /// of the failed step, which the message names.
    pub async fn boot(&self, password: &Password) -> Result<()> {
        password.check_not_token()?;
        start_node(self, StartMode::Boot(password)).await
    }

    /// Joins the cluster of `seed` as a server or client. When this returns, the seed is reachable over the overlay.
    ///
    /// The password can be a [token](Self::create_token). `replace` takes the address over from a dead node. If a step fails, the
    /// earlier ones are undone, and the token gets its use back.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] for the role of a boot node
    /// - those of [`boot`](Self::boot) and [`Admission::join`](crate::admission::Admission::join)
    pub async fn join(
        &self,
        password: &Password,
        role: Role,
        seed: Seed,
        replace: bool,
    ) -> Result<()> {
        if role == Role::Boot {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "a node can join only as a server or client",
            ));
        }
        let join = JoinParams {
            password,
            info: node_info(self.node(), role),
            seed,
            replace,
        };
        start_node(self, StartMode::Join(join)).await
    }

    /// Starts with a stored membership. This needs no password, and no other node has to be reachable.
    ///
    /// # Errors
    /// Same as [`boot`](Self::boot). The stored state is kept.
    pub async fn resume(&self, membership: Membership) -> Result<()> {
        start_node(self, StartMode::Resume(Box::new(membership))).await
    }

    /// Stops the node without notifying the others, for example to upgrade the software. A second call does nothing.
    ///
    /// Its containers keep running, and [`resume`](Self::resume) starts it again.
    ///
    /// # Errors
    /// The first error, after all steps have been tried.
    pub async fn stop(&self) -> Result<()> {
        shut_down(self, ShutdownMode::Stop).await
    }

    /// Leaves the cluster. A second call does nothing.
    ///
    /// All registrations are removed, and the host's network configuration is restored. The node keeps its address in the
    /// roster, so [`resume`](Self::resume) can start it again.
    ///
    /// # Errors
    /// The first error, after all steps have been tried.
    pub async fn leave(&self) -> Result<()> {
        shut_down(self, ShutdownMode::Leave).await
    }

    /// Removes the node from the cluster permanently. A second call does nothing.
    ///
    /// This frees the node's address, removes the containers that the cluster has created, and undoes all changes to the
    /// host. This includes changes by earlier processes.
    ///
    /// # Errors
    /// The first error, after all steps have been tried.
    pub async fn decommission(&self) -> Result<()> {
        shut_down(self, ShutdownMode::Decommission).await
    }

    /// Returns the membership, or `None` while this node is not in a cluster. The store may receive the latest change a
    /// moment later.
    pub async fn membership(&self) -> Option<Membership> {
        let current = self.node().membership.current();
        current.map(|membership| (*membership).clone())
    }

    /// Returns a reference that does not keep the node running.
    #[must_use]
    pub fn downgrade(&self) -> WeakCluster {
        WeakCluster(Arc::downgrade(&self.parts))
    }
}
