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
const PLANS: usize = 51;

pub(super) fn measure(hosts: &LabHosts, rounds: u16) -> Outcome<[Row; 4]> {
    run_client(
        hosts,
        &format!(
            "docker run -d --name bench -v bench:/data --health-cmd true --stop-signal KILL arpanet2-lab sleep 3600; \
             head -c 1000000000 /dev/urandom | split -a 3 -b 1000000 - {DATA}/"
        ),
    )?;
    let (mut moves, mut pipes, mut by_hand, mut growth) = (Vec::new(), Vec::new(), Vec::new(), 0.0);
    for round in 0..rounds {
        let [from, to] = if round % 2 == 0 { [1, 2] } else { [2, 1] };
        hosts.shell(to, &format!("mkdir {PIPE_TARGET}; sync"))?;
        let piped = time(|| pipe(hosts, from, to))?;
        // The copy stands for the original, which the move still needs.
        let rest =
            time(|| hosts.shell(to, &format!("sync -f {PIPE_TARGET}; rm -r {PIPE_TARGET}")))?;
        pipes.push(piped);
        by_hand.push(piped + rest);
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
            .compared_with("a `tar` pipe", median(&pipes)),
        Row::new("The same, ms", &moves)
            .compared_with("the pipe, `sync` and `rm`", median(&by_hand)),
        Row::new("Move of 1 GB, growth of an agent's memory, MB", &[growth]),
        Row::new(
            "Plans of a drain and a rebalance for 50 nodes and 5,000 containers, ms",
            &plans[0],
        )
        .compared_with("5 and 500", median(&plans[1])),
    ])
}

/// Connects two processes of `tar` directly by a TCP connection over the overlay. They neither verify nor sync the copy.
fn pipe(hosts: &LabHosts, from: u8, to: u8) -> Outcome<()> {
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
