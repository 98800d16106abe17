//! Measures traffic and convergence of clusters with 100, 1,000 and 5,000 nodes and 20 services each, in virtual time
//! on a simulated network (latency 0.1 to 0.9 ms).
//!
//! The engines start in a converged state and share it (`arpanet_gossip::engine::converged_cluster`), so that 5,000
//! fit into one process.
//!
//! `cargo bench -p arpanet-gossip --bench scale`, optionally followed by numbers of nodes

#![allow(clippy::unwrap_used, clippy::print_stdout, missing_docs)]

#[path = "../tests/integration/nodes/mod.rs"]
mod nodes;
#[path = "../tests/integration/simulation/world.rs"]
mod world;

use std::time::Instant;

use self::world::{GossipWorld, ms, secs};

const SERVICES: u16 = 20;

fn main() {
    let mut sizes: Vec<u16> = std::env::args()
        .filter_map(|word| word.parse().ok())
        .collect();
    if sizes.is_empty() {
        sizes = if cfg!(debug_assertions) {
            vec![50]
        } else {
            vec![100, 1_000, 5_000]
        };
    }
    for nodes in sizes {
        measure(nodes);
    }
}

fn measure(nodes: u16) {
    let started_at = Instant::now();
    let mut world = GossipWorld::converged(1, nodes, SERVICES);
    println!(
        "{nodes} nodes, {} instances (created in {:.0?}, {} MB in total)",
        u32::from(nodes) * u32::from(SERVICES),
        started_at.elapsed(),
        resident_bytes() / 1_000_000
    );
    world.run(secs(2));
    let before = traffic(&world);
    world.run(secs(10));
    print_traffic("idle", &world, &before, 10);

    measure_first_contact(nodes);

    let before = traffic(&world);
    world.step = ms(1);
    world.publish(2, "web", "1");
    let replicated = world.wait_for_record(secs(10), 2, "web", "1");
    world.step = ms(10);
    world.run(secs(2));
    print_traffic("one change", &world, &before, 2);
    println!("    replicated after {replicated:.0?}");

    let before = traffic(&world);
    let killed_at = world.now;
    world.kill(3);
    let down = world.wait_until_down(secs(30), &world.running(), 3);
    world.run(secs(3));
    print_traffic(
        "one failure",
        &world,
        &before,
        (world.now - killed_at).as_secs(),
    );
    println!("    detected by all nodes after {down:.1?}");

    let before = traffic(&world);
    let restarted_at = world.now;
    world.restart(3);
    let expected = usize::from(nodes) * usize::from(SERVICES) + 1;
    let synchronized = world.run_until(secs(60), "synchronized", |world| {
        world.hosts[&3].is_synced.is_some() && world.hosts[&3].records.len() >= expected
    });
    world.run_until(secs(60), "all alive", GossipWorld::all_count_alive);
    let alive = world.now - restarted_at;
    world.run(secs(5));
    print_traffic(
        "one restart",
        &world,
        &before,
        (world.now - restarted_at).as_secs(),
    );
    println!("    all records after {synchronized:.1?}, alive on all nodes after {alive:.1?}");

    measure_join(&mut world, nodes);

    let span = if nodes > 1_000 { 20 } else { 60 };
    let (before, downs) = (traffic(&world), world.down_count());
    world.loss = 0.01;
    for second in 0..span {
        let value = second.to_string();
        world.publish(2 + second % nodes, "web", &value);
        world.run(secs(1));
    }
    print_traffic(
        "1 % packet loss, one change per second",
        &world,
        &before,
        span.into(),
    );
    println!(
        "    false removals in {span} s: {}",
        world.down_count() - downs
    );
    println!(
        "    ({:.0?} of real time, {} MB)",
        started_at.elapsed(),
        resident_bytes() / 1_000_000
    );
}

/// Measures the additional traffic while all nodes of a cluster establish their first links, as after a simultaneous
/// start.
fn measure_first_contact(nodes: u16) {
    let mut world = GossipWorld::converged_without_links(1, nodes, SERVICES);
    world.run(secs(2));
    let before = traffic(&world);
    world.run(secs(5));
    print_traffic("first links between all nodes", &world, &before, 5);
}

/// Measures the join of a node without any state.
fn measure_join(world: &mut GossipWorld, nodes: u16) {
    let (before, started_at) = (traffic(world), world.now);
    world.join(nodes + 1, 1);
    let admitted = world.now - started_at;
    // The restarted node has not republished its records.
    let expected = usize::from(nodes - 1) * usize::from(SERVICES);
    world.run_until(secs(60), "synchronized", |world| {
        world.hosts[&(nodes + 1)].records.len() >= expected
    });
    let synchronized = world.now - started_at;
    world.run_until(secs(60), "all alive", GossipWorld::all_count_alive);
    let seen = world.now - started_at;
    world.run(secs(5));
    print_traffic(
        "one join",
        world,
        &before,
        (world.now - started_at).as_secs(),
    );
    let [.., anti_entropy, repair, _] = traffic_since(world, &before);
    println!(
        "    ready after {admitted:.1?}, all records after {synchronized:.1?}, alive on all nodes after {seen:.1?}; {} KB of digests \
         and {} KB of records in total",
        anti_entropy / 1_000,
        repair / 1_000
    );
}

/// Sent bytes including IP and UDP headers, in the order of [`PURPOSES`].
type Traffic = [u64; PURPOSES.len()];
const PURPOSES: [&str; 6] = [
    "probes",
    "gossip",
    "changes",
    "anti-entropy",
    "repair",
    "other",
];

fn traffic(world: &GossipWorld) -> Traffic {
    let mut total = Traffic::default();
    for node in world.running() {
        let sent = world.engine(node).traffic();
        let counts = [
            sent.probes,
            sent.gossip,
            sent.changes,
            sent.anti_entropy,
            sent.repair,
            sent.other,
        ];
        for (sum, count) in total.iter_mut().zip(counts) {
            *sum += count.bytes + 28 * count.datagrams;
        }
    }
    total
}

fn traffic_since(world: &GossipWorld, before: &Traffic) -> Traffic {
    let now = traffic(world);
    std::array::from_fn(|index| now[index].saturating_sub(before[index]))
}

fn print_traffic(what: &str, world: &GossipWorld, before: &Traffic, seconds: u64) {
    let rates =
        traffic_since(world, before).map(|bytes| bytes / seconds / world.hosts.len() as u64);
    let parts = PURPOSES.iter().zip(rates);
    let parts: Vec<String> = parts.map(|(name, rate)| format!("{name} {rate}")).collect();
    let total: u64 = rates.iter().sum();
    println!("  {what}: {total} B/s/node ({})", parts.join(", "));
}

/// Returns the resident memory of this process.
fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<u64>().ok());
    kilobytes.unwrap_or(0) * 1_024
}
