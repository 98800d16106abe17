//! Traces of names and packets.

use proptest::prelude::*;

use super::*;

fn ip(text: &str) -> Ipv4Addr {
    text.parse().unwrap()
}

fn node(text: &str) -> NodeAddr {
    text.parse().unwrap()
}

/// Creates two isolated networks and a flat one on the nodes 0.1 and 0.2, as seen by 0.1.
fn snapshot() -> NetworkSnapshot {
    let mut snapshot = NetworkSnapshot::new(node("0.1"));
    snapshot.members.insert(node("0.2"), MemberState::Alive);
    let mut peer = PeerStatus::new(node("0.2"), PeerState::Up);
    peer.endpoint = Some(([192, 168, 8, 121], 51820).into());
    snapshot.peers.insert(node("0.2"), peer);
    for (addr, at) in [
        ("10.1.0.1/16", "0.1"),
        ("10.1.0.2/16", "0.2"),
        ("10.2.0.1/16", "0.1"),
        ("10.2.0.2/16", "0.2"),
        ("10.3.0.1/8", "0.1"),
        ("10.3.0.2/8", "0.2"),
    ] {
        snapshot.add_container(addr.parse().unwrap(), node(at), "c".parse().unwrap());
    }
    snapshot
}

const ADDRESSES: [&str; 10] = [
    "10.1.0.1",
    "10.1.0.2",
    "10.2.0.1",
    "10.2.0.2",
    "10.3.0.1",
    "10.3.0.2",
    "10.255.0.1",
    "10.255.0.2",
    "10.254.0.2",
    "10.253.0.1",
];

fn stopping_stage(snapshot: &NetworkSnapshot, from: &str, to: &str) -> Option<TraceStage> {
    let steps = trace_packet(snapshot, ip(from), ip(to));
    let last = steps.last().unwrap();
    (last.outcome == StepOutcome::Stops).then_some(last.stage)
}

#[test]
fn isolates_application_networks() {
    let snapshot = snapshot();
    let group = |end: &str| {
        end.split('.')
            .nth(1)
            .filter(|net| ["1", "2"].contains(net))
            .map(str::to_owned)
    };
    for from in ADDRESSES {
        for to in ADDRESSES {
            let expected = (group(from) != group(to)).then_some(TraceStage::Rule);
            assert_eq!(
                stopping_stage(&snapshot, from, to),
                expected,
                "{from} to {to}"
            );
        }
    }
}

#[test]
fn names_the_missing_part() {
    let (from, to) = ("10.1.0.1", "10.1.0.2");
    let mut one = snapshot();
    one.claims.remove(&ip(to));
    assert_eq!(stopping_stage(&one, from, to), Some(TraceStage::Claim));
    assert_eq!(
        stopping_stage(&one, from, "8.8.8.8"),
        Some(TraceStage::Claim)
    );
    let mut one = snapshot();
    one.attached.remove(&ip(from));
    assert_eq!(stopping_stage(&one, from, to), Some(TraceStage::Attachment));
    assert_eq!(stopping_stage(&one, to, from), Some(TraceStage::Attachment));
    let mut one = snapshot();
    one.members.insert(node("0.2"), MemberState::Down);
    assert_eq!(stopping_stage(&one, from, to), Some(TraceStage::Member));
    one.members.remove(&node("0.2"));
    assert_eq!(stopping_stage(&one, from, to), Some(TraceStage::Member));
    for state in [PeerState::Connecting, PeerState::Down] {
        let mut one = snapshot();
        one.peers
            .insert(node("0.2"), PeerStatus::new(node("0.2"), state));
        assert_eq!(stopping_stage(&one, from, to), Some(TraceStage::Connection));
        assert_eq!(stopping_stage(&one, from, "10.1.0.1"), None);
    }
    let mut one = snapshot();
    one.peers.clear();
    assert_eq!(stopping_stage(&one, from, to), Some(TraceStage::Connection));
}

#[test]
fn reports_connections_between_other_nodes_as_unknown() {
    let mut snapshot = snapshot();
    snapshot.local_node = node("0.3");
    snapshot.attached.clear();
    let steps = trace_packet(&snapshot, ip("10.1.0.1"), ip("10.1.0.2"));
    let last = steps.last().unwrap();
    assert_eq!(
        (last.stage, last.outcome),
        (TraceStage::Connection, StepOutcome::Unknown)
    );
}

