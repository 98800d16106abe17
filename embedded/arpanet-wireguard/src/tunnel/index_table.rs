//! Session indices: the numbers by which peers address handshakes and sessions of this node.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use parking_lot::RwLock;

use super::peer::TunnelPeer;
use super::protocol::Keypair;

/// The peer of an index, and its session once the handshake is complete.
#[derive(Clone)]
pub(super) struct IndexEntry {
    pub(super) peer: Arc<TunnelPeer>,
    pub(super) keypair: Option<Arc<Keypair>>,
}

#[derive(Default)]
pub(super) struct IndexTable(RwLock<HashMap<u32, IndexEntry>>);

impl IndexTable {
    pub(super) fn get(&self, index: u32) -> Option<IndexEntry> {
        self.0.read().get(&index).cloned()
    }

    /// Allocates a random index for a handshake with a peer.
    pub(super) fn allocate(&self, peer: &Arc<TunnelPeer>) -> u32 {
        let mut entries = self.0.write();
        loop {
            let index = rand::random();
            if let Entry::Vacant(entry) = entries.entry(index) {
                entry.insert(IndexEntry {
                    peer: Arc::clone(peer),
                    keypair: None,
                });
                return index;
            }
        }
    }

    /// Assigns a session to its index.
    pub(super) fn set_keypair(&self, peer: &Arc<TunnelPeer>, keypair: &Arc<Keypair>) {
        let indexed = IndexEntry {
            peer: Arc::clone(peer),
            keypair: Some(Arc::clone(keypair)),
        };
        self.0.write().insert(keypair.local_index, indexed);
    }

    pub(super) fn remove(&self, indices: &[u32]) {
        if indices.is_empty() {
            return;
        }
        let mut entries = self.0.write();
        for index in indices {
            entries.remove(index);
        }
    }

    pub(super) fn remove_peer(&self, peer: &TunnelPeer) {
        let mut entries = self.0.write();
        entries.retain(|_, indexed| indexed.peer.key != peer.key);
    }
}
