//! Draining of nodes: the instances of a drained node leave lookups, but its containers keep running.
//!
//! The state of a node is a shared record with a logical time. A few replica nodes publish it for the whole cluster.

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

pub(super) fn drain_key(node: NodeAddr) -> String {
    format!("{}{node}", record::DRAIN_PREFIX)
}

impl NodeView {
    /// Returns the latest of the published and stored versions.
    fn latest_drain<'a>(&'a self, key: &'a str) -> Option<(DrainVersion, &'a Bytes)> {
        let published = self
            .records
            .shared_with_prefix(key)
            .take_while(|(suffix, _)| suffix.is_empty());
        let values = published
            .map(|(_, record)| &record.value)
            .chain(self.drain_records.get(key));
        values
            .filter_map(|value| Some((record::decode(value)?, value)))
            .max()
    }

    fn drain_version(&self, node: NodeAddr) -> Option<DrainVersion> {
        Some(self.latest_drain(&drain_key(node))?.0)
    }

    /// Stores the latest drain record of a node while it is a member. Ignores other keys.
    pub(super) fn update_drain_record(&mut self, key: &str) {
        let node = key
            .strip_prefix(record::DRAIN_PREFIX)
            .and_then(|node| node.parse().ok());
        match node
            .and_then(|node| self.roster.holder(node))
            .and_then(|_| self.latest_drain(key))
        {
            Some((_, value)) => self.drain_records.insert(key.to_owned(), value.clone()),
            None => self.drain_records.remove(key),
        };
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
