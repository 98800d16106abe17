//! Corrects the ranges of a node that was restored from a backup. It may have granted some of them since then.

use std::time::Duration;

use tokio::time::Instant;

use super::ranges::RangeOwner;
use crate::admission::address_set::AddressSet;
use crate::cluster::node_view::NodeView;

/// Time in which gossip delivers all records, while all members are reachable.
const DELIVERY_TIME: Duration = Duration::from_secs(2);

impl NodeView {
    /// Gives up the restored addresses that other members own, until the ranges of all members are known.
    pub(super) fn correct_restored_ranges(&mut self, local: RangeOwner) {
        let Some(mut restored) = self.ipam.restored_ranges.take() else {
            return;
        };
        let blocks = self.records.owned_blocks();
        let others = self.roster.holders().map(|holder| holder.node);
        for node in others.filter(|node| *node != local.node) {
            for block in &blocks {
                let Some(theirs) = self.records.owned_range(node, *block) else {
                    continue;
                };
                // Addresses that this node has received since the restore stay, although their former owner can still list them.
                let granted = match restored.owned.get(block) {
                    Some(mine) => mine.intersection(theirs),
                    None if local.is_founder => theirs.clone(),
                    None => AddressSet::default(),
                };
                for (first, last) in granted.runs() {
                    restored.owned_mut(local, *block).remove(first, last);
                    let owned = self.ipam.ranges.owned_mut(local, *block);
                    owned.remove(first, last);
                    self.subnets.check_again();
                }
            }
            // A member answers no request with a lower id than that of its last grant.
            if let Some(grant) = self.records.grant_to(node, local.node) {
                let requests = &mut self.ipam.ranges.requests;
                requests.last_id = requests.last_id.max(grant.request_id);
            }
        }
        let is_complete = self.knows_all_ranges(local.node);
        let since = &mut self.allocator.complete_since;
        *since = is_complete.then(|| since.unwrap_or_else(Instant::now));
        if since.is_none_or(|since| since.elapsed() < DELIVERY_TIME) {
            self.allocator.needs_update |= is_complete;
            self.ipam.restored_ranges = Some(restored);
        }
    }
}
