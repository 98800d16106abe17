//! Decides which of several claims to an address wins.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use serde::Serialize;

use super::index::{ClaimEntry, ClaimIndex};
use crate::cluster::records::record;
use crate::{Claim, Error, ErrorKind, NodeAddr};

/// The container name in claims for reserved addresses.
pub(crate) const RESERVATION_NAME: &str = "reserved";

/// Whether a claim is a reservation of this node.
pub(crate) fn is_reservation(node: NodeAddr, claim: &Claim) -> bool {
    claim.node == node && claim.container.as_str() == RESERVATION_NAME
}

/// Returns the key of the record that reserves an address.
pub(crate) fn reservation_key(ip: Ipv4Addr) -> String {
    record::claim_key(ip, RESERVATION_NAME)
}

/// Returns the error for an address that another container holds.
pub(crate) fn address_held_error(holder: &Claim) -> Error {
    let (ip, container, node) = (holder.addr.ip(), &holder.container, holder.node);
    let message = format!("the address {ip} is held by {container} on node {node}");
    Error::new(ErrorKind::Conflict, message)
        .with_hint("choose another address, or specify only the network")
}

/// A claim as it is published.
#[derive(Debug, Serialize)]
pub(crate) struct ClaimRecord<'a> {
    #[serde(flatten)]
    claim: &'a Claim,
    /// The logical time of the latest claim that loses against this claim. The change of the record confirms the claim.
    #[serde(skip_serializing_if = "Option::is_none")]
    supersedes: Option<u64>,
}

impl ClaimIndex {
    /// Iterates over the claims of reachable nodes to an address, without those of hidden containers.
    pub(crate) fn current_claims(&self, ip: Ipv4Addr) -> impl Iterator<Item = &Claim> {
        let claims = self.by_ip.get(&ip).into_iter().flatten();
        let reachable = claims.filter(|it| !it.is_suspended).map(|it| &it.claim);
        reachable.filter(|claim| !self.is_of_hidden(claim))
    }

    /// Returns the claim with the highest precedence, and whether its node is suspended.
    ///
    /// Reachable nodes come first, and among them the containers that are not hidden.
    fn winning_claim<'a>(&self, entries: &'a [Arc<ClaimEntry>]) -> Option<&'a ClaimEntry> {
        let class = |entry: &ClaimEntry| (entry.is_suspended, self.is_of_hidden(&entry.claim));
        entries.iter().map(|entry| &**entry).min_by(|a, b| {
            let by_class = class(a).cmp(&class(b));
            by_class.then_with(|| a.claim.cmp_precedence(&b.claim))
        })
    }

    /// Returns the claim that holds an address. Claims of suspended nodes are ignored.
    pub(crate) fn holder(&self, ip: Ipv4Addr) -> Option<&Claim> {
        let winner = self.winning_claim(self.by_ip.get(&ip)?)?;
        (!winner.is_suspended).then_some(&winner.claim)
    }

    /// Returns the claim that holds each address. Claims of suspended nodes are included if nobody else has claimed the
    /// address.
    pub(crate) fn winning_claims(&self) -> BTreeMap<Ipv4Addr, Claim> {
        let claims = self.by_ip.iter();
        claims
            .filter_map(|(ip, entries)| Some((*ip, self.winning_claim(entries)?.claim.clone())))
            .collect()
    }

    /// Iterates over the claims whose address a node holds.
    ///
    /// A suspended node keeps its routes unless another node has claimed the address. It can then return without a change of
    /// routes.
    pub(crate) fn held_claims(&self, owner: NodeAddr) -> impl Iterator<Item = &Claim> {
        let entries = self.by_owner.get(&owner).into_iter().flatten();
        let held = entries.filter(move |(_, entry)| match self.holder(entry.claim.addr.ip()) {
            Some(holder) => *holder == entry.claim,
            None => entry.is_suspended,
        });
        held.map(|(_, entry)| &entry.claim)
    }

    /// Iterates over the claims of other nodes to an address, including unreachable nodes.
    pub(super) fn remote_claims(
        &self,
        local_node: NodeAddr,
        ip: Ipv4Addr,
    ) -> impl Iterator<Item = &Claim> {
        let claims = self.claims_in(ip.into());
        claims.filter(move |claim| claim.node != local_node)
    }

    /// Returns the best claim of the other reachable nodes. A container is preferred to its reservation, because it has a name.
    ///
    /// Hidden containers do not compete for their addresses.
    pub(super) fn remote_holder(&self, local_node: NodeAddr, ip: Ipv4Addr) -> Option<&Claim> {
        let is_current = |claim: &&Claim| {
            let key = record::claim_key(ip, &claim.container);
            let entry = self.by_owner.get(&claim.node).and_then(|all| all.get(&key));
            entry.is_some_and(|entry| !entry.is_suspended) && !self.is_of_hidden(claim)
        };
        let claims = self.remote_claims(local_node, ip).filter(is_current);
        claims.min_by_key(|claim| {
            let is_reservation = is_reservation(claim.node, claim);
            (
                claim.logical_time,
                claim.node,
                is_reservation,
                &claim.container,
            )
        })
    }

    /// Returns the record for a claim of this node.
    pub(crate) fn claim_record<'a>(&self, claim: &'a Claim) -> ClaimRecord<'a> {
        let rivals = self.remote_claims(claim.node, claim.addr.ip());
        let losers = rivals.filter(|rival| claim.cmp_precedence(rival).is_lt());
        let supersedes = losers.map(|loser| loser.logical_time).max();
        ClaimRecord { claim, supersedes }
    }
}
