//! Creates nodes and engines of a cluster of four members, for tests and fuzz targets.
#![allow(clippy::unwrap_used, reason = "for tests and fuzz targets only")]

use arpanet_core::admission::{ClusterKey, NodeInfo};
use arpanet_core::roster::{ClusterId, Role};

use super::inbound::SenderStatus;
use super::*;
use crate::key_messages::{GrantRoute, GrantedKey, KeyGrant};

pub(crate) fn signing_key(index: u16) -> SigningKey {
    SigningKey::from_bytes(&[u8::try_from(index).unwrap(); 32])
}

pub(crate) fn node_addr(index: u16) -> NodeAddr {
    NodeAddr::from_index(index).unwrap()
}

pub(crate) fn endpoint(index: u16) -> SocketAddr {
    ([192, 168, 8, u8::try_from(index).unwrap()], 51820).into()
}

pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);

pub(crate) fn entry(index: u16) -> RosterEntry {
    entry_with_role(index, Role::Server)
}

pub(crate) fn node_id(index: u16) -> NodeId {
    NodeId::from(&entry(index))
}

pub(crate) fn entry_with_role(index: u16, role: Role) -> RosterEntry {
    let public_key = NodePublicKey::from_bytes(signing_key(index).verifying_key().to_bytes());
    let name = format!("node{index}").parse().unwrap();
    RosterEntry::new(node_addr(index), name, role, public_key, index.into())
        .with_endpoint(Some(endpoint(index)))
}

pub(crate) fn first_cluster_key() -> ClusterKey {
    ClusterKey::new(1, Secret::from_bytes([2; 32]))
}

pub(crate) fn engine() -> GossipEngine {
    engine_with(1, (1..=4).map(entry).collect(), first_cluster_key())
}

/// Creates node 1. Node 2 is a client, and node 4 was removed.
pub(crate) fn engine_with_removed_member() -> GossipEngine {
    engine_with_removed_member_at(1)
}

/// Returns a roster of four members, in which node 2 is a client.
pub(crate) fn roster_with_client() -> Roster {
    Roster::from_iter([
        entry(1),
        entry_with_role(2, Role::Client),
        entry(3),
        entry(4),
    ])
}

pub(crate) fn engine_with_removed_member_at(index: u16) -> GossipEngine {
    let mut roster = roster_with_client();
    roster.remove(node_addr(4));
    let key = first_cluster_key().with_removal_count(roster.removal_count());
    engine_with(index, roster, key)
}

/// Creates a node with this roster.
pub(crate) fn engine_with(index: u16, roster: Roster, cluster_key: ClusterKey) -> GossipEngine {
    let local_node = entry(index);
    let membership = Membership::new(
        NodeInfo::new(local_node.node, local_node.name.clone(), local_node.role),
        local_node.public_key,
        CLUSTER,
        cluster_key,
        roster,
    );
    let secret = Secret::from_bytes(signing_key(index).to_bytes());
    GossipEngine::new(
        GossipConfig::default(),
        &membership,
        &secret,
        &GossipState::default(),
        Duration::ZERO,
        [u8::try_from(index).unwrap() + 2; 32],
    )
    .unwrap()
}

/// Passes a packet to an engine as if it had arrived over the link of a member.
pub(super) fn receive_packet(engine: &mut GossipEngine, from: u16, packet: Packet, now: Duration) {
    let sender = (&node_id(from)).into();
    engine.handle_packet(sender, SenderStatus::Member, endpoint(from), packet, now);
}

/// Creates a key grant from one address to another. The signer and the recipient need not match these addresses.
pub(crate) fn sign_grant(
    (from, to): (u16, u16),
    signer: u16,
    recipient_public_key: &NodePublicKey,
    content: &GrantedKey,
) -> Option<KeyGrant> {
    let route = GrantRoute {
        cluster: &CLUSTER,
        from,
        to,
        recipient_public_key,
    };
    let mut rng = StdRng::seed_from_u64(1);
    KeyGrant::sign(&route, content, &signing_key(signer), &mut rng)
}
