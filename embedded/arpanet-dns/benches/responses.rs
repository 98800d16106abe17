//! Measures DNS responses per second over UDP on loopback: with catalogs of three sizes, and with and without the fast path.
//! For comparison, threads echo each datagram individually. Clients and servers share the machine.
//!
//! Run `cargo bench -p arpanet-dns`, optionally with the seconds for each measurement.

#![allow(clippy::unwrap_used, clippy::print_stdout, missing_docs)]

#[allow(dead_code)]
#[path = "../tests/integration/test_server/mod.rs"]
mod test_server;

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use arpanet_test_support::dns_load::DnsLoad;
use hickory_proto::op::{Edns, Message};
use hickory_proto::rr::RecordType;
use hickory_proto::rr::rdata::opt::EdnsOption;

use self::test_server::{TestServer, question};

const INSTANCES_PER_SERVICE: usize = 5;
const MAX_QUERIED_SERVICES: usize = 200;
/// The short timeout suffices, because queries are lost only in full buffers.
const LOAD: DnsLoad = DnsLoad {
    clients: 2,
    concurrent_queries: 64,
    timeout: Duration::from_millis(20),
};
/// The measurements alternate, so that other load on the machine affects all of them equally.
const ROUNDS: u32 = 5;
/// The EDNS option for padding (RFC 7830). Queries with any option take the full path.
const PADDING: u16 = 12;

fn main() {
    let seconds = std::env::args().find_map(|word| word.parse().ok());
    let round = Duration::from_secs(seconds.unwrap_or(10)) / ROUNDS;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let servers = [20, 2_000, 20_000].map(|count| (count, runtime.block_on(start_server(count))));

    let echo = start_echo();
    let mut cases = vec![("echo".to_owned(), echo, queries(20, None))];
    let mut padded = Edns::new();
    let padding = EdnsOption::Unknown(PADDING, vec![0]);
    padded.options_mut().insert(padding);
    for (services, server) in &servers {
        for (path, edns) in [("fast", Edns::new()), ("full", padded.clone())] {
            let instances = services * INSTANCES_PER_SERVICE;
            let title = format!("{instances} instances, {path} path");
            cases.push((title, server.at, queries(*services, Some(edns))));
        }
    }

    let mut rates = vec![Vec::new(); cases.len()];
    for _ in 0..ROUNDS {
        for ((_, server, queries), rates) in cases.iter().zip(&mut rates) {
            let is_valid = |response: &[u8]| {
                *server == echo || Message::from_vec(response).is_ok_and(|m| is_complete(&m))
            };
            rates.push(LOAD.measure(*server, queries, round, is_valid).unwrap());
        }
    }
    for ((title, ..), mut rates) in cases.iter().zip(rates) {
        rates.sort_by(f64::total_cmp);
        println!("{title:>27}: {:7.0} responses/s", rates[rates.len() / 2]);
    }
}

/// Starts a server with this number of services, and prints its costs. The memory includes the benchmark's own catalog.
async fn start_server(services: usize) -> TestServer {
    let (memory_before, start) = (resident_bytes(), Instant::now());
    let server = TestServer::new().await;
    let instances = services * INSTANCES_PER_SERVICE;
    for (number, ip) in (0..instances).zip(Ipv4Addr::new(10, 1, 0, 0)..) {
        let service = format!("s{}", number / INSTANCES_PER_SERVICE);
        server.catalog.instance(&service, &ip.to_string(), 80);
    }
    let last = name(services - 1);
    server.until(&last, RecordType::A, is_complete).await;
    let megabytes = (resident_bytes() - memory_before) / 1_000_000;
    let elapsed = start.elapsed();
    println!("{instances} instances: started in {elapsed:.0?}, {megabytes} MB");
    server
}

fn start_echo() -> SocketAddr {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    for _ in 0..2 {
        let socket = socket.try_clone().unwrap();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            loop {
                let (length, client) = socket.recv_from(&mut buffer).unwrap();
                socket.send_to(&buffer[..length], client).unwrap();
            }
        });
    }
    socket.local_addr().unwrap()
}

fn name(service: usize) -> String {
    format!("s{service}.service.consul.")
}

/// Encodes queries that are spread evenly over a catalog with this number of services.
fn queries(services: usize, edns: Option<Edns>) -> Vec<Vec<u8>> {
    let encode = |service| {
        let mut query = question(&name(service), RecordType::A);
        query.edns.clone_from(&edns);
        query.to_vec().unwrap()
    };
    let step = services.div_ceil(MAX_QUERIED_SERVICES);
    (0..services).step_by(step).map(encode).collect()
}

fn is_complete(response: &Message) -> bool {
    test_server::ips(response).len() == INSTANCES_PER_SERVICE
}

fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kibibytes = line.unwrap().trim().trim_end_matches(" kB");
    kibibytes.parse::<u64>().unwrap() * 1_024
}
