//! Claims of a node that was unreachable while another node took over their address.
//!
//! Discovery restores the records of a returning node before that node has replaced them. After a reboot, they have the claims of
//! containers that no longer run. Such a claim stays suspended until its node confirms it, or has had the time to retract it.

use std::collections::BTreeMap;

use serde::Serialize;
use tokio::time::Instant;

use super::claim_clock::SYNC_TIME;
use crate::cluster::node_view::NodeView;
use crate::discovery::{Record, RecordKey};
use crate::watch::Change;
use crate::{Claim, NodeAddr};

/// Records that are not applied yet, and when they arrived.
pub(super) type ReturningClaims = BTreeMap<(NodeAddr, RecordKey), (Instant, Record)>;

/// A claim as it is published.
#[derive(Debug, Serialize)]
pub(crate) struct ClaimRecord<'a> {
    #[serde(flatten)]
    claim: &'a Claim,
    /// The logical time of the latest claim that loses against this claim. The change of the record confirms the claim.
    #[serde(skip_serializing_if = "Option::is_none")]
    supersedes: Option<u64>,
}

impl NodeView {
    /// Returns the record for a claim of this node.
    pub(crate) fn claim_record<'a>(&self, claim: &'a Claim) -> ClaimRecord<'a> {
        let rivals = self.remote_claims(claim.node, claim.addr.ip());
        let losers = rivals.filter(|rival| claim.cmp_precedence(rival).is_lt());
        let supersedes = losers.map(|loser| loser.logical_time).max();
        ClaimRecord { claim, supersedes }
    }

    /// Applies a change of the records watch, or defers it.
    pub(crate) fn apply_record_change(
        &mut self,
        mut change: Change<(NodeAddr, RecordKey), Record>,
    ) {
        match &mut change {
            Change::Upsert(key, record) => self.defer_returning_claim(key, record),
            Change::Removed(key) => drop(self.claims.returning.remove(key)),
            Change::Snapshot(records) => {
                let returning = &mut self.claims.returning;
                returning.retain(|key, _| records.contains_key(key));
                for (key, record) in records {
                    self.defer_returning_claim(key, record);
                }
            }
            Change::Stale | Change::Fresh => {}
        }
        self.fixed_addresses.note_change(&change);
        self.records.apply_change(change);
    }

    /// Marks a record as suspended if it is an unchanged claim that would take its address back.
    fn defer_returning_claim(&mut self, id: &(NodeAddr, RecordKey), record: &mut Record) {
        let (owner, key) = (id.0, &id.1);
        let previous = self.claims.returning.remove(id);
        let is_returning = |known: &Record| known.suspended && known.value == record.value;
        let takes_address = |claim: &Claim| {
            let holder = self.records.holder(claim.addr.ip());
            holder
                .is_some_and(|holder| holder.node != owner && claim.cmp_precedence(holder).is_lt())
        };
        if !record.suspended
            && self.records.get(owner, key).is_some_and(is_returning)
            && self.records.claim(owner, key).is_some_and(takes_address)
        {
            let since = previous.map_or_else(Instant::now, |(since, _)| since);
            let deferred = (since, record.clone());
            self.claims.returning.insert(id.clone(), deferred);
            record.suspended = true;
        }
    }

    /// Applies the deferred claims that their node has not retracted in time. Earlier versions do not confirm claims.
    pub(crate) fn apply_returned_claims(&mut self) {
        let returning = &mut self.claims.returning;
        let due = returning.extract_if(.., |_, (since, _)| since.elapsed() >= SYNC_TIME);
        for ((owner, key), (_, record)) in due {
            self.records.insert(owner, key, record);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::record;

    fn claim(node: &str, logical_time: u64) -> Claim {
        let (addr, name) = ("10.1.0.5/16".parse().unwrap(), "db".parse().unwrap());
        Claim::new(addr, node.parse().unwrap(), name, logical_time)
    }

    fn receive(view: &mut NodeView, claim: &Claim, value: &impl Serialize, is_suspended: bool) {
        let key = record::claim_key(claim.addr.ip(), &claim.container);
        let record = Record::new(record::encode(value).unwrap()).suspended(is_suspended);
        view.apply_record_change(Change::Upsert((claim.node, key), record));
    }

    #[tokio::test(start_paused = true)]
    async fn a_returning_claim_wins_when_it_is_confirmed_or_not_retracted() {
        let (old, replacement) = (claim("0.1", 1), claim("0.2", 2));
        let ip = old.addr.ip();
        let returned = || {
            let mut view = NodeView::default();
            receive(&mut view, &old, &old, true);
            receive(&mut view, &replacement, &replacement, false);
            receive(&mut view, &old, &old, false);
            view.apply_returned_claims();
            assert_eq!(view.records.holder(ip), Some(&replacement));
            view
        };
        let (mut confirmed, mut retracted, mut unchanged) = (returned(), returned(), returned());
        let confirmation = confirmed.claim_record(&old);
        receive(&mut confirmed, &old, &confirmation, false);
        assert_eq!(confirmed.records.holder(ip), Some(&old));

        let key = record::claim_key(ip, &old.container);
        retracted.apply_record_change(Change::Removed((old.node, key)));
        tokio::time::advance(SYNC_TIME).await;
        for (view, holder) in [(&mut retracted, &replacement), (&mut unchanged, &old)] {
            view.apply_returned_claims();
            assert_eq!(view.records.holder(ip), Some(holder));
        }
    }
}
