//! Measures throughput, latency and memory of the userspace tunnel, compared with the unencrypted link.
//!
//! Run `cargo bench -p arpanet-wireguard` as root; it creates two network namespaces. The first argument is the duration of
//! each stream in seconds, the second one the number of threads per direction.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::print_stderr,
    missing_docs
)]

#[allow(dead_code)]
#[path = "../tests/integration/tunnel_pair/mod.rs"]
mod tunnel_pair;

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use tunnel_pair::{TunnelHost, echo, tcp_connection_to, tunnel_pair_with_threads};

/// Default duration of a stream in seconds.
const SECONDS: u64 = 5;
/// Start of a stream that is not measured, while TCP increases its speed.
const WARM_UP: Duration = Duration::from_millis(500);
const ROUND_TRIPS: usize = 2_000;
const BLOCK: usize = 128 << 10;

fn main() {
    let mut numbers = std::env::args().filter_map(|arg| arg.parse::<u64>().ok());
    let seconds = numbers.next().unwrap_or(SECONDS);
    let threads = numbers.next().map_or(1, |threads| threads as usize);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let start = resident_kib();
    let (a, b) = runtime.block_on(tunnel_pair_with_threads(threads));
    echo(&a, &b);
    let idle = resident_kib();
    let length = Duration::from_secs(seconds);
    let before = resident_kib();
    println!(
        "TCP, {seconds} s per test, both ends on this machine, {threads} threads per direction"
    );
    for streams in [1, 4] {
        let link = gbits_per_second(&a, &b, b.underlay, streams, length);
        let start = cpu_time();
        let tunnel = gbits_per_second(&a, &b, b.overlay, streams, length);
        let used = cpu_time() - start;
        println!("  link            {link:6.2} Gbit/s, {streams} streams");
        println!(
            "  tunnel          {tunnel:6.2} Gbit/s, {:.3} of the link, {:.2} CPU seconds per Gbit",
            tunnel / link,
            used.as_secs_f64() / (tunnel * (length + WARM_UP).as_secs_f64())
        );
    }
    let after = resident_kib();
    if disable_segmentation(&a) && disable_segmentation(&b) {
        let without_offload = gbits_per_second(&a, &b, b.overlay, 1, length);
        println!(
            "  tunnel          {without_offload:6.2} Gbit/s without UDP segmentation offload, as with most network cards"
        );
    }
    let (inside, outside) = (round_trip(&a, &b, true), round_trip(&a, &b, false));
    println!("round trip of a datagram, median of {ROUND_TRIPS}");
    println!("  link            {:6.1} µs", micros(outside));
    println!(
        "  tunnel          {:6.1} µs, {:.1} times the link",
        micros(inside),
        inside.as_secs_f64() / outside.as_secs_f64()
    );
    let kib = |more: u64, less: u64| more.saturating_sub(less) / 2;
    println!("resident memory per tunnel; this process has two");
    println!("  idle            {:6} KiB", kib(idle, start));
    println!("  added by load   {:6} KiB", kib(after, before));
    println!("  whole process   {:6} KiB", resident_kib());
    println!("{:?}", a.tunnel());
    println!("{:?}", b.tunnel());
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

/// Returns the total throughput of several TCP connections.
fn gbits_per_second(
    from: &TunnelHost,
    to: &TunnelHost,
    addr: Ipv4Addr,
    streams: usize,
    length: Duration,
) -> f64 {
    let connections: Vec<_> = (0..streams)
        .map(|_| tcp_connection_to(from, to, addr))
        .collect();
    std::thread::scope(|scope| {
        let one = |connection| move || stream(connection, length);
        let running: Vec<_> = connections
            .into_iter()
            .map(|connection| scope.spawn(one(connection)))
            .collect();
        running.into_iter().map(|one| one.join().unwrap()).sum()
    })
}

fn stream((mut client, mut server): (TcpStream, TcpStream), length: Duration) -> f64 {
    let stop = client.try_clone().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let block = vec![0x5A; BLOCK];
            while client.write_all(&block).is_ok() {}
        });
        let mut block = vec![0; BLOCK];
        let warm_up_start = Instant::now();
        while warm_up_start.elapsed() < WARM_UP {
            assert!(server.read(&mut block).unwrap() > 0);
        }
        let (start, mut bytes) = (Instant::now(), 0_u64);
        while start.elapsed() < length {
            bytes += server.read(&mut block).unwrap() as u64;
        }
        let rate = bytes as f64 * 8.0 / start.elapsed().as_secs_f64() / 1e9;
        stop.shutdown(Shutdown::Both).unwrap();
        // Reads the remaining data, because the sender would block otherwise.
        while matches!(server.read(&mut block), Ok(read) if read > 0) {}
        rate
    })
}

/// Returns the median round trip of a datagram.
fn round_trip(from: &TunnelHost, to: &TunnelHost, inside: bool) -> Duration {
    let (here, there) = if inside {
        (from.overlay, to.overlay)
    } else {
        (from.underlay, to.underlay)
    };
    let (client, server) = (from.bind(here, 0), to.bind(there, 0));
    client.connect(server.local_addr().unwrap()).unwrap();
    let mut times: Vec<_> = std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut buffer = [0; 64];
            for _ in 0..ROUND_TRIPS {
                let (length, source) = server.recv_from(&mut buffer).unwrap();
                server.send_to(&buffer[..length], source).unwrap();
            }
        });
        let round = |_| {
            let start = Instant::now();
            client.send(&[0; 56]).unwrap();
            client.recv(&mut [0; 64]).unwrap();
            start.elapsed()
        };
        (0..ROUND_TRIPS).map(round).collect()
    });
    times.sort_unstable();
    times[ROUND_TRIPS / 2]
}

/// Disables UDP segmentation offload. Returns `false` if ethtool is not installed.
fn disable_segmentation(host: &TunnelHost) -> bool {
    let ethtool = || {
        Command::new("ethtool")
            .args(["-K", "eth0", "tx-udp-segmentation", "off"])
            .status()
    };
    match host.net.namespace().run(ethtool).unwrap() {
        Ok(status) => status.success(),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            eprintln!(
                "ethtool is not installed; skipping the test without UDP segmentation offload"
            );
            false
        }
        Err(error) => panic!("{error}"),
    }
}

/// Returns the resident memory of this process, in KiB.
fn resident_kib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Returns the CPU time of this process, including the kernel's part.
fn cpu_time() -> Duration {
    let usage = nix::sys::resource::getrusage(nix::sys::resource::UsageWho::RUSAGE_SELF).unwrap();
    let times = [usage.user_time(), usage.system_time()];
    let micros: i64 = times
        .iter()
        .map(nix::sys::time::TimeValLike::num_microseconds)
        .sum();
    Duration::from_micros(micros.unsigned_abs())
}
