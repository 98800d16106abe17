//! The addresses of a replica. Its containers take turns with them, and the cluster redirects those that are unused.

use arpanet_core::conventions::parse_addresses;
use arpanet_core::{AppAddr, label};

use crate::docker::Labels;

/// A replica needs two addresses in a network. It gets more if a restart or another container takes one.
const MAX_ADDRESSES_PER_NETWORK: usize = 8;

/// Removes repetitions and flat addresses from a list that is ordered from the latest address to the earliest.
///
/// The list must fit into a label, so a network with too many addresses loses those in the middle. Clients most likely know a recent
/// address, or the one that they have resolved at their own start.
pub fn merge(addresses: impl IntoIterator<Item = AppAddr>) -> Vec<AppAddr> {
    let mut merged: Vec<AppAddr> = Vec::new();
    for address in addresses {
        if address.net().is_some() && !merged.contains(&address) {
            merged.push(address);
        }
        let in_network = (0..merged.len()).filter(|index| merged[*index].net() == address.net());
        let in_network = Vec::from_iter(in_network);
        if in_network.len() > MAX_ADDRESSES_PER_NETWORK {
            merged.remove(in_network[MAX_ADDRESSES_PER_NETWORK / 2]);
        }
    }
    merged
}

/// Returns the former addresses that a container was created with.
pub fn of_label(labels: Labels<'_>) -> Vec<AppAddr> {
    parse_addresses(labels.get(label::FORMER_ADDRESSES)).collect()
}

pub fn to_text(addresses: &[AppAddr]) -> String {
    Vec::from_iter(addresses.iter().map(AppAddr::to_string)).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_latest_and_the_earliest_addresses_of_each_network() {
        let many = (2..20).map(|host| format!("10.1.0.{host}/24"));
        let all = many.chain(["10.2.0.2/24", "10.1.0.2/24", "10.3.0.2/8"].map(String::from));
        let merged = merge(all.map(|text| text.parse().unwrap()));
        let hosts = Vec::from_iter(merged.iter().map(|address| address.ip().octets()[3]));
        assert_eq!(hosts, [2, 3, 4, 5, 16, 17, 18, 19, 2]);
    }
}
