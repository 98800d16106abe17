//! Stores this node's ranges, requests and grants, and then publishes them.

use std::mem::take;

use super::{AppliedState, ReconcileReport};
use crate::cluster::{NodeInner, record};
use crate::{Error, Result};

impl NodeInner {
    /// Updates, stores and then publishes this node's ranges.
    pub(crate) async fn reconcile_ranges(
        &self,
        applied: &mut AppliedState,
        report: &mut ReconcileReport,
    ) {
        if !self.discovery.capabilities().records {
            return;
        }
        let changed = {
            let mut view = self.view();
            let view = &mut *view;

            if take(&mut view.records.changes.ranges)
                || view.allocator.needs_update
                || view.records.reports.have_changed
                || !view.records.changes.new_nets.is_empty()
            {
                view.update_ranges(self.addr);
            }
            report.needs_retry |= view.allocator.needs_update;
            let changed = view.allocator.stored != view.ipam.ranges;
            changed.then(|| view.ipam.clone())
        };
        let mut last_error = None;
        if let Some(ipam) = changed {
            match self.membership.save_ipam_state(&ipam) {
                Ok(true) => {
                    self.view().allocator.stored = ipam.ranges;
                    // New addresses can be assigned before other nodes know about them.
                    self.reconcile_count.send_modify(|count| *count += 1);
                }
                // Changes are published only when they are stored.
                Ok(false) => report.needs_retry = true,
                Err(error) => {
                    last_error =
                        Some(error.context("could not store the address ranges of this node"));
                }
            }
        }
        let published = self.publish_ranges(applied).await;
        let published = published
            .map_err(|error| error.context("could not publish the address ranges of this node"));
        let last_error = last_error.or(published.err());
        self.view().allocator.last_error = last_error.as_ref().map(Error::message_with_causes);
        report.other_errors.extend(last_error);
    }

    /// Publishes the stored ranges. Stops at the first error, because the order of the records matters.
    async fn publish_ranges(&self, applied: &mut AppliedState) -> Result<()> {
        let stored = {
            let view = self.view();
            if applied.published_ranges.as_ref() == Some(&view.allocator.stored) {
                return Ok(());
            }
            view.allocator.stored.clone()
        };
        let records = stored.to_records(applied.published_ranges.take().as_ref())?;
        for (key, value) in &records {
            if applied.range_records.get(key) != Some(value) {
                self.discovery.publish(key, value.clone()).await?;
                applied.range_records.insert(key.clone(), value.clone());
            }
        }
        // Only the records of grants ever disappear.
        let keys = applied.range_records.keys();
        let mut stale: Vec<String> = keys
            .filter(|key| key.starts_with(record::RANGE_GRANTS_PREFIX))
            .cloned()
            .collect();
        stale.retain(|key| records.iter().all(|(current, _)| current != key));
        for key in stale {
            self.discovery.retract(&key).await?;
            applied.range_records.remove(&key);
        }
        applied.published_ranges = Some(stored);
        Ok(())
    }
}
