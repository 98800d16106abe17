use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use proptest::prelude::*;

use super::*;
use crate::cluster::records::record;
use crate::discovery::Record;
use crate::{Claim, NodeAddr};

/// Replaces or removes the record of a claim.
fn set(index: &mut ClaimIndex, owner: NodeAddr, key: &str, record: Option<Record>) {
    index.remove_record(owner, key);
    if let Some(record) = record {
        index.add_record(owner, key, &record);
    }
}

/// A change of a node's claim: the logical time and whether the node is suspended, or `None` for a removed claim.
type ClaimChange = (u16, u8, Option<(u64, bool)>);

fn changes() -> impl Strategy<Value = Vec<ClaimChange>> {
    let change = prop::option::weighted(0.8, (0..4u64, any::<bool>()));
    prop::collection::vec((1..4u16, 1..4u8, change), 0..40)
}

/// Found by the fuzz target `catalog_records`: an overflow gave the next claim the highest precedence.
#[test]
fn logical_time_does_not_overflow() {
    let mut records = ClaimIndex::default();
    let owner = NodeAddr::from_index(1).unwrap();
    let addr = "10.1.0.1/16".parse().unwrap();
    let claim = Claim::new(addr, owner, "w".parse().unwrap(), u64::MAX);
    let record = Record::new(record::encode(&claim).unwrap());
    records.add_record(owner, "claim/10.1.0.1/w", &record);
    assert_eq!(records.next_logical_time(), u64::MAX);
}

#[test]
fn only_the_first_and_the_last_name_of_an_address_change_its_route() {
    let mut records = ClaimIndex::default();
    let mut changed_nodes = |node, name: &str, addr: Option<&str>| {
        let (owner, key) = (
            NodeAddr::from_index(node).unwrap(),
            format!("claim/10.1.0.1/{name}"),
        );
        let claim = |addr: &str| Claim::new(addr.parse().unwrap(), owner, name.parse().unwrap(), 1);
        let record = addr.map(|addr| Record::new(record::encode(&claim(addr)).unwrap()));
        set(&mut records, owner, &key, record);
        records.take_changed_nodes().len()
    };
    let addr = Some("10.1.0.1/16");
    assert_eq!(changed_nodes(1, "reserved", addr), 1);
    assert_eq!(changed_nodes(1, "web", addr), 0);
    assert_eq!(changed_nodes(1, "reserved", None), 0);
    // Beside a rival, each claim can change the winner.
    assert_eq!(changed_nodes(2, "rival", addr), 2);
    assert_eq!(changed_nodes(1, "reserved", addr), 2);
    assert_eq!(changed_nodes(2, "rival", None), 2);
    assert_eq!(changed_nodes(1, "reserved", Some("10.1.0.1/24")), 1);
    assert_eq!(changed_nodes(1, "reserved", None), 1);
    assert_eq!(changed_nodes(1, "web", None), 1);
}

proptest! {
    #[test]
    fn incremental_index_matches_a_full_resolution(changes in changes()) {
        let mut records = ClaimIndex::default();
        let mut all = BTreeMap::new();
        for (node, host, change) in changes {
            let owner = NodeAddr::from_index(node).unwrap();
            let key = format!("claim/10.1.0.{host}/w");
            match change {
                Some((logical_time, suspended)) => {
                    let addr = format!("10.1.0.{host}/16").parse().unwrap();
                    let claim = Claim::new(addr, owner, "w".parse().unwrap(), logical_time);
                    let record = Record::new(record::encode(&claim).unwrap());
                    let record = record.suspended(suspended);
                    all.insert((owner, key.clone()), (claim, suspended));
                    set(&mut records, owner, &key, Some(record));
                }
                None => {
                    all.remove(&(owner, key.clone()));
                    set(&mut records, owner, &key, None);
                }
            }
        }
        // The same by comparing all claims.
        let holder = |ip: Ipv4Addr| {
            let live = all.values().filter(|(_, suspended)| !suspended);
            let claims = live.map(|(claim, _)| claim).filter(|claim| claim.addr.ip() == ip);
            claims.min_by(|a, b| a.cmp_precedence(b))
        };
        for host in 1..4 {
            let ip = Ipv4Addr::new(10, 1, 0, host);
            prop_assert_eq!(records.holder(ip), holder(ip));
        }
        let times = all.values().map(|(claim, _)| claim.logical_time);
        prop_assert_eq!(records.next_logical_time(), times.max().unwrap_or(0) + 1);
        prop_assert_eq!(records.claims_in(crate::addr::OVERLAY).count(), all.len());
        let addrs: BTreeSet<Ipv4Addr> = all.values().map(|(claim, _)| claim.addr.ip()).collect();
        prop_assert_eq!(records.claimed_addresses(crate::addr::OVERLAY), addrs);
    }
}
