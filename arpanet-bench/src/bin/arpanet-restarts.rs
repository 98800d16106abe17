//! Measures what a container notices while the agent of its host restarts: failed lookups, and pauses of TCP connections to another host.
//!
//! `arpanet-restarts PROGRAM...` needs root and Docker, and prints a table with one row per program and kind of restart.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

#[path = "../page.rs"]
mod page;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use arpanet_cli::block_on;
use arpanet_lab::{HostSupervisorCommand, Lab, LabConfig};
use arpanet_netlink::Namespace;
use clap::Parser;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};

/// Each host has its own copy, which an upgrade replaces.
const PROGRAM: &str = "/var/lib/bin/arpanet2";
const END_AGENT: &str = "pid=$(cat /run/arpanet2/agent.lock); kill -$SIGNAL $pid; while grep -qs '^State:.[^Z]' /proc/$pid/status; do :; done";
/// Interval between lookups, and between the bytes of a connection.
const INTERVAL: Duration = Duration::from_millis(10);
/// The default of glibc.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
const UPSTREAM_DELAY: Duration = Duration::from_millis(20);
/// Time before and after a restart that belongs to its measurement.
const MARGIN: Duration = Duration::from_millis(1500);
const CONTAINER_IPS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 1, 0, 5), Ipv4Addr::new(10, 1, 0, 6)];

#[derive(Debug, Parser)]
struct RestartArgs {
    /// The number of restarts of each kind
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// The WireGuard implementation
    #[arg(long, default_value = "user")]
    tunnel: String,
    /// Also write the table into this page
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
    /// Builds of arpanet2
    #[arg(required = true)]
    programs: Vec<PathBuf>,
}

/// Two nodes with one container each. Dropping it removes the hosts.
struct HostPair(Lab);

impl HostPair {
    fn start(program: &Path, tunnel: &str) -> Self {
        let directory =
            std::env::temp_dir().join(format!("arpanet-restarts-{}", std::process::id()));
        let supervisor = HostSupervisorCommand::new(program, ["host-supervisor"]);
        let config = LabConfig::new(directory, supervisor).docker(true);
        let hosts = Self(block_on(Lab::up(config, 2)).unwrap());
        hosts.shell("node1", "echo nameserver 192.168.8.121 > /etc/resolv.conf");
        for (host, start) in [
            ("node1", "boot 0.1 Apples"),
            ("node2", "server 0.2 Apples 0.1 192.168.8.120"),
        ] {
            let install = format!("install -D '{}' {PROGRAM}", program.display());
            hosts.shell(
                host,
                &format!("{install} && {PROGRAM} {start} --tunnel {tunnel}"),
            );
        }
        hosts.shell(
            "node1",
            "docker network create -d arpanet --ipam-driver arpanet --subnet 10.1.0.0/16 shop",
        );
        hosts.shell(
            "node2",
            "timeout 30 sh -c 'until docker network inspect shop; do sleep 0.1; done'",
        );
        for (host, ip) in ["node1", "node2"].into_iter().zip(CONTAINER_IPS) {
            let run = format!(
                "docker run -d --name on-{host} --network shop --ip {ip} arpanet2-lab sleep 1d"
            );
            hosts.shell(host, &run);
        }
        hosts
    }

    fn shell(&self, host: &str, script: &str) -> String {
        let output = self.0.output(host, &["sh", "-c", script]).unwrap();
        assert!(output.status.success(), "{host}: {script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn container_namespace(&self, host: &str) -> Namespace {
        let script =
            format!("readlink /proc/$(docker inspect -f {{{{.State.Pid}}}} on-{host})/ns/net");
        let namespace = PathBuf::from(self.shell(host, &script));
        // Hosts have their own process ids.
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        let mut paths = processes.map(|process| process.path().join("ns/net"));
        let path = paths.find(|path| path.read_link().is_ok_and(|link| link == namespace));
        Namespace::open(path.unwrap()).unwrap()
    }
}

impl Drop for HostPair {
    fn drop(&mut self) {
        block_on(self.0.down()).unwrap();
    }
}

/// Answers all queries after a delay, like a resolver on the internet.
fn serve_upstream(socket: &UdpSocket) {
    let mut buffer = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut buffer) {
        let query = Message::from_vec(&buffer[..length]).unwrap();
        let mut response = Message::response(query.metadata.id, query.metadata.op_code);
        let name = query.queries[0].name().clone();
        response
            .answers
            .push(Record::from_rdata(name, 0, RData::A(A::new(192, 0, 2, 1))));
        response.queries = query.queries;
        let socket = socket.try_clone().unwrap();
        thread::spawn(move || {
            sleep(UPSTREAM_DELAY);
            socket.send_to(&response.to_vec().unwrap(), client)
        });
    }
}

/// Sends one query. Returns the time until its response, or `None` unless that has an address.
fn look_up(container: &Namespace, name: &str) -> Option<Duration> {
    let socket = container
        .run(|| UdpSocket::bind("0.0.0.0:0"))
        .unwrap()
        .unwrap();
    socket.connect("127.0.0.11:53").unwrap();
    socket.set_read_timeout(Some(LOOKUP_TIMEOUT)).unwrap();
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    let (started, mut buffer) = (Instant::now(), [0; 512]);
    socket.send(&query.to_vec().unwrap()).ok()?;
    let length = socket.recv(&mut buffer).ok()?;
    let response = Message::from_vec(&buffer[..length]).ok()?;
    (!response.answers.is_empty()).then(|| started.elapsed())
}

