//! Identities and memberships of numbered nodes, for all tests and benchmarks.

use std::net::SocketAddr;

use arpanet_core::NodeAddr;
use arpanet_core::admission::{ClusterKey, Membership, NodeInfo, Secret};
use arpanet_core::roster::{ClusterId, NodePublicKey, Role, Roster, RosterEntry};
use ed25519_dalek::SigningKey;

pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([9; 16]);

pub(crate) fn cluster_key() -> ClusterKey {
    ClusterKey::new(1, Secret::from_bytes([3; 32]))
}

pub(crate) fn addr(index: u16) -> NodeAddr {
    NodeAddr::from_index(index).unwrap()
}

pub(crate) fn signing_key(index: u16) -> Secret<32> {
    let mut bytes = [7; 32];
    bytes[..2].copy_from_slice(&index.to_be_bytes());
    Secret::from_bytes(bytes)
}

pub(crate) fn roster_entry(index: u16, role: Role, at: SocketAddr) -> RosterEntry {
    let key = SigningKey::from_bytes(signing_key(index).expose()).verifying_key();
    let key = NodePublicKey::from_bytes(key.to_bytes());
    let name = format!("node{index}").parse().unwrap();
    RosterEntry::new(addr(index), name, role, key, index.into()).with_endpoint(Some(at))
}

pub(crate) fn membership(entry: RosterEntry, roster: Roster) -> Membership {
    let info = NodeInfo::new(entry.node, entry.name, entry.role);
    Membership::new(info, entry.public_key, CLUSTER, cluster_key(), roster)
}
