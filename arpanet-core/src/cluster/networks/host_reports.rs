//! The records in which each node describes its host: its addresses, its own uses of 10.0.0.0/8, and the networks in which its engine differs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use rangemap::RangeInclusiveSet;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::{Cluster, NodeInner, record};
use crate::network::{EngineDifference, HostPrefix};
use crate::{AppNet, Error, ErrorKind, NodeAddr, Result};

/// These fit into a record.
const MAX_HOST_ADDRESSES: usize = 512;

/// The latest reports of all nodes, including unreachable ones.
#[derive(Debug, Default)]
pub(crate) struct HostReports {
    host_addresses: BTreeMap<NodeAddr, Vec<Ipv4Addr>>,
    prefixes: BTreeMap<NodeAddr, Vec<HostPrefix>>,
    pub(super) differences: BTreeMap<NodeAddr, Vec<EngineDifference>>,
    /// All addresses in the reports.
    addresses: RangeInclusiveSet<u32>,
    /// Whether a report has changed since the allocator has last checked.
    pub(crate) have_changed: bool,
}

fn bounds(cidr: Ipv4Net) -> std::ops::RangeInclusive<u32> {
    cidr.network().into()..=cidr.broadcast().into()
}

/// Returns whether the report has changed.
fn replace_report<T: DeserializeOwned + PartialEq>(
    reports: &mut BTreeMap<NodeAddr, Vec<T>>,
    node: NodeAddr,
    value: &[u8],
) -> bool {
    let items: Vec<T> = record::decode(value).unwrap_or_default();
    let has_changed = reports.remove(&node).unwrap_or_default() != items;
    reports.extend((!items.is_empty()).then_some((node, items)));
    has_changed
}

impl HostReports {
    /// Replaces a report. An empty or malformed value removes it. Ignores other keys.
    pub(crate) fn update(&mut self, node: NodeAddr, key: &str, value: &[u8]) {
        if key == record::HOST_ADDRESSES_KEY {
            replace_report(&mut self.host_addresses, node, value);
        }
        let has_changed = match key {
            record::HOST_PREFIXES_KEY => replace_report(&mut self.prefixes, node, value),
            record::ENGINE_NETWORKS_KEY => replace_report(&mut self.differences, node, value),
            _ => false,
        };
        if !has_changed {
            return;
        }
        let prefixes = self.prefixes.values().flatten().map(|used| used.prefix);
        let nets = self.differences.values().flatten();
        let all = prefixes.chain(nets.map(|difference| difference.net.cidr()));
        self.have_changed = true;
        self.addresses = all.map(bounds).collect();
    }

    /// Whether a host or an engine uses addresses of `net`.
    pub(crate) fn overlaps(&self, net: AppNet) -> bool {
        self.addresses.overlaps(&bounds(net.cidr()))
    }

    /// Fails if a host uses addresses of `net` without arpanet2. The error names the widest such use.
    pub(super) fn check_no_host_overlap(&self, net: AppNet) -> Result<()> {
        let all = self.prefixes.iter();
        let all = all.flat_map(|(node, prefixes)| prefixes.iter().map(move |used| (node, used)));
        let cidr = net.cidr();
        let widest = all
            .filter(|(_, used)| used.prefix.contains(&cidr) || cidr.contains(&used.prefix))
            .min_by_key(|(_, used)| used.prefix.prefix_len());
        let Some((node, used)) = widest else {
            return Ok(());
        };
        let message = format!("{net} overlaps {} of node {node}", used.description);
        Err(Error::new(ErrorKind::Conflict, message)
            .with_hint("choose another subnet, or omit it to get a free one"))
    }
}

/// Whether the items fit into a record.
fn fits(items: &[impl Serialize]) -> bool {
    record::encode(&items).is_ok_and(|value| value.len() <= record::MAX_VALUE_BYTES)
}

impl Cluster {
    /// Publishes the addresses that this host uses without arpanet2. New networks avoid them.
    ///
    /// Replaces the previous list, and does nothing if it is the same. Call it again after each start of the node.
    /// A list of more than about 150 items is published as fewer and wider prefixes.
    ///
    /// # Errors
    /// Those of [`Discovery::publish`](crate::Discovery::publish).
    pub async fn set_host_prefixes(&self, mut prefixes: Vec<HostPrefix>) -> Result<()> {
        let mut prefix_len = 32;
        while !fits(&prefixes) {
            let widened = prefixes.iter().map(|used| {
                let prefix_len = used.prefix.prefix_len().min(prefix_len);
                Ipv4Net::new_assert(used.prefix.network(), prefix_len).trunc()
            });
            let merged = Ipv4Net::aggregate(&widened.collect()).into_iter();
            prefixes = merged
                .map(|prefix| HostPrefix::new(prefix, format!("routes in {prefix}")))
                .collect();
            prefix_len -= 1;
        }
        let key = record::HOST_PREFIXES_KEY;
        self.node.publish_report(key, &prefixes).await
    }

    /// Publishes the addresses of this host outside of the overlay, so that no untrusted container reaches them.
    ///
    /// Replaces the previous list, and does nothing if it is the same. Call it again after each start of the node. Items beyond 512 are omitted.
    ///
    /// # Errors
    /// Those of [`Discovery::publish`](crate::Discovery::publish).
    #[doc(hidden)]
    pub async fn set_host_addresses(&self, addresses: &[Ipv4Addr]) -> Result<()> {
        let published = &addresses[..addresses.len().min(MAX_HOST_ADDRESSES)];
        self.node
            .publish_report(record::HOST_ADDRESSES_KEY, published)
            .await
    }

    /// Returns the addresses that the hosts have published, and those at which the nodes reach each other.
    #[doc(hidden)]
    #[must_use]
    pub fn host_addresses(&self) -> BTreeSet<Ipv4Addr> {
        let view = self.node.view();
        let endpoints =
            view.members
                .values()
                .filter_map(|member| match member.endpoint?.ip().to_canonical() {
                    IpAddr::V4(ip) => Some(ip),
                    IpAddr::V6(_) => None,
                });
        let published = view.records.reports.host_addresses.values().flatten();
        published.copied().chain(endpoints).collect()
    }

    /// Publishes the networks in which the container engine of this host differs from the cluster. New networks avoid their subnets.
    ///
    /// Replaces the previous list, and does nothing if it is the same. Call it again after each start of the node.
    /// Items beyond 16 KiB are omitted.
    ///
    /// # Errors
    /// Those of [`Discovery::publish`](crate::Discovery::publish).
    pub async fn set_engine_differences(&self, differences: &[EngineDifference]) -> Result<()> {
        let mut count = differences.len();
        while !fits(&differences[..count]) {
            count -= count.div_ceil(10);
        }
        let key = record::ENGINE_NETWORKS_KEY;
        self.node.publish_report(key, &differences[..count]).await
    }
}

impl NodeInner {
    /// Publishes a list about this host, unless it is published already.
    pub(crate) async fn publish_report(
        &self,
        key: &str,
        items: &[impl Serialize + Sync],
    ) -> Result<()> {
        let value = record::encode(&items)?;
        let is_current = {
            let mut view = self.view();
            let previous = view.published_reports.get(key).cloned();
            view.records.reports.update(self.addr, key, &value);
            match previous {
                Some(previous) => previous == value,
                // Discovery removes a record of the previous process unless it is published again.
                None => items.is_empty() && view.records.get(self.addr, key).is_none(),
            }
        };
        if !is_current && self.discovery.capabilities().records {
            self.discovery.publish(key, value.clone()).await?;
            self.view().published_reports.insert(key.to_owned(), value);
        }
        Ok(())
    }
}
