//! The records in which each node describes its host: its addresses, its own uses of 10.0.0.0/8, and the networks in which its engine differs.

use std::collections::BTreeMap;
use std::mem::take;
use std::net::Ipv4Addr;

use bytes::Bytes;
use ipnet::Ipv4Net;
use rangemap::RangeInclusiveSet;
use serde::de::DeserializeOwned;

use crate::cluster::records::record;
use crate::network::{EngineDifference, HostPrefix};
use crate::{AppNet, Error, ErrorKind, NodeAddr, Result};

/// The latest reports of all nodes, including unreachable ones.
#[derive(Debug, Default)]
pub(crate) struct HostReports {
    host_addresses: BTreeMap<NodeAddr, Vec<Ipv4Addr>>,
    prefixes: BTreeMap<NodeAddr, Vec<HostPrefix>>,
    pub(super) differences: BTreeMap<NodeAddr, Vec<EngineDifference>>,
    /// All addresses in the reports.
    addresses: RangeInclusiveSet<u32>,
    /// Whether a report has changed since the allocator has last checked.
    have_changed: bool,
    /// The reports about this host that this process has published, by key.
    pub(crate) published: BTreeMap<String, Bytes>,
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
    pub(crate) fn check_no_host_overlap(&self, net: AppNet) -> Result<()> {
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

    /// Whether the addresses in the reports have changed since the last call.
    pub(crate) fn take_change(&mut self) -> bool {
        take(&mut self.have_changed)
    }

    /// Iterates over the addresses of all hosts outside of the overlay.
    pub(crate) fn host_addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.host_addresses.values().flatten().copied()
    }

    /// Iterates over the networks in which an engine differs from the cluster.
    pub(crate) fn differences(&self) -> impl Iterator<Item = &EngineDifference> {
        self.differences.values().flatten()
    }
}
