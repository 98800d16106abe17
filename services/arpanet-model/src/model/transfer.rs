//! The moves of containers with their volumes, as all nodes know them.

use std::collections::BTreeSet;

use arpanet_core::NodeAddr;
use serde::{Deserialize, Serialize};

use crate::docker::{ContainerKey, ContainerKeyBuf};

/// A move of containers with their volumes. It is *open* while its source has published it, and its target has not.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Transfer {
    pub id: String,
    pub from: NodeAddr,
    pub to: NodeAddr,
    pub volumes: BTreeSet<String>,
    /// The [keys](super::AnyContainer::key) of each container and its successor, in the order of their starts.
    pub containers: Vec<[ContainerKeyBuf; 2]>,
}

impl Transfer {
    pub fn has_container(&self, key: &ContainerKey) -> bool {
        self.containers.iter().flatten().any(|own| own == key)
    }
}

/// The transfers that their sources have not ended.
#[derive(Debug, Default)]
pub struct Transfers {
    pub open: Vec<Transfer>,
    /// The transfers whose target has published its receipt.
    received: Vec<Transfer>,
}

impl Transfers {
    /// Pairs the transfers that each node has published.
    pub fn new<'a>(of_nodes: impl Iterator<Item = (NodeAddr, &'a BTreeSet<Transfer>)>) -> Self {
        let (mut sent, mut receipts) = (Vec::new(), BTreeSet::new());
        for (node, transfers) in of_nodes {
            sent.extend(transfers.iter().filter(|transfer| transfer.from == node));
            receipts.extend(transfers.iter().filter(|transfer| transfer.to == node));
        }
        let is_received = |transfer: &Transfer| receipts.contains(transfer);
        let (received, open) = sent.into_iter().cloned().partition(is_received);
        Self { open, received }
    }

    /// Whether an open transfer has the container with this key.
    pub fn is_moving(&self, key: &ContainerKey) -> bool {
        self.open.iter().any(|transfer| transfer.has_container(key))
    }

    /// Whether a volume has arrived on its new node, and its old node still has to remove it.
    pub fn has_leftover(&self, name: &str) -> bool {
        (self.received.iter()).any(|transfer| transfer.volumes.contains(name))
    }

    /// Whether a node's volume does not count: the target's before the receipt, and the source's after it.
    pub fn hides_volume(&self, node: NodeAddr, name: &str) -> bool {
        let arriving = self.open.iter().filter(|transfer| transfer.to == node);
        let departed = (self.received.iter()).filter(|transfer| transfer.from == node);
        (arriving.chain(departed)).any(|transfer| transfer.volumes.contains(name))
    }
}
