//! Decides which of several claims to an address wins.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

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
    /// Whether the node of a claim is suspended. `None` for an unknown claim.
    fn is_suspended(&self, owner: NodeAddr, key: &str) -> Option<bool> {
        Some(self.by_owner.get(&owner)?.get(key)?.1)
    }

    /// Iterates over the claims of reachable nodes to an address, without those of hidden containers.
    pub(crate) fn current_claims(&self, ip: Ipv4Addr) -> impl Iterator<Item = &Claim> {
        let claims = self.by_ip.get(&ip).into_iter().flatten();
        let reachable = claims.filter(|it| !it.1).map(|it| &it.0);
        reachable.filter(|claim| !self.is_of_hidden(claim))
    }

    /// Returns the claim with the highest precedence, and whether its node is suspended.
    ///
    /// Reachable nodes come first, and among them the containers that are not hidden.
    fn winning_claim<'a>(&self, claims_of_ip: &'a [ClaimEntry]) -> Option<&'a ClaimEntry> {
        let class =
            |(claim, is_suspended): &(Claim, bool)| (*is_suspended, self.is_of_hidden(claim));
        (claims_of_ip.iter())
            .min_by(|a, b| (class(a).cmp(&class(b))).then_with(|| a.0.cmp_precedence(&b.0)))
    }

    /// Returns the claim that holds an address. Claims of suspended nodes are ignored.
    pub(crate) fn holder(&self, ip: Ipv4Addr) -> Option<&Claim> {
        let (claim, is_suspended) = self.winning_claim(self.by_ip.get(&ip)?)?;
        (!is_suspended).then_some(claim)
    }

    /// Returns the claim that holds each address. Claims of suspended nodes are included if nobody else has claimed the
    /// address.
    pub(crate) fn winning_claims(&self) -> BTreeMap<Ipv4Addr, Claim> {
        let claims = self.by_ip.iter();
        claims
            .filter_map(|(ip, claims_of_ip)| {
                Some((*ip, self.winning_claim(claims_of_ip)?.0.clone()))
            })
            .collect()
    }

    /// Iterates over the claims whose address a node holds.
    ///
    /// A suspended node keeps its routes unless another node has claimed the address. It can then return without a change of
    /// routes.
    pub(crate) fn held_claims(&self, owner: NodeAddr) -> impl Iterator<Item = &Claim> {
        self.claims_of(owner)
            .filter(move |(key, claim)| match self.holder(claim.addr.ip()) {
                Some(holder) => holder == *claim,
                None => self.is_suspended(owner, key) == Some(true),
            })
            .map(|(_, claim)| claim)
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
            self.is_suspended(claim.node, &key) == Some(false) && !self.is_of_hidden(claim)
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
