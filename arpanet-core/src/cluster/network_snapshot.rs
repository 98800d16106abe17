//! Collects the state that packet tracing needs.

use super::Cluster;
use super::ipam::is_reservation;
use crate::Result;
use crate::overlay::AttachAddr;
use crate::why::NetworkSnapshot;

impl Cluster {
    /// Returns the input of [`why::trace_packet`](crate::why::trace_packet), as this node knows it.
    ///
    /// # Errors
    /// Those of the overlay, and [`Unavailable`](crate::ErrorKind::Unavailable) while this node is not in a cluster.
    pub async fn network_snapshot(&self) -> Result<NetworkSnapshot> {
        let overlay = &self.node.overlay;
        let peers = overlay.peers().await?;
        let mut snapshot = NetworkSnapshot::new(self.local_node());
        snapshot.isolation = overlay.capabilities().isolation;
        snapshot.peers = peers.into_iter().map(|peer| (peer.node, peer)).collect();
        if overlay.capabilities().attach {
            let attached = overlay.attached().await?.into_iter();
            snapshot.attached = attached
                .filter_map(|(container, addr)| match addr {
                    AttachAddr::Application(addr) => Some((addr.ip(), container)),
                    AttachAddr::Plugin(_) => None,
                })
                .collect();
        }
        let view = self.node.view();
        let members = view.members.values();
        snapshot
            .members
            .extend(members.map(|member| (member.node, member.state)));
        snapshot.claims = view.records.winning_claims();
        // A container replaces the reservation that it uses.
        for claim in view.records.claims_in(crate::addr::OVERLAY) {
            if let Some(winner) = snapshot.claims.get_mut(&claim.addr.ip())
                && is_reservation(claim.node, winner)
            {
                winner.clone_from(claim);
            }
        }
        Ok(snapshot)
    }
}
