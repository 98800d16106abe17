//! Claims of a node that was unreachable while another node took over their address.
//!
//! Discovery restores the records of a returning node before that node has replaced them. After a reboot, they have the claims of
//! containers that no longer run. Such a claim stays suspended until its node confirms it, or has had the time to retract it.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::clock::SYNC_TIME;
use super::index::ClaimIndex;
use crate::cluster::records::RecordIndex;
use crate::discovery::{Record, RecordKey};
use crate::watch::Change;
use crate::{Claim, NodeAddr};

/// Records that are not applied yet, and when they arrived.
#[derive(Debug, Default)]
pub(crate) struct ReturningClaims(BTreeMap<(NodeAddr, RecordKey), (Instant, Record)>);

impl ReturningClaims {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keeps the returning claims of a change suspended. Call it before the change is applied.
    pub(crate) fn filter_change(
        &mut self,
        change: &mut Change<(NodeAddr, RecordKey), Record>,
        records: &RecordIndex,
        claims: &ClaimIndex,
    ) {
        match change {
            Change::Upsert(id, record) => self.defer(id, record, records, claims),
            Change::Removed(id) => drop(self.0.remove(id)),
            Change::Snapshot(all) => {
                self.0.retain(|id, _| all.contains_key(id));
                for (id, record) in all {
                    self.defer(id, record, records, claims);
                }
            }
            Change::Stale | Change::Fresh => {}
        }
    }

    /// Marks a record as suspended if it is an unchanged claim that would take its address back.
    fn defer(
        &mut self,
        id: &(NodeAddr, RecordKey),
        record: &mut Record,
        records: &RecordIndex,
        claims: &ClaimIndex,
    ) {
        let (owner, key) = (id.0, &id.1);
        let previous = self.0.remove(id);
        let is_returning = |known: &Record| known.suspended && known.value == record.value;
        let takes_address = |claim: &Claim| {
            let holder = claims.holder(claim.addr.ip());
            holder
                .is_some_and(|holder| holder.node != owner && claim.cmp_precedence(holder).is_lt())
        };
        if !record.suspended
            && records.get(owner, key).is_some_and(is_returning)
            && claims.claim(owner, key).is_some_and(takes_address)
        {
            let since = previous.map_or_else(Instant::now, |(since, _)| since);
            let deferred = (since, record.clone());
            self.0.insert(id.clone(), deferred);
            record.suspended = true;
        }
    }

    /// Returns the deferred claims that their node has not retracted in time. Earlier versions do not confirm claims.
    pub(crate) fn take_due(&mut self) -> Vec<((NodeAddr, RecordKey), Record)> {
        let due = self
            .0
            .extract_if(.., |_, (since, _)| since.elapsed() >= SYNC_TIME);
        due.map(|(id, (_, record))| (id, record)).collect()
    }
}
