//! The costs of moving a volume, and of planning moves.

use std::hint::black_box;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;

use arpanet_endpoint::ExampleCluster;

use super::{Row, run_client, with_memory_growth};
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{LabHosts, time};
use crate::report::median;

const DATA: &str = "/var/lib/docker/volumes/bench/_data";
/// On the file system of the volumes.
const PIPE_TARGET: &str = "/var/lib/docker/pipe";
const PIPE_PORT: u16 = 7777;
const PLANS: usize = 51;

pub(super) fn measure(hosts: &LabHosts, rounds: u16) -> Outcome<[Row; 5]> {
    run_client(
        hosts,
        &format!(
            "docker run -d --name bench -v bench:/data --health-cmd true --stop-signal KILL arpanet2-lab sleep 3600; \
             head -c 1000000000 /dev/urandom | split -a 3 -b 1000000 - {DATA}/"
        ),
    )?;
    let (mut moves, mut growth) = (Vec::new(), 0.0);
    let (mut pipes, mut by_hand, mut sockets) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..rounds {
        let [from, to] = if round % 2 == 0 { [1, 2] } else { [2, 1] };
        let (piped, rest) = time_copy(hosts, to, || pipe(hosts, from, to))?;
        pipes.push(piped);
        by_hand.push(piped + rest);
        sockets.push(time_copy(hosts, to, || time(|| copy_over_socket(hosts, from, to)))?.0);
        let command = || hosts.arpanet2(3, &format!("move bench --volumes --to node{to}"));
        let (milliseconds, megabytes) = with_memory_growth(hosts, || time(command))?;
        moves.push(milliseconds);
        growth = f64::max(growth, megabytes);
    }
    run_client(hosts, "docker rm -f bench; docker volume rm bench")?;

    let clusters = [ExampleCluster::new(50, 5_000), ExampleCluster::new(5, 500)];
    let mut plans = [Vec::new(), Vec::new()];
    for _ in 0..PLANS {
        for (cluster, samples) in clusters.iter().zip(&mut plans) {
            samples.push(time(|| Ok(black_box(cluster.plan())))?);
        }
    }
    Ok([
        Row::new("Move of a container with a volume of 1 GB, ms", &moves)
            .compared_with("a `tar` pipe through `nc`", median(&pipes)),
        Row::new("The same, ms", &moves)
            .compared_with("the pipe, `sync` and `rm`", median(&by_hand)),
        Row::new("The same, ms", &moves)
            .compared_with("`tar` directly on a socket", median(&sockets)),
        Row::new("Move of 1 GB, growth of an agent's memory, MB", &[growth]),
        Row::new(
            "Plans of a drain and a rebalance for 50 nodes and 5,000 containers, ms",
            &plans[0],
        )
        .compared_with("5 and 500", median(&plans[1])),
    ])
}

/// Returns the milliseconds that `transfer` reports, and those for the sync and for a deletion.
fn time_copy(
    hosts: &LabHosts,
    to: u8,
    transfer: impl FnOnce() -> Outcome<f64>,
) -> Outcome<(f64, f64)> {
    hosts.shell(to, &format!("mkdir {PIPE_TARGET}; sync"))?;
    let transferred = transfer()?;
    // The copy stands for the original, which the move still needs.
    let rest = time(|| hosts.shell(to, &format!("sync -f {PIPE_TARGET}; rm -r {PIPE_TARGET}")))?;
    Ok((transferred, rest))
}

/// Returns the milliseconds of the pipe that an operator would type. It neither verifies nor syncs the copy.
fn pipe(hosts: &LabHosts, from: u8, to: u8) -> Outcome<f64> {
    let address = format!("10.255.0.{to} {PIPE_PORT}");
    let receive = format!("timeout 120 nc -dl {address} | tar -xpC {PIPE_TARGET}");
    let wait = format!("until ss -ltn | grep -q :{PIPE_PORT}; do sleep 0.01; done");
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| hosts.shell(to, &receive));
        hosts.run(to, &["timeout", "10", "sh", "-c", &wait])?;
        time(|| {
            hosts.shell(from, &format!("tar -cC {DATA} . | nc -N {address}"))?;
            reader.join().map_err(|_| Failure::new("tar has failed"))?
        })
    })
}

/// Gives two processes of `tar` the ends of one TCP connection, which is the least work that a copy over the overlay can do.
fn copy_over_socket(hosts: &LabHosts, from: u8, to: u8) -> Outcome<()> {
    let listener = hosts
        .namespace(to)?
        .run(|| TcpListener::bind((Ipv4Addr::new(10, 255, 0, to), 0)))??;
    let address = listener.local_addr()?;
    let output = hosts
        .namespace(from)?
        .run(|| TcpStream::connect(address))??;
    let tar =
        |host: u8, arguments: &[&str]| hosts.lab.command(&format!("node{host}"), 0, arguments);
    let reader = tar(to, &["tar", "-xpC", PIPE_TARGET])?
        .stdin(OwnedFd::from(listener.accept()?.0))
        .spawn()?;
    let writer = tar(from, &["tar", "-cC", DATA, "."])?
        .stdout(OwnedFd::from(output))
        .spawn()?;
    for mut child in [writer, reader] {
        child
            .wait()?
            .success()
            .then_some(())
            .ok_or_else(|| Failure::new("tar has failed"))?;
    }
    Ok(())
}