fn instance(service: &str, ip: &str, net: Option<&str>, health: Health) -> Instance {
    let id = format!("{service}-{ip}").parse().unwrap();
    let (service, ip) = (service.parse().unwrap(), ip.parse().unwrap());
    Instance::new(id, service, ip, 80, node("0.1"))
        .in_net(net.map(|net| net.parse().unwrap()))
        .health(health)
}

#[test]
fn resolves_names_to_healthy_instances_nearby() {
    let (red, blue) = (Some("10.1.0.0/16"), Some("10.2.0.0/16"));
    let all = [
        instance("web", "10.1.0.1", red, Health::Critical),
        instance("web", "10.2.0.1", blue, Health::Passing),
        instance("web", "10.1.0.2", red, Health::Passing),
        instance("ill", "10.1.0.3", red, Health::Suspended),
        instance("db", "10.2.0.4", blue, Health::Passing).aliases(vec!["db".parse().unwrap()]),
    ];
    let net = |text: Option<&str>| text.map(|net| net.parse().unwrap());
    let chosen = |name: &str, from| trace_name(name, net(from), &all).1;
    assert_eq!(chosen("web", red), Some(ip("10.1.0.2")));
    assert_eq!(chosen("web", blue), Some(ip("10.2.0.1")));
    assert_eq!(chosen("web", Some("10.9.0.0/16")), Some(ip("10.2.0.1")));
    let stage = |name: &str| trace_name(name, None, &all).0.last().unwrap().stage;
    assert_eq!(
        (chosen("ill", red), stage("ill")),
        (None, TraceStage::Health)
    );
    assert_eq!(
        (chosen("none", red), stage("none")),
        (None, TraceStage::Name)
    );
    // Container names are visible in their network and to hosts.
    assert_eq!(chosen("db", red), None);
    assert_eq!(chosen("db", blue), Some(ip("10.2.0.4")));
    assert_eq!(chosen("db", None), Some(ip("10.2.0.4")));
}

#[test]
fn names_each_address_once() {
    let service = |ip| instance("web", ip, None, Health::Suspended);
    let alias =
        |ip| instance("aliases", ip, None, Health::Suspended).aliases(vec!["web".parse().unwrap()]);
    let all = [service("10.1.0.1"), service("10.1.0.2"), alias("10.1.0.1")];
    let (steps, _) = trace_name("web", None, &all);
    let counts = steps
        .iter()
        .map(|step| step.finding.matches("10.1.0.1").count());
    assert_eq!(Vec::from_iter(counts), [1, 1], "{steps:?}");
}

#[test]
fn resolves_the_closest_spelling() {
    let (red, blue) = (Some("10.1.0.0/16"), Some("10.2.0.0/16"));
    let container = |name: &str, ip, net, health| {
        instance("aliases", ip, net, health).with_exact_aliases(vec![name.parse().unwrap()])
    };
    let all = [
        container("my-db", "10.1.0.1", red, Health::Passing),
        container("my_db", "10.1.0.2", red, Health::Passing),
        container("my_db", "10.2.0.1", blue, Health::Passing),
        container("a-b", "10.1.0.3", red, Health::Passing),
        container("a_b", "10.1.0.4", red, Health::Suspended),
    ];
    let chosen =
        |name, from: Option<&str>| trace_name(name, from.map(|net| net.parse().unwrap()), &all).1;
    assert_eq!(chosen("my-db", red), Some(ip("10.1.0.1")));
    assert_eq!(chosen("My_DB", red), Some(ip("10.1.0.2")));
    assert_eq!(chosen("my-db", blue), Some(ip("10.2.0.1")));
    assert_eq!(chosen("a_b", red), None);
}

proptest! {
    /// Isolation must be symmetric, because a connection needs both directions.
    #[test]
    fn isolation_is_symmetric(from in 0..ADDRESSES.len(), to in 0..ADDRESSES.len(), isolation in any::<bool>()) {
        let mut snapshot = snapshot();
        snapshot.isolation = isolation;
        let (there, back) = (stopping_stage(&snapshot, ADDRESSES[from], ADDRESSES[to]), stopping_stage(&snapshot, ADDRESSES[to], ADDRESSES[from]));
        prop_assert_eq!(there, back);
    }
}
