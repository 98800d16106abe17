//! The latest version of each named network. A version stays in the table when its publishers leave.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::multimap::remove_from;
use super::record;
use crate::{AppNet, ServiceName};

/// Removed networks to remember. If more are removed while a node is away, that node can restore an older one.
const MAX_REMOVED: usize = 500;

/// The value of a network's record. The greatest version wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct NetworkVersion {
    pub(super) logical_time: u64,
    pub(super) removed: bool,
    pub(super) net: AppNet,
}

#[derive(Debug, Default)]
pub(super) struct NetworkTable {
    versions: BTreeMap<ServiceName, (NetworkVersion, Bytes)>,
    /// Existing networks. Concurrent creations can give a CIDR several names.
    names: BTreeMap<AppNet, BTreeSet<ServiceName>>,
    /// Removed networks by logical time.
    removed: BTreeSet<(u64, ServiceName)>,
    pub(super) last_logical_time: Option<u64>,
}

/// The effects of a new version.
#[derive(Debug, Default)]
pub(super) struct NetworkMerge {
    pub(super) created: Option<AppNet>,
    /// Whether the name had another version before.
    pub(super) is_replacement: bool,
    /// The oldest removed network, if it was dropped from the table.
    pub(super) expired: Option<ServiceName>,
}

impl NetworkTable {
    /// Adds a record. Returns `None` if it is malformed or not newer than the known version.
    pub(super) fn merge(&mut self, name: &str, value: &Bytes) -> Option<NetworkMerge> {
        let (name, version): (ServiceName, NetworkVersion) =
            (name.parse().ok()?, record::decode(value)?);
        if self
            .versions
            .get(&name)
            .is_some_and(|(known, _)| *known >= version)
        {
            return None;
        }
        let mut merge = NetworkMerge::default();
        if let Some((old, _)) = self.versions.insert(name.clone(), (version, value.clone())) {
            merge.is_replacement = true;
            remove_from(&mut self.names, &old.net, &name);
            self.removed.remove(&(old.logical_time, name.clone()));
        }
        self.last_logical_time = self.last_logical_time.max(Some(version.logical_time));
        if version.removed {
            self.removed.insert((version.logical_time, name));
        } else {
            merge.created = Some(version.net);
            self.names.entry(version.net).or_default().insert(name);
        }
        if self.removed.len() > MAX_REMOVED
            && let Some((_, oldest)) = self.removed.pop_first()
        {
            self.versions.remove(&oldest);
            merge.expired = Some(oldest);
        }
        Some(merge)
    }

    /// Returns the record of a network, also of a removed one.
    pub(super) fn record(&self, name: &str) -> Option<&Bytes> {
        Some(&self.versions.get(&name.parse().ok()?)?.1)
    }

    /// Iterates over the keys of all records.
    pub(super) fn keys(&self) -> impl Iterator<Item = String> {
        self.versions.keys().map(record::network_key)
    }

    /// Iterates over the existing networks, sorted by name.
    pub(super) fn existing(&self) -> impl Iterator<Item = (&ServiceName, AppNet)> {
        let versions = self.versions.iter();
        versions
            .filter(|(_, (version, _))| !version.removed)
            .map(|(name, (version, _))| (name, version.net))
    }

    pub(super) fn find(&self, name: &ServiceName) -> Option<AppNet> {
        let (version, _) = self.versions.get(name)?;
        (!version.removed).then_some(version.net)
    }

    pub(super) fn name_of(&self, net: AppNet) -> Option<&ServiceName> {
        self.names.get(&net)?.first()
    }

    /// Returns a different network that overlaps `net`.
    pub(super) fn overlapping(&self, net: AppNet) -> Option<(&ServiceName, AppNet)> {
        let other = find_overlapping(&self.names, net)?;
        Some((self.name_of(other)?, other))
    }
}

/// Returns a key that overlaps `net` and differs from it.
pub(super) fn find_overlapping<V>(nets: &BTreeMap<AppNet, V>, net: AppNet) -> Option<AppNet> {
    let mut supernets =
        std::iter::successors(Some(net), |net| AppNet::new(net.cidr().supernet()?).ok()).skip(1);
    // Subnets follow their network in the order of the keys.
    let next = nets
        .range((Excluded(net), Unbounded))
        .next()
        .map(|(next, _)| *next);
    supernets
        .find(|other| nets.contains_key(other))
        .or(next.filter(|next| next.overlaps(net)))
}

#[cfg(test)]
mod tests {
    use itertools::iproduct;

    use super::*;

    #[test]
    fn finds_the_same_overlaps_as_a_scan() {
        let nets = [
            "10.1.0.0/16",
            "10.1.0.0/24",
            "10.1.0.128/25",
            "10.1.1.0/24",
            "10.2.0.0/24",
        ]
        .map(|net| net.parse::<AppNet>().unwrap());
        for (a, b, net) in iproduct!(nets, nets, nets) {
            let expected = [a, b]
                .iter()
                .any(|other| *other != net && other.overlaps(net));
            assert_eq!(
                find_overlapping(&[(a, ()), (b, ())].into(), net).is_some(),
                expected,
                "{a} {b} {net}"
            );
        }
    }
}
