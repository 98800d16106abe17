//! Draining of nodes: the instances of a drained node leave lookups, but its containers keep running.
//!
//! The state of a node is a shared record with a logical time. A few replica nodes publish it for the whole cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::node_view::NodeView;
use super::{Cluster, record};
use crate::{Error, ErrorKind, NodeAddr, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct DrainVersion {
    logical_time: u64,
    drained: bool,
}

fn drain_key(node: NodeAddr) -> String {
    format!("{}{node}", record::DRAIN_PREFIX)
}

impl NodeView {
    fn drain_version(&self, node: NodeAddr) -> Option<DrainVersion> {
        // Only the exact key has an empty remainder.
        Some(self.latest_shared(&drain_key(node)).get("")?.0)
    }

    /// Returns the latest drain record of each member.
    pub(super) fn drain_records(&self) -> BTreeMap<String, Bytes> {
        self.latest_shared::<DrainVersion>(record::DRAIN_PREFIX)
            .into_iter()
            .filter_map(|(node, (_, value))| Some((node.parse().ok()?, value)))
            .filter(|(node, _)| self.roster.holder(*node).is_some())
            .map(|(node, value)| (drain_key(node), value.clone()))
            .collect()
    }

    pub(super) fn is_drained(&self, node: NodeAddr) -> bool {
        self.drain_version(node)
            .is_some_and(|version| version.drained)
    }
}

impl Cluster {
    /// Removes a node's instances from lookups until [`undrain`](Self::undrain). A second call does nothing.
    ///
    /// This includes the services of its containers and [registered](Self::register) instances. The containers keep running,
    /// and the node stays drained after a restart.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the node is not in the cluster, and those of
    /// [`Discovery::publish`](crate::Discovery::publish).
    pub async fn drain(&self, node: NodeAddr) -> Result<()> {
        self.set_drained(node, true).await
    }

    /// Returns a node's instances to lookups. A second call does nothing.
    ///
    /// # Errors
    /// Same as [`drain`](Self::drain).
    pub async fn undrain(&self, node: NodeAddr) -> Result<()> {
        self.set_drained(node, false).await
    }

    async fn set_drained(&self, node: NodeAddr, drained: bool) -> Result<()> {
        let version = {
            let view = self.node.view();
            if !view.members.contains_key(&node) {
                let message = format!("there is no node {node} in the cluster");
                return Err(Error::new(ErrorKind::NotFound, message));
            }
            let current = view.drain_version(node);
            if current.is_some_and(|current| current.drained) == drained {
                return Ok(());
            }
            DrainVersion {
                logical_time: record::next_logical_time(
                    current.map(|current| current.logical_time),
                ),
                drained,
            }
        };
        self.node.publish_shared(drain_key(node), &version).await?;
        self.node.wake_reconciler.notify_one();
        Ok(())
    }
}
