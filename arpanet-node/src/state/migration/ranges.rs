//! Derives the addresses that a node owns from the transfers that format 0 lists.
//!
//! The boot node owned each network at first. Each transfer had a higher version than the previous one of its addresses. A node stored
//! the transfers from and to itself.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use arpanet_core::AppNet;
use arpanet_core::admission::AddressSet;
use ipnet::Ipv4Net;
use serde::Deserialize;
use serde_json::Value;

#[derive(Deserialize)]
struct Transfer {
    first: Ipv4Addr,
    last: Ipv4Addr,
    owner: Value,
    version: u64,
}

fn offset(ip: Ipv4Addr) -> usize {
    ip.to_bits() as usize & 0xffff
}

/// Returns the addresses of the node with this roster entry, by /16. Returns `None` for invalid transfers.
///
/// Overlapping networks had independent owners. An address stays with the node only if the node owns it in all of them. The cluster
/// reclaims addresses without an owner.
pub(super) fn owned_addresses(
    transfers: &Value,
    entry: &Value,
) -> Option<BTreeMap<Ipv4Net, AddressSet>> {
    let is_founder = entry["role"] == "boot";
    let is_local = |owner: &Value| {
        owner["node"] == entry["node"] && owner["generation"] == entry["generation"]
    };
    // Whether the node owns each address. `None` outside of all networks.
    let mut blocks: BTreeMap<Ipv4Net, Vec<Option<bool>>> = BTreeMap::new();
    for (net, mut transfers) in BTreeMap::<AppNet, Vec<Transfer>>::deserialize(transfers).ok()? {
        let cidr = net.cidr();
        let mut in_net = vec![is_founder; 1 << 16];
        transfers.retain(|transfer| net.contains(transfer.first) && net.contains(transfer.last));
        transfers.sort_by_key(|transfer| transfer.version);
        for transfer in transfers {
            let range = in_net.get_mut(offset(transfer.first)..=offset(transfer.last))?;
            range.fill(is_local(&transfer.owner));
        }
        let block = Ipv4Net::new_assert(cidr.network(), 16).trunc();
        let in_block = blocks.entry(block).or_insert_with(|| vec![None; 1 << 16]);
        for at in offset(cidr.network())..=offset(cidr.broadcast()) {
            in_block[at] = Some(in_net[at] && in_block[at] != Some(false));
        }
    }
    let sets = blocks.into_iter().map(|(block, in_block)| {
        let owned = (0..=u16::MAX).filter(|at| in_block[usize::from(*at)].unwrap_or(is_founder));
        (block, owned.map(|at| (at, at)).collect())
    });
    Some(sets.collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn transfer(first: &str, last: &str, node: &str, version: u64) -> Value {
        let owner = json!({"node": node, "generation": 0});
        json!({"first": first, "last": last, "owner": owner, "version": version})
    }

    fn owned(transfers: &Value, node: &str, role: &str, generation: u32) -> Value {
        let entry = json!({"node": node, "role": role, "generation": generation});
        json!(owned_addresses(transfers, &entry))["10.1.0.0/16"].clone()
    }

    #[test]
    fn the_latest_transfer_decides() {
        let transfers = json!({"10.1.1.0/24": [
            transfer("10.1.1.150", "10.1.1.159", "0.1", 2),
            transfer("10.1.1.100", "10.1.1.199", "0.2", 1),
        ]});
        assert_eq!(
            owned(&transfers, "0.1", "boot", 0),
            "0-355,406-415,456-65535"
        );
        assert_eq!(owned(&transfers, "0.2", "server", 0), "356-405,416-455");
        assert_eq!(owned(&transfers, "0.2", "server", 1), "");
    }

    #[test]
    fn overlapping_networks_give_no_address_two_owners() {
        let transfers = json!({
            "10.1.0.0/24": [transfer("10.1.0.100", "10.1.0.199", "0.2", 1)],
            "10.1.0.0/16": [transfer("10.1.0.150", "10.1.1.9", "0.2", 1)],
        });
        assert_eq!(owned(&transfers, "0.1", "boot", 0), "0-99,266-65535");
        assert_eq!(owned(&transfers, "0.2", "client", 0), "150-199,256-265");
    }
}
