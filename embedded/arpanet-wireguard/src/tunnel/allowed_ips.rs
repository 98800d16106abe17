//! Finds the peer that an address belongs to.

use std::collections::HashMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

/// A map from prefixes to owners, where the longest prefix wins. Single addresses, which are the most frequent, are in a
/// hash map.
#[derive(Debug)]
pub(super) struct AllowedIps<T> {
    addresses: HashMap<Ipv4Addr, T>,
    /// Ordered by length, longest first.
    prefixes: Vec<(Ipv4Net, T)>,
}

impl<T> Default for AllowedIps<T> {
    fn default() -> Self {
        Self {
            addresses: HashMap::new(),
            prefixes: Vec::new(),
        }
    }
}

impl<T: Clone> AllowedIps<T> {
    /// Assigns a prefix to an owner. A previous owner loses it.
    pub(super) fn insert(&mut self, net: Ipv4Net, owner: T) {
        let net = net.trunc();
        if net.prefix_len() == 32 {
            self.addresses.insert(net.addr(), owner);
            return;
        }
        self.prefixes.retain(|(existing, _)| *existing != net);
        let at = self
            .prefixes
            .partition_point(|(existing, _)| existing.prefix_len() >= net.prefix_len());
        self.prefixes.insert(at, (net, owner));
    }

    /// Removes all prefixes of the matching owners.
    pub(super) fn remove_owners(&mut self, matches: impl Fn(&T) -> bool) {
        self.addresses.retain(|_, owner| !matches(owner));
        self.prefixes.retain(|(_, owner)| !matches(owner));
    }

    /// Iterates over all prefixes and their owners.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Ipv4Net, &T)> {
        let addresses = self
            .addresses
            .iter()
            .map(|(addr, owner)| ((*addr).into(), owner));
        addresses.chain(self.prefixes.iter().map(|(net, owner)| (*net, owner)))
    }

    /// Returns the owner of an address.
    pub(super) fn lookup(&self, addr: Ipv4Addr) -> Option<&T> {
        self.addresses.get(&addr).or_else(|| {
            self.prefixes
                .iter()
                .find(|(net, _)| net.contains(&addr))
                .map(|(_, owner)| owner)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    #[test]
    fn longest_prefix_wins() {
        let mut routes = AllowedIps::default();
        for (text, owner) in [
            ("10.0.0.0/8", 8),
            ("10.1.2.3/32", 32),
            ("10.1.0.0/16", 16),
            ("0.0.0.0/0", 0),
        ] {
            routes.insert(net(text), owner);
        }
        let owner = |addr: [u8; 4]| routes.lookup(addr.into()).copied();
        assert_eq!(owner([10, 1, 2, 3]), Some(32));
        assert_eq!(owner([10, 1, 2, 4]), Some(16));
        assert_eq!(owner([10, 2, 0, 1]), Some(8));
        assert_eq!(owner([11, 2, 0, 1]), Some(0));
    }

    #[test]
    fn prefix_has_one_owner() {
        let mut routes = AllowedIps::default();
        for owner in [1, 2] {
            routes.insert(net("10.1.0.0/16"), owner);
            routes.insert(net("10.2.0.1/32"), owner);
        }
        routes.remove_owners(|owner| *owner == 2);
        assert_eq!(routes.lookup([10, 1, 0, 1].into()), None);
        assert_eq!(routes.lookup([10, 2, 0, 1].into()), None);
    }
}
