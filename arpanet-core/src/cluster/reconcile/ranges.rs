//! Stores this node's ranges, requests and grants, and then publishes them. Also publishes the fixed addresses outside of these ranges.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::report::ReconcileReport;
use crate::admission::OwnedRanges;
use crate::admission::address_set::AddressSet;
use crate::cluster::node::NodeContext;
use crate::cluster::records::record;
use crate::{AppNet, Error, Result};

/// The records about ranges that this node has published.
#[derive(Debug, Default)]
pub(super) struct AppliedRanges {
    published_ranges: Option<OwnedRanges>,
    range_records: BTreeMap<String, Bytes>,
    /// The addresses of containers outside of this node's ranges, by /16. `None` marks a record that may be published.
    fixed_addresses: BTreeMap<AppNet, Option<AddressSet>>,
}

impl AppliedRanges {
    /// Updates, stores and then publishes this node's ranges.
    pub(crate) async fn reconcile(&mut self, node: &NodeContext, report: &mut ReconcileReport) {
        if !node.discovery.capabilities().records {
            return;
        }
        let mut last_error = None;
        {
            let mut view = node.view();
            view.update_ranges();
            report.needs_retry |= view.addresses.needs_update();
            let saved = view
                .addresses
                .has_unstored_ranges()
                .then(|| view.save_ipam_state(&node.membership));
            match saved {
                None => {}
                Some(Ok(true)) => {
                    view.addresses.mark_ranges_stored();
                    // New addresses can be assigned before other nodes know about them.
                    node.reconcile_count.send_modify(|count| *count += 1);
                }
                // Changes are published only when they are stored.
                Some(Ok(false)) => report.needs_retry = true,
                Some(Err(error)) => {
                    last_error =
                        Some(error.context("could not store the address ranges of this node"));
                }
            }
        }
        let published = self.publish_ranges(node).await;
        let published = published
            .map_err(|error| error.context("could not publish the address ranges of this node"));
        let last_error = last_error.or(published.err());
        let reason = last_error.as_ref().map(Error::message_with_causes);
        node.view().addresses.last_error = reason;
        report.other_errors.extend(last_error);
    }

    /// Publishes the stored ranges. Stops at the first error, because the order of the records matters.
    async fn publish_ranges(&mut self, node: &NodeContext) -> Result<()> {
        let stored = {
            let view = node.view();
            if self.published_ranges.as_ref() == Some(view.addresses.stored_ranges()) {
                return Ok(());
            }
            view.addresses.stored_ranges().clone()
        };
        let records = stored.to_records(self.published_ranges.take().as_ref())?;
        for (key, value) in &records {
            if self.range_records.get(key) != Some(value) {
                node.discovery.publish(key, value.clone()).await?;
                self.range_records.insert(key.clone(), value.clone());
            }
        }
        // Only the records of grants ever disappear.
        let keys = self.range_records.keys();
        let mut stale: Vec<String> = keys
            .filter(|key| key.starts_with(record::RANGE_GRANTS_PREFIX))
            .cloned()
            .collect();
        stale.retain(|key| records.iter().all(|(current, _)| current != key));
        for key in stale {
            node.discovery.retract(&key).await?;
            self.range_records.remove(&key);
        }
        self.published_ranges = Some(stored);
        Ok(())
    }

    /// Applies the fixed addresses of other nodes, and publishes those of this node.
    pub(super) async fn reconcile_fixed_addresses(&mut self, node: &NodeContext) -> Result<()> {
        if !node.discovery.capabilities().records {
            return Ok(());
        }
        node.view().allocator().update_fixed_addresses();
        let desired = node.view().allocator().addresses_outside_of_ranges();
        let published = &mut self.fixed_addresses;
        let blocks: BTreeSet<AppNet> = desired.keys().chain(published.keys()).copied().collect();
        for block in blocks {
            let set = desired.get(&block);
            if set.is_some() && published.get(&block).and_then(Option::as_ref) == set {
                continue;
            }
            let key = format!("{}{block}", record::FIXED_PREFIX);
            published.insert(block, None);
            if let Some(set) = set {
                node.discovery.publish(&key, record::encode(set)?).await?;
                published.insert(block, Some(set.clone()));
            } else {
                node.discovery.retract(&key).await?;
                published.remove(&block);
            }
        }
        Ok(())
    }
}
