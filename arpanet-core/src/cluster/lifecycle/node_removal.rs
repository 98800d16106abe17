//! Removal of other nodes from the cluster.

use std::time::Duration;

use serde::Deserialize;

use crate::cluster::Cluster;
use crate::roster::{NodeRef, RosterEntry};
use crate::{NodeAddr, Result};

/// Time limit for a rotation that discovery defers until it knows all removals.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The effects of [`Cluster::forget`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct RemovalReport {
    /// Whether the cluster key was replaced during the call.
    pub key_rotated: bool,
    /// Whether the node had been removed before the call.
    pub already_removed: bool,
    /// Whether the key has not changed yet, and discovery rotates it as soon as it can.
    pub rotation_pending: bool,
}

impl Cluster {
    /// Returns the roster entry of a node, also if the node is stopped or was removed.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the roster has no such entry, and those of [`Discovery::roster`](crate::Discovery::roster).
    pub async fn find_node(&self, node: &NodeRef) -> Result<RosterEntry> {
        let roster = self.node.discovery.roster().await?;
        roster.find(node).cloned().ok_or_else(|| node.not_found())
    }

    /// Removes a dead node permanently, and rotates the cluster key if discovery supports that. A second call does nothing.
    ///
    /// When this returns, this node has stored the removal and the key.
    ///
    /// # Errors
    /// Those of [`Discovery::remove_member`](crate::Discovery::remove_member) and of the store. After an error of the store, the
    /// node is removed, and another call stores that.
    pub async fn remove_node(&self, node: NodeAddr) -> Result<()> {
        self.node.discovery.remove_member(node).await?;
        self.store_roster_and_keys().await
    }

    /// Same as [`remove_node`](Self::remove_node), but waits up to 5 s for the new key, and reports the effects.
    ///
    /// # Errors
    /// Same as [`remove_node`](Self::remove_node).
    pub async fn forget(&self, node: NodeAddr) -> Result<RemovalReport> {
        let discovery = &self.node.discovery;
        let mut report = RemovalReport {
            already_removed: discovery.roster().await?.holder(node).is_none(),
            ..RemovalReport::default()
        };
        let mut keys = None;
        if !report.already_removed {
            self.node.check_is_server("remove other nodes")?;
            if discovery.capabilities().key_rotation {
                let receiver = discovery.watch_keys().await?;
                let previous_id = receiver.borrow().key.id;
                keys = Some((receiver, previous_id));
            }
        }
        discovery.remove_member(node).await?;
        if let Some((mut keys, previous_id)) = keys {
            let removal_count = discovery.roster().await?.removal_count();
            let rotation = keys.wait_for(|keys| {
                keys.key.id != previous_id && keys.key.removal_count >= removal_count
            });
            let rotation = tokio::time::timeout(ROTATION_TIMEOUT, rotation).await;
            report.key_rotated = matches!(rotation, Ok(Ok(_)));
            report.rotation_pending = !report.key_rotated;
        }
        self.store_roster_and_keys().await?;
        Ok(report)
    }

    pub(super) async fn store_roster_and_keys(&self) -> Result<()> {
        let (discovery, membership) = (&self.node.discovery, &self.node.membership);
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
