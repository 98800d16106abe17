//! Publishes the addresses of this host's containers that are in the ranges of other nodes.

use super::AppliedState;
use crate::cluster::ipam::FIXED_PREFIX;
use crate::cluster::{NodeInner, record};
use crate::{AppNet, Result};

impl NodeInner {
    /// Applies the fixed addresses of other nodes, and publishes those of this node.
    pub(super) async fn reconcile_fixed_addresses(&self, applied: &mut AppliedState) -> Result<()> {
        if !self.discovery.capabilities().records {
            return Ok(());
        }
        self.view().update_fixed_addresses(self.addr);
        let desired = self.view().addresses_outside_of_ranges(self.addr);
        let published = &mut applied.fixed_addresses;
        let mut blocks: Vec<AppNet> = desired.keys().chain(published.keys()).copied().collect();
        blocks.sort();
        blocks.dedup();
        for block in blocks {
            let set = desired.get(&block);
            if set.is_some() && published.get(&block).and_then(Option::as_ref) == set {
                continue;
            }
            let key = format!("{FIXED_PREFIX}{block}");
            published.insert(block, None);
            if let Some(set) = set {
                self.discovery.publish(&key, record::encode(set)?).await?;
                published.insert(block, Some(set.clone()));
            } else {
                self.discovery.retract(&key).await?;
                published.remove(&block);
            }
        }
        Ok(())
    }
}
