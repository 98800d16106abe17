use std::collections::BTreeSet;
use std::mem::swap;
use std::net::Ipv4Addr;
use std::time::Duration;

use super::*;
use crate::cluster::node::NodeView;
use crate::cluster::records::record;
use crate::discovery::{Member, Record};
use crate::roster::{NodePublicKey, Role, Roster, RosterEntry};
use crate::watch::Change;
use crate::{AppNet, Claim, NodeAddr};

/// Size limit of a record.
const MAX_RECORD_BYTES: usize = 16 * 1024;

/// Exchanges the private state of two nodes. The published ranges and the stock of subnets stay in place.
fn swap_private_state(left: &mut Addresses, right: &mut Addresses) {
    swap(left, right);
    swap(&mut left.published, &mut right.published);
    swap(&mut left.subnets, &mut right.subnets);
}

/// A cluster in which records arrive everywhere at once, so that all nodes share one view.
struct TestCluster {
    view: NodeView,
    nodes: Vec<(NodeAddr, Addresses)>,
    longest_record: usize,
}

impl TestCluster {
    fn new(count: u16) -> Self {
        let mut view = NodeView::new(NodeAddr::from_index(1).unwrap());
        let mut roster = Roster::default();
        let nodes: Vec<NodeAddr> = (1..=count).filter_map(NodeAddr::from_index).collect();
        for node in &nodes {
            let role = match node.index() {
                1 => Role::Boot,
                _ => Role::Server,
            };
            let name: crate::NodeName = format!("n{}", node.index()).parse().unwrap();
            let identity = NodePublicKey::from_bytes([1; 32]);
            let entry = RosterEntry::new(*node, name.clone(), role, identity, 0);
            roster.merge(entry);
            view.members
                .apply_change(Change::Upsert(*node, Member::new(*node, name, role)));
        }
        view.members.set_roster(roster);
        Self {
            view,
            nodes: nodes
                .into_iter()
                .map(|node| (node, Addresses::default()))
                .collect(),
            longest_record: 0,
        }
    }

    /// Runs `action` with the state of one node.
    fn run_on<R>(&mut self, index: usize, action: impl FnOnce(&mut Allocator<'_>) -> R) -> R {
        let (node, state) = &mut self.nodes[index];
        swap_private_state(&mut self.view.addresses, state);
        let result = action(&mut Allocator {
            local_node: *node,
            ..self.view.allocator()
        });
        swap_private_state(&mut self.view.addresses, state);
        result
    }

    /// Lets each node update, store and publish its ranges.
    fn reconcile_all(&mut self) {
        for index in 0..self.nodes.len() {
            let new_nets = self.view.claims.take_new_nets();
            self.view.addresses.published.has_changed = true;
            self.run_on(index, |allocator| allocator.update(new_nets, false));
            let (node, state) = &self.nodes[index];
            let mut records = state.ranges.to_records(None).unwrap();
            // The other /16s are those of the subnet pool.
            records.retain(|(key, _)| !key.starts_with("range/") || key == "range/10.1.0.0/16");
            let stale: Vec<String> = self
                .view
                .records
                .keys_of(*node, "range")
                .filter(|key| records.iter().all(|(current, _)| current != *key))
                .cloned()
                .collect();
            for key in stale {
                self.view.apply_record_change(Change::Removed((*node, key)));
            }
            for (key, value) in records {
                self.longest_record = self.longest_record.max(value.len());
                self.view
                    .apply_record_change(Change::Upsert((*node, key), Record::new(value)));
            }
        }
    }

    /// Starts a container in `net` on every node. Returns the addresses.
    async fn start_everywhere(&mut self, net: AppNet, name: &str) -> BTreeSet<Ipv4Addr> {
        let mut assigned = BTreeSet::new();
        let mut waiting: Vec<usize> = (0..self.nodes.len()).collect();
        for _ in 0..100 {
            let mut claims = Vec::new();
            waiting.retain(|index| {
                let in_use = self.view.claims.claimed_addresses(crate::addr::OVERLAY);
                self.run_on(*index, |allocator| {
                    if !allocator.has_free_address(net) {
                        allocator.addresses.add_demand(net);
                        return true;
                    }
                    let addr = allocator.assign_free_address(net, &in_use).unwrap();
                    let claim = Claim::new(addr, allocator.local_node, name.parse().unwrap(), 1);
                    claims.push(claim);
                    false
                })
            });
            for claim in claims {
                assert!(assigned.insert(claim.addr.ip()), "{} twice", claim.addr);
                let key = record::claim_key(claim.addr.ip(), &claim.container);
                let value = record::encode(&claim).unwrap();
                self.view
                    .apply_record_change(Change::Upsert((claim.node, key), Record::new(value)));
            }
            if waiting.is_empty() {
                return assigned;
            }
            self.reconcile_all();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{} nodes have no address", waiting.len());
    }
}

#[tokio::test(start_paused = true)]
async fn a_thousand_nodes_share_a_network_with_small_records() {
    let mut cluster = TestCluster::new(1_000);
    let net = "10.1.0.0/16".parse().unwrap();
    for name in ["one", "two", "three"] {
        let assigned = cluster.start_everywhere(net, name).await;
        assert_eq!(assigned.len(), 1_000);
    }
    cluster.reconcile_all();
    cluster.reconcile_all();
    // After simultaneous requests, the first node's grants share records.
    assert!(
        cluster.longest_record < MAX_RECORD_BYTES / 2,
        "{} bytes",
        cluster.longest_record
    );
    for (node, state) in &cluster.nodes {
        let records = state.ranges.to_records(None).unwrap();
        assert!(records.len() <= 2, "{node} has {} records", records.len());
        assert!(records.iter().all(|(_, value)| value.len() < 100), "{node}");
    }
}

#[tokio::test(start_paused = true)]
async fn assigns_every_address_of_a_small_network() {
    let mut cluster = TestCluster::new(253);
    let net = "10.1.0.0/24".parse().unwrap();
    let assigned = cluster.start_everywhere(net, "web").await;
    assert_eq!(assigned.len(), 253);
}
