//! Draining of nodes: the instances of a drained node leave lookups, but its containers keep running.
//!
//! The state of a node is a shared record with a logical time. All nodes store it.

use serde::{Deserialize, Serialize};

use super::node_view::NodeView;
use super::{Cluster, record};
use crate::roster::NodeRef;
use crate::{NodeAddr, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct DrainVersion {
    logical_time: u64,
    drained: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    closes_ingress: bool,
}

pub(super) fn drain_key(node: NodeAddr) -> String {
    format!("{}{node}", record::DRAIN_PREFIX)
}

impl NodeView {
    /// Returns the latest of the published and stored versions.
    fn latest_drain(&self, key: &str) -> Option<DrainVersion> {
        let published = self.records.publishers_of(key);
        let published = published.map(|record| record.value.as_ref());
        let stored = self.shared.records.get(key).map(str::as_bytes);
        published.chain(stored).filter_map(record::decode).max()
    }

    fn drain_version(&self, node: NodeAddr) -> Option<DrainVersion> {
        self.latest_drain(&drain_key(node))
    }

    fn set_drain_record(&mut self, key: &str, version: Option<DrainVersion>) {
        let value = version.as_ref().map(record::to_canonical_json);
        self.shared.records.set(key, value.as_deref());
    }

    /// Keeps the latest drain record of a node while it is a member. Ignores other keys.
    pub(super) fn update_drain_record(&mut self, key: &str) {
        if let Some(node) = key.strip_prefix(record::DRAIN_PREFIX) {
            let holder = node.parse().ok().and_then(|node| self.roster.holder(node));
            self.set_drain_record(key, holder.and_then(|_| self.latest_drain(key)));
            self.records.ingress.has_changed = true;
        }
    }

    pub(super) fn is_drained(&self, node: NodeAddr) -> bool {
        self.drain_version(node)
            .is_some_and(|version| version.drained)
    }

    pub(super) fn has_closed_ingress(&self, node: NodeAddr) -> bool {
        self.drain_version(node)
            .is_some_and(|version| version.closes_ingress)
    }
}

impl Cluster {
    /// Removes a node's instances from lookups and ingress until [`undrain`](Self::undrain). A second call does nothing.
    ///
    /// This includes the services of its containers and [registered](Self::register) instances. The containers keep running,
    /// and the node stays drained after a restart. The change is stored when this returns.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the node is not in the cluster. After an error of the store, the change applies, but a
    /// power failure can undo it.
    pub async fn drain(&self, node: NodeAddr) -> Result<()> {
        self.set_drained(node, true, false).await
    }

    /// Same as [`drain`](Self::drain), and the node also stops accepting the ports of ingress. Its published ports stay open.
    ///
    /// A node of version 0.1.3 is only drained. A later `drain` leaves the ports closed.
    ///
    /// # Errors
    /// Same as [`drain`](Self::drain).
    pub async fn drain_and_close_ingress(&self, node: NodeAddr) -> Result<()> {
        self.set_drained(node, true, true).await
    }

    /// Returns a node's instances to lookups, and opens its ports of ingress. A second call does nothing.
    ///
    /// # Errors
    /// Same as [`drain`](Self::drain).
    pub async fn undrain(&self, node: NodeAddr) -> Result<()> {
        self.set_drained(node, false, false).await
    }

    async fn set_drained(&self, node: NodeAddr, drained: bool, closes_ingress: bool) -> Result<()> {
        {
            let mut view = self.node.view();
            // A stopped node is only in the roster.
            if !view.members.contains_key(&node) && view.roster.holder(node).is_none() {
                return Err(NodeRef::Address(node).not_found());
            }
            view.check_can_share()?;
            let current = view.drain_version(node);
            if view.is_drained(node) != drained
                || (closes_ingress && !view.has_closed_ingress(node))
            {
                let last = current.map(|current| current.logical_time);
                let version = DrainVersion {
                    logical_time: record::next_logical_time(last),
                    drained,
                    closes_ingress,
                };
                view.set_drain_record(&drain_key(node), Some(version));
                view.shared.pending.insert(drain_key(node));
                view.records.ingress.has_changed = true;
            }
        }
        self.node.commit_shared_records().await
    }
}
