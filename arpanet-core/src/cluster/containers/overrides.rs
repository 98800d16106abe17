//! Manual changes of a container's addresses, without I/O.
//!
//! They are stored in a label of the container, so they exist as long as the container does. The logical time of an added
//! address applies only to an attachment whose claim is neither stored nor published.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use crate::runtime::{ContainerSpec, NetRequest};
use crate::{AppAddr, AppNet};

/// The label with the changes: `+10.3.0.5/16@17` for an address added at logical time 17, `-10.1.0.5` for a removed address
/// of the spec, and `-10.3.0.0/16` for a network that must not be assigned again.
pub(crate) const ADDRESSES_LABEL: &str = "arpanet.addresses";

/// Changes of a container's addresses since its creation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AddressOverrides {
    added: BTreeMap<AppAddr, u64>,
    removed: BTreeSet<Ipv4Addr>,
    excluded_nets: BTreeSet<AppNet>,
}

impl AddressOverrides {
    /// Reads the container's label. Malformed parts are ignored.
    pub(crate) fn from_spec(spec: &ContainerSpec) -> Self {
        let mut overrides = Self::default();
        let label = spec.labels.get(ADDRESSES_LABEL).map_or("", String::as_str);
        for part in label.split(',') {
            if let Some(ip) = part.strip_prefix('-').and_then(|ip| ip.parse().ok()) {
                overrides.removed.insert(ip);
            } else if let Some(net) = part.strip_prefix('-').and_then(|net| net.parse().ok()) {
                overrides.excluded_nets.insert(net);
            } else if let Some((addr, logical_time)) =
                part.strip_prefix('+').and_then(|part| part.split_once('@'))
                && let (Ok(addr), Ok(logical_time)) = (addr.parse(), logical_time.parse())
            {
                overrides.added.insert(addr, logical_time);
            }
        }
        overrides
    }

    /// Returns the value of the label, or `None` without any change.
    pub(crate) fn to_label(&self) -> Option<String> {
        let added = self
            .added
            .iter()
            .map(|(addr, logical_time)| format!("+{addr}@{logical_time}"));
        let removed = self.removed.iter().map(|ip| format!("-{ip}"));
        let excluded = self.excluded_nets.iter().map(|net| format!("-{net}"));
        let parts: Vec<String> = added.chain(removed).chain(excluded).collect();
        (!parts.is_empty()).then(|| parts.join(","))
    }

    /// Adds an address.
    pub(crate) fn with_address(mut self, addr: AppAddr, logical_time: u64) -> Self {
        self.added.insert(addr, logical_time);
        self.excluded_nets.retain(|net| addr.net() != Some(*net));
        self
    }

    pub(crate) fn added(&self) -> impl Iterator<Item = AppAddr> {
        self.added.keys().copied()
    }

    /// Whether the user has detached the container from this network.
    pub(crate) fn excludes(&self, net: AppNet) -> bool {
        self.excluded_nets.contains(&net)
    }

    /// Removes an address, whether it was added or is in the spec.
    pub(crate) fn without_address(mut self, spec: &ContainerSpec, ip: Ipv4Addr) -> Self {
        let requests_net = spec
            .nets
            .iter()
            .any(|request| !matches!(request, NetRequest::Addr(_)));
        let removed_addrs = self.added.extract_if(.., |addr, _| addr.ip() == ip);
        let nets: Vec<AppNet> = removed_addrs.filter_map(|(addr, _)| addr.net()).collect();
        if requests_net {
            self.excluded_nets.extend(nets);
        }
        if spec_addresses(spec).any(|addr| addr.ip() == ip) {
            self.removed.insert(ip);
        }
        self
    }
}

/// Iterates over the fixed addresses in a spec, without manual changes.
pub(crate) fn spec_addresses(spec: &ContainerSpec) -> impl Iterator<Item = AppAddr> {
    spec.nets.iter().filter_map(|request| match request {
        NetRequest::Addr(addr) => Some(*addr),
        NetRequest::Net(_) | NetRequest::Named(_) => None,
    })
}

/// Returns the addresses that a container should have. Added ones have the logical time of their addition.
pub(crate) fn effective_addresses(spec: &ContainerSpec) -> Vec<(AppAddr, Option<u64>)> {
    let overrides = AddressOverrides::from_spec(spec);
    let mut addresses: Vec<(AppAddr, Option<u64>)> = spec_addresses(spec)
        .filter(|addr| !overrides.removed.contains(&addr.ip()))
        .map(|addr| (addr, None))
        .collect();
    for (addr, logical_time) in overrides.added {
        if addresses.iter().all(|(known, _)| known.ip() != addr.ip()) {
            addresses.push((addr, Some(logical_time)));
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses_of(spec: &ContainerSpec) -> Vec<String> {
        effective_addresses(spec)
            .into_iter()
            .map(|(addr, logical_time)| format!("{addr} {logical_time:?}"))
            .collect()
    }

    /// Changes the overrides in the label of `spec`, and returns its addresses.
    fn change(
        spec: &mut ContainerSpec,
        change: impl FnOnce(AddressOverrides, &ContainerSpec) -> AddressOverrides,
    ) -> Vec<String> {
        let overrides = change(AddressOverrides::from_spec(spec), spec);
        *spec = spec
            .clone()
            .label(ADDRESSES_LABEL, overrides.to_label().unwrap());
        assert_eq!(AddressOverrides::from_spec(spec), overrides);
        addresses_of(spec)
    }

    #[test]
    fn label_records_all_changes() {
        let [first, second] = ["10.1.0.5/16", "10.3.0.9/24"].map(|addr| addr.parse().unwrap());
        let spec = &mut ContainerSpec::command(["httpd"]).addr(first);
        assert_eq!(AddressOverrides::from_spec(spec).to_label(), None);

        let addresses = change(spec, |old, _| old.with_address(second, 7));
        assert_eq!(addresses, ["10.1.0.5/16 None", "10.3.0.9/24 Some(7)"]);
        let addresses = change(spec, |old, spec| old.without_address(spec, first.ip()));
        assert_eq!(addresses, ["10.3.0.9/24 Some(7)"]);

        // An address that is added again has the later logical time.
        let addresses = change(spec, |old, _| old.with_address(first, 9));
        assert_eq!(addresses, ["10.1.0.5/16 Some(9)", "10.3.0.9/24 Some(7)"]);
        change(spec, |old, spec| old.without_address(spec, second.ip()));
        assert!(change(spec, |old, spec| old.without_address(spec, first.ip())).is_empty());
    }

    #[test]
    fn ignores_malformed_parts_of_the_label() {
        let spec = ContainerSpec::command(["httpd"])
            .addr("10.1.0.5/16".parse().unwrap())
            .label(ADDRESSES_LABEL, "+10.3.0.9/24@x,+10.4.0.2/16@3,-what,,");
        assert_eq!(
            addresses_of(&spec),
            ["10.1.0.5/16 None", "10.4.0.2/16 Some(3)"]
        );
    }
}
