//! Time to create a cluster, which is one Argon2id hash, and to join one on loopback, with the default parameters.
//!
//! `cargo bench -p arpanet-join --bench kdf`

#![allow(clippy::unwrap_used, clippy::print_stdout, missing_docs)]

#[allow(dead_code)]
#[path = "../tests/integration/test_seed/mod.rs"]
mod test_seed;

use std::time::{Duration, Instant};

use arpanet_core::admission::{Admission, Seed};
use arpanet_core::roster::Role;
use arpanet_join::{JoinAdmission, JoinConfig, KdfParams, NodeIdentity};
use test_seed::{PASSWORD, info, join, password, serve};

const ROUNDS: u8 = 20;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let secret = password(PASSWORD);
    let node_info = info("0.1", "one", Role::Boot);
    let mut create_times = Vec::new();
    let mut join_times = Vec::new();
    for round in 0..ROUNDS {
        let seed = admission();
        let started = Instant::now();
        let membership = seed.create_cluster(&secret, &node_info).await.unwrap();
        create_times.push(started.elapsed());
        serve(&seed, &membership).await.unwrap();
        let seed_address = Seed::new(node_info.node, seed.local_addr().unwrap());
        let joining_node = info(&format!("0.{}", round + 2), "two", Role::Server);
        let joiner = admission();
        let started = Instant::now();
        join(&joiner, &joining_node, seed_address).await.unwrap();
        join_times.push(started.elapsed());
    }
    println!("{:?}, median (worst) of {ROUNDS}", KdfParams::default());
    println!("  create {}", format_median_and_worst(create_times));
    println!("  join   {}", format_median_and_worst(join_times));
}

fn admission() -> JoinAdmission {
    let config = JoinConfig::default().listen("127.0.0.1:0".parse().unwrap());
    JoinAdmission::new(config.udp_port(40000), NodeIdentity::generate().unwrap())
}

fn format_median_and_worst(mut times: Vec<Duration>) -> String {
    times.sort();
    let [median, max] = [times[times.len() / 2], times[times.len() - 1]];
    format!("{} ms ({} ms)", median.as_millis(), max.as_millis())
}