/// Starts 100 lookups per second, without waiting for earlier ones.
fn look_up_until(container: &Namespace, is_done: &AtomicBool) -> Vec<Option<Duration>> {
    let names = ["on-node1.", "on-node2.", "www.example.com."]
        .into_iter()
        .cycle();
    let started = Instant::now();
    thread::scope(|threads| {
        let lookups: Vec<_> = (0..)
            .zip(names)
            .take_while(|_| !is_done.load(Ordering::Relaxed))
            .map(|(number, name)| {
                sleep((INTERVAL * number).saturating_sub(started.elapsed()));
                threads.spawn(move || look_up(container, name))
            })
            .collect();
        lookups
            .into_iter()
            .map(|lookup| lookup.join().unwrap())
            .collect()
    })
}

/// Connects to an echo server that runs until the connection is closed.
fn connect_to_echo(client: &Namespace, server: &Namespace, ip: Ipv4Addr) -> TcpStream {
    let listener = server.run(|| TcpListener::bind((ip, 0))).unwrap().unwrap();
    let address = listener.local_addr().unwrap();
    let stream = client.run(|| TcpStream::connect(address)).unwrap().unwrap();
    stream.set_nodelay(true).unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    let (echo, _) = listener.accept().unwrap();
    thread::spawn(move || std::io::copy(&mut &echo, &mut &echo));
    stream
}

fn longest_round_trip(mut stream: &TcpStream, is_done: &AtomicBool) -> Duration {
    let mut longest = Duration::ZERO;
    while !is_done.load(Ordering::Relaxed) {
        let started = Instant::now();
        stream.write_all(b"?").unwrap();
        stream.read_exact(&mut [0]).unwrap();
        longest = longest.max(started.elapsed());
        sleep(INTERVAL);
    }
    longest
}

/// Returns the lookups and the longest round trip during a restart.
fn measure_restart(
    hosts: &HostPair,
    script: &str,
    container: &Namespace,
    streams: &[TcpStream; 2],
) -> (Vec<Option<Duration>>, Duration) {
    let is_done = &AtomicBool::new(false);
    thread::scope(|threads| {
        let lookups = threads.spawn(|| look_up_until(container, is_done));
        let pauses = streams
            .each_ref()
            .map(|stream| threads.spawn(|| longest_round_trip(stream, is_done)));
        sleep(MARGIN);
        // The measurements must end also if the restart fails.
        let restart = threads.spawn(|| hosts.shell("node1", script)).join();
        sleep(MARGIN);
        is_done.store(true, Ordering::Relaxed);
        restart.unwrap();
        let [first, second] = pauses.map(|pause| pause.join().unwrap());
        (lookups.join().unwrap(), first.max(second))
    })
}

/// Returns the rows of the table.
fn measure(program: &Path, args: &RestartArgs) -> String {
    let name = program.display();
    let program = &program.canonicalize().unwrap();
    let hosts = HostPair::start(program, &args.tunnel);
    let upstream = hosts.0.namespace("node2").unwrap();
    let upstream = upstream
        .run(|| UdpSocket::bind("192.168.8.121:53"))
        .unwrap()
        .unwrap();
    thread::spawn(move || serve_upstream(&upstream));
    let [near, far] = ["node1", "node2"].map(|host| hosts.container_namespace(host));
    let streams = [
        connect_to_echo(&near, &far, CONTAINER_IPS[1]),
        connect_to_echo(&far, &near, CONTAINER_IPS[0]),
    ];
    let restarts = [
        (
            "restart",
            format!("SIGNAL=TERM; {END_AGENT}; {PROGRAM} start"),
        ),
        (
            "upgrade",
            format!("{PROGRAM} upgrade '{}'", program.display()),
        ),
        (
            "crash",
            format!("SIGNAL=KILL; {END_AGENT}; {PROGRAM} start"),
        ),
    ];
    let mut rows = String::new();
    for (kind, script) in restarts {
        let rounds = (0..args.rounds).map(|_| measure_restart(&hosts, &script, &near, &streams));
        let (lookups, mut pauses): (Vec<_>, Vec<_>) = rounds.unzip();
        let lookups = lookups.concat();
        let failed = lookups.iter().filter(|lookup| lookup.is_none()).count();
        let slowest = lookups.iter().flatten().max().copied().unwrap_or_default();
        pauses.sort();
        rows += &format!(
            "| {name} | {kind} | {failed} of {} | {} | {} | {} |\n",
            lookups.len(),
            slowest.as_millis(),
            pauses[pauses.len() / 2].as_millis(),
            pauses[pauses.len() - 1].as_millis(),
        );
    }
    rows
}

fn main() {
    let args = RestartArgs::parse();
    let mut table = "| program | event | failed lookups | slowest lookup, ms | median TCP pause, ms | longest TCP pause, ms |\n\
                     | --- | --- | ---: | ---: | ---: | ---: |\n"
        .to_owned();
    table.extend(args.programs.iter().map(|program| measure(program, &args)));
    print!("{table}");
    if let Some(path) = args.page {
        page::replace_section(&path, "restarts", &table).unwrap();
    }
}
