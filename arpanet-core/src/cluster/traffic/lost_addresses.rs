//! Follows the addresses of the containers of a failed host, so that their clients do not wait for a timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::claims::ClaimIndex;
use crate::cluster::membership::Members;
use crate::discovery::MemberState;
use crate::overlay::AddressLoss;
use crate::{AppAddr, NodeAddr};

/// Time for which an address is reported after the return of its node. The engine can start its containers much later.
const WATCH_TIME: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The node with its claim is down.
    Down(NodeAddr),
    Unclaimed,
    Claimed,
}

/// The addresses whose node is down, or has been so lately.
#[derive(Debug, Default)]
pub(crate) struct LostAddresses {
    /// The phase of each address, and its start.
    phases: BTreeMap<AppAddr, (Phase, Instant)>,
}

impl LostAddresses {
    pub(crate) fn update_phases(&mut self, members: &Members, index: &ClaimIndex) {
        let down = members
            .values()
            .filter(|member| member.state == MemberState::Down);
        let claims = down.flat_map(|member| index.held_claims(member.node));
        let mut current =
            BTreeMap::from_iter(claims.map(|claim| (claim.addr, Phase::Down(claim.node))));
        for addr in self.phases.keys() {
            let phase = match index.claims_in(addr.ip().into()).next() {
                Some(_) => Phase::Claimed,
                None => Phase::Unclaimed,
            };
            current.entry(*addr).or_insert(phase);
        }
        for (addr, phase) in current {
            let entry = self.phases.entry(addr).or_insert((phase, Instant::now()));
            if entry.0 != phase {
                *entry = (phase, Instant::now());
            }
        }
        self.phases.retain(|_, (phase, since)| {
            matches!(phase, Phase::Down(_)) || since.elapsed() < WATCH_TIME
        });
    }

    /// Returns the losses, and whether one of them changes after some time.
    pub(crate) fn losses(&self, index: &ClaimIndex) -> (BTreeMap<AppAddr, AddressLoss>, bool) {
        let (mut losses, mut is_waiting) = (BTreeMap::new(), false);
        if self.phases.is_empty() {
            return (losses, is_waiting);
        }
        let successors = index.claims_with_former_addresses();
        let redirected = BTreeSet::from_iter(successors.flat_map(|it| &it.former_addresses));
        for (addr, (phase, since)) in &self.phases {
            let mut claims = index.claims_in(addr.ip().into());
            let is_given_up =
                redirected.contains(&addr.ip()) || claims.any(|claim| index.is_of_hidden(claim));
            // A restarting agent is down for a moment, and then lacks its claims for some seconds.
            let is_final = since.elapsed() >= MemberState::RESTART_TIME;
            is_waiting |= !is_final && (is_given_up || *phase == Phase::Unclaimed);
            let loss = match *phase {
                Phase::Claimed => AddressLoss::Returned,
                Phase::Down(node) if !(is_given_up && is_final) => AddressLoss::Unreachable(node),
                _ if is_final => AddressLoss::Ended,
                _ => continue,
            };
            losses.insert(*addr, loss);
        }
        (losses, is_waiting)
    }
}
