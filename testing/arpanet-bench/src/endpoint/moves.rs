//! The costs of moving a volume, and of planning moves.

use std::hint::black_box;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arpanet_endpoint::ExampleCluster;

use super::{
    FIXTURES, Row, create_cluster, run_client, start_pgbench, wait_for_postgres, with_memory_growth,
};
use crate::comparison::format_table;
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{LabHosts, time};
use crate::report::{Machine, median};

const DATA: &str = "/var/lib/docker/volumes/bench/_data";
/// On the file system of the volumes.
const PIPE_TARGET: &str = "/var/lib/docker/pipe";
const PIPE_PORT: u16 = 7777;
const PLANS: usize = 51;
/// The size of a database for each unit of the scale of `pgbench`.
const MEGABYTES_PER_SCALE: u32 = 15;
/// The time in which `pgbench` fills the buffers of the database.
const WARM_UP_TIME: Duration = Duration::from_secs(10);
/// Changes a block in each of two files, ten times per second.
const WRITER: &str = "while sleep 0.1; do for file in /data/0000 /data/0001; do \
    head -c 8192 /dev/urandom | dd of=$file bs=8k seek=$((RANDOM % 100)) conv=notrunc 2>/dev/null; done; done";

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

/// The results of one build.
pub(crate) struct Stops {
    version: String,
    /// The titles of the rows, with their samples.
    rows: Vec<(String, Vec<f64>)>,
}

/// Measures how long moves stop containers that write to volumes of this size.
pub(crate) fn measure_stops(
    hosts: &Arc<LabHosts>,
    packages: &Path,
    megabytes: u32,
    rounds: u16,
) -> Outcome<Stops> {
    // The disks of the lab can be in memory.
    let disk = tempfile::tempdir_in("/var/tmp")?;
    let path = disk.path().display();
    for host in [1, 2] {
        let script =
            format!("mkdir {path}/{host} && mount --bind {path}/{host} /var/lib/docker/volumes");
        hosts.shell(host, &script)?;
    }
    create_cluster(hosts, packages)?;
    let kind = hosts.shell(1, &format!("findmnt -no FSTYPE -T {path}"))?;
    let run = "docker run -d -l 'arpanet.node=!node3' --health-cmd true";
    let mut rows = Vec::new();
    let mut add = |subject: String, [stops, totals]: [Vec<f64>; 2]| {
        rows.push((format!("Stop with {subject}, on {kind}, ms"), stops));
        rows.push(("Its whole move, ms".to_owned(), totals));
    };
    for files in [megabytes, 2] {
        run_client(
            hosts,
            &format!(
                "{run} --name files -v bench:/data --stop-signal KILL arpanet2-lab sh -c 'until [ -e /data/full ]; do sleep 0.1; done; {WRITER}'"
            ),
        )?;
        let (bytes, host) = (u64::from(megabytes) * 1_000_000, host_of(hosts, "files")?);
        let size = bytes / u64::from(files);
        hosts.shell(host, &format!("cd {DATA} && head -c {bytes} /dev/urandom | split -d -a 4 -b {size} - '' && touch full"))?;
        let samples = time_moves(hosts, "files", rounds, || hosts.shell(1, "sync").map(drop))?;
        add(format!("{megabytes} MB in {files} files"), samples);
        run_client(hosts, "docker rm -f files; docker volume rm bench")?;
    }

    hosts.shell(1, &format!("'{FIXTURES}/shop/import-images'"))?;
    run_client(
        hosts,
        &format!(
            "{run} --name database -v bench:/var/lib/postgresql/data --stop-signal INT --stop-timeout 120 postgres"
        ),
    )?;
    wait_for_postgres(hosts)?;
    let scale = megabytes.div_ceil(MEGABYTES_PER_SCALE);
    run_client(
        hosts,
        &format!("docker exec database pgbench -U postgres -q -i -s {scale} postgres"),
    )?;
    let samples = time_moves(hosts, "database", rounds, || {
        wait_for_postgres(hosts)?;
        start_pgbench(hosts)?;
        std::thread::sleep(WARM_UP_TIME);
        Ok(())
    })?;
    add(
        format!("{megabytes} MB of PostgreSQL under `pgbench`"),
        samples,
    );
    run_client(hosts, "docker rm -f database; docker volume rm bench")?;
    let version = hosts.version(&hosts.arpanet2, "arpanet2 ")?;
    Ok(Stops { version, rows })
}

/// Returns the table that compares a build with the previous release.
pub(crate) fn format_stops(
    own: &Stops,
    previous: &Stops,
    machine: &Machine,
    rounds: u16,
) -> String {
    let pairs = own.rows.iter().zip(&previous.rows);
    let rows = Vec::from_iter(pairs.map(|((title, samples), (_, earlier))| {
        Row::new(title, samples).compared_with("the previous release", median(earlier))
    }));
    let table = format_table("`move --volumes`", &rows, machine, rounds);
    format!(
        "{table}\nVersions: arpanet2 {} and {}.\n",
        own.version, previous.version
    )
}

/// Returns which of the first two hosts has a container.
fn host_of(hosts: &LabHosts, name: &str) -> Outcome<u8> {
    let listed = hosts.docker(1, &format!("ps -q --filter name=^{name}$"))?;
    Ok(if listed.is_empty() { 2 } else { 1 })
}

/// Moves a container between the first two hosts. Returns the milliseconds from its stop signal to its next start, and those of the commands.
fn time_moves(
    hosts: &LabHosts,
    name: &str,
    rounds: u16,
    prepare: impl Fn() -> Outcome<()>,
) -> Outcome<[Vec<f64>; 2]> {
    let (mut stops, mut totals) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        prepare()?;
        let (from, since) = (host_of(hosts, name)?, hosts.shell(1, "date +%s.%N")?);
        let to = 3 - from;
        totals.push(time(|| {
            hosts.arpanet2(3, &format!("move {name} --volumes --to node{to}"))
        })?);
        let first_event = |host: u8, event: &str| -> Outcome<f64> {
            let script = format!(
                "docker events --since {since} --until $(date +%s.%N) -f event={event} --format '{{{{.Actor.Attributes.name}}}} {{{{.TimeNano}}}}' \
                 | sed -n 's/^{name} //p' | head -n 1"
            );
            Ok(hosts.shell(host, &script)?.parse()?)
        };
        stops.push((first_event(to, "start")? - first_event(from, "kill")?) / 1e6);
    }
    Ok([stops, totals])
}
