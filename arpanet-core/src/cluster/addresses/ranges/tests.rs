use proptest::prelude::*;

use super::*;

fn owner(index: u16) -> RangeOwner {
    RangeOwner {
        node: NodeAddr::from_index(index).unwrap(),
        generation: 1,
        is_founder: index == 1,
    }
}

fn net(text: &str) -> AppNet {
    text.parse().unwrap()
}

const NODES: usize = 4;

/// A node with its stored state, and the records that it has received from others.
#[derive(Default)]
struct TestNode {
    ranges: OwnedRanges,
    grants: [BTreeMap<NodeAddr, RangeGrant>; NODES],
    requests: [RangeRequests; NODES],
    assigned: BTreeSet<Ipv4Addr>,
}

impl TestNode {
    fn process_messages(&mut self, local: RangeOwner) {
        for index in 0..NODES {
            let other = owner(index as u16 + 1);
            if let Some(grant) = self.grants[index].get(&local.node) {
                self.ranges.accept_grant(local, other.node, grant);
            }
        }
        let requests = &self.requests;
        let third = |node: NodeAddr| requests.get(usize::from(node.index()) - 1);
        self.ranges.drop_accepted_grants(local, third);
        for (index, requests) in self.requests.iter().enumerate() {
            if let Some(request) = requests.open.get(&local.node) {
                let receiver = owner(index as u16 + 1);
                let run = self.ranges.addresses_to_grant(
                    local,
                    request.net,
                    request.count,
                    &self.assigned,
                );
                self.ranges.answer_request(local, receiver, request, run);
            }
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum TestStep {
    Assign,
    Request,
    ReceiveGrants,
    ReceiveRequests,
    /// Receives records from a third node, which can be older than the known ones. This happens after a restart in another
    /// partition.
    ReceiveOldRecords,
}

fn steps() -> impl Strategy<Value = Vec<(usize, usize, usize, TestStep)>> {
    let step = prop_oneof![
        1 => Just(TestStep::Assign),
        1 => Just(TestStep::Request),
        2 => Just(TestStep::ReceiveGrants),
        2 => Just(TestStep::ReceiveRequests),
        1 => Just(TestStep::ReceiveOldRecords),
    ];
    prop::collection::vec((0..NODES, 0..NODES, 0..NODES, step), 1..400)
}

proptest! {
    #[test]
    fn nodes_never_assign_the_same_address(prefix in 24..=29u8, steps in steps()) {
        let net = net(&format!("10.1.0.0/{prefix}"));
        let mut nodes: Vec<TestNode> = (0..NODES).map(|_| TestNode::default()).collect();
        let mut assigned = BTreeSet::new();
        for (node_index, from, third, step) in steps {
            let local = owner(node_index as u16 + 1);
            match step {
                TestStep::Assign => {
                    let node = &mut nodes[node_index];
                    if let Some(ip) = node.ranges.first_free(local, net, &node.assigned) {
                        prop_assert!(assigned.insert(ip), "{ip} twice");
                        node.assigned.insert(ip);
                    }
                }
                TestStep::Request if node_index != from => {
                    nodes[node_index].ranges.request(owner(from as u16 + 1), net, 1 + third as u32, None);
                }
                TestStep::Request => {}
                TestStep::ReceiveGrants => nodes[node_index].grants[from] = nodes[from].ranges.grants.clone(),
                TestStep::ReceiveRequests => {
                    nodes[node_index].requests[from] = nodes[from].ranges.requests.clone();
                }
                TestStep::ReceiveOldRecords => {
                    nodes[node_index].grants[from] = nodes[third].grants[from].clone();
                    nodes[node_index].requests[from] = nodes[third].requests[from].clone();
                }
            }
            nodes[node_index].process_messages(local);
        }
    }
}

/// Transfers addresses between two nodes, without message delays.
fn transfer(nodes: &mut [OwnedRanges], from: u16, to: u16, net: AppNet, count: u32) {
    let (owner_a, owner_b) = (owner(from), owner(to));
    let in_use = BTreeSet::new();
    let [from, to] = [from, to].map(|index| usize::from(index) - 1);
    nodes[to].request(owner_a, net, count, None);
    let request = nodes[to].requests.open[&owner_a.node].clone();
    let run = nodes[from].addresses_to_grant(owner_a, net, count, &in_use);
    nodes[from].answer_request(owner_a, owner_b, &request, run);
    // A repeated request has no effect.
    let before = nodes[from].clone();
    nodes[from].answer_request(owner_a, owner_b, &request, run);
    assert_eq!(nodes[from], before);
    let grant = nodes[from].grants[&owner_b.node].clone();
    nodes[to].accept_grant(owner_b, owner_a.node, &grant);
    let requests = nodes[to].requests.clone();
    nodes[from].drop_accepted_grants(owner_a, |_| Some(&requests));
    // A repeated grant has no effect.
    let before = nodes[to].clone();
    nodes[to].accept_grant(owner_b, owner_a.node, &grant);
    assert_eq!(nodes[to], before);
}

#[test]
fn completed_transfers_leave_no_state() {
    let net = net("10.1.0.0/16");
    let mut nodes = vec![OwnedRanges::default(); 1_000];
    for to in 2..=1_000 {
        transfer(&mut nodes, 1, to, net, 32);
    }
    let none = BTreeSet::new();
    for (index, node) in (1..).zip(&nodes) {
        assert!(node.grants.is_empty() && node.requests.open.is_empty());
        assert_eq!(node.owned.len(), 1);
        assert!(node.owned[&net].runs().count() <= 2);
        let free = count_addresses(&node.free_addresses(owner(index), net, &none));
        assert_eq!(free, if index == 1 { 65_533 - 999 * 32 } else { 32 });
    }
}

#[test]
fn grants_the_last_address_on_request() {
    let net = net("10.1.0.0/30");
    let mut nodes = vec![OwnedRanges::default(); 2];
    let none = BTreeSet::new();
    assert_eq!(nodes[1].first_free(owner(2), net, &none), None);
    transfer(&mut nodes, 1, 2, net, 5);
    let only = Some("10.1.0.2".parse().unwrap());
    assert_eq!(nodes[1].first_free(owner(2), net, &none), only);
    assert_eq!(nodes[0].first_free(owner(1), net, &none), None);
    // The first node has no free address now. Its answer closes the request.
    transfer(&mut nodes, 1, 2, net, 5);
    assert!(nodes[1].requests.open.is_empty());
}

#[test]
fn ignores_grants_to_an_earlier_generation() {
    let net = net("10.1.0.0/24");
    let mut founder = OwnedRanges::default();
    let mut next = OwnedRanges::default();
    next.request(owner(1), net, 1, None);
    let request = next.requests.open[&owner(1).node].clone();
    let run = founder.addresses_to_grant(owner(1), net, 1, &BTreeSet::new());
    founder.answer_request(owner(1), owner(2), &request, run);
    let grant = &founder.grants[&owner(2).node];
    let second = RangeOwner {
        generation: 2,
        ..owner(2)
    };
    next.accept_grant(second, owner(1).node, grant);
    assert!(next.owned.is_empty() && next.requests.open.len() == 1);
}
