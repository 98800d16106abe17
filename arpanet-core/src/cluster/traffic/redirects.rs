//! Leads the clients that have resolved the address of a replaced container to its successor.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::claims::{ClaimIndex, is_reservation};
use crate::cluster::networks::Networks;
use crate::{AppAddr, Claim};

/// Time for which a redirect outlasts its claim. The claims of a restarting agent can be missing for some seconds.
const LINGER_TIME: Duration = Duration::from_secs(30);

/// By the former address, the target, and since when its claim is missing.
#[derive(Debug, Default)]
pub(crate) struct Redirects(BTreeMap<Ipv4Addr, (Claim, Option<Instant>)>);

impl Redirects {
    /// Returns the target of each former address.
    pub(crate) fn targets(&self) -> BTreeMap<Ipv4Addr, AppAddr> {
        self.0
            .iter()
            .map(|(ip, (target, _))| (*ip, target.addr))
            .collect()
    }

    /// Adds the former addresses of the current claims, and removes the redirects that have ended.
    pub(crate) fn update(&mut self, claims: &ClaimIndex, networks: &Networks) {
        for (_, missing_since) in self.0.values_mut() {
            missing_since.get_or_insert_with(Instant::now);
        }
        for claim in claims.claims_with_former_addresses() {
            let former = claim.former_addresses.iter().copied();
            let former = former
                .filter(|ip| !networks.is_foreign(claim) && claim.addr.as_ipnet().contains(ip));
            self.0.extend(former.map(|ip| (ip, (claim.clone(), None))));
        }
        self.0.retain(|ip, (target, missing_since)| {
            let stays = |since: Instant| match container_at_address_of(claims, target) {
                None => since.elapsed() < LINGER_TIME,
                // Until a restarted agent has listed its containers, their claims lack the former addresses.
                Some(holder) => holder.cmp_precedence(target).is_eq(),
            };
            missing_since.is_none_or(stays)
                && !claims.is_of_hidden(target)
                && is_redirectable(claims, *ip, target)
        });
    }
}

/// Whether no container has an address, except one that the target replaces or is replaced by.
fn is_redirectable(claims: &ClaimIndex, ip: Ipv4Addr, target: &Claim) -> bool {
    claims.current_claims(ip).all(|claim| {
        let name = &claim.container;
        is_reservation(claim.node, claim)
            || (name.is_in_replacement() && name.replica() == target.container.replica())
    })
}

/// Returns the claim that now holds the address of a target. The reservation from which the target got it does not count, although
/// it has the same logical time, and can win by its name.
fn container_at_address_of<'a>(claims: &'a ClaimIndex, target: &Claim) -> Option<&'a Claim> {
    let is_own_reservation = |claim: &Claim| {
        is_reservation(target.node, claim) && claim.logical_time == target.logical_time
    };
    claims
        .current_claims(target.addr.ip())
        .filter(|claim| !is_own_reservation(claim))
        .min_by(|a, b| a.cmp_precedence(b))
}
