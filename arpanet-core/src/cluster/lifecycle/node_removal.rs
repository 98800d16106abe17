//! Removal of other nodes from the cluster.

use crate::cluster::Cluster;
use crate::{NodeAddr, Result};

impl Cluster {
    /// Removes a dead node permanently, and rotates the cluster key if discovery supports that. A second call does nothing.
    ///
    /// When this returns, this node has stored the removal and the key.
    ///
    /// # Errors
    /// Those of [`Discovery::remove_member`](crate::Discovery::remove_member) and of the store. After an error of the store, the
    /// node is removed, and another call stores that.
    pub async fn remove_node(&self, node: NodeAddr) -> Result<()> {
        let (discovery, membership) = (&self.node.discovery, &self.node.membership);
        discovery.remove_member(node).await?;
        let roster = discovery.roster().await?;
        // `flush` retries a failed write, and returns its error.
        if discovery.capabilities().key_rotation {
            let keys = discovery.watch_keys().await?.borrow().clone();
            let _ = membership.save_keys(&keys);
        }
        let _ = membership.save_roster(&roster);
        membership.flush().await
    }
}
