//! Measures what a container notices while the agent of its host restarts: failed lookups, and pauses of TCP connections to another host.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ScopedJoinHandle, sleep};
use std::time::{Duration, Instant};

use arpanet_core::Result;
use arpanet_netlink::Namespace;
use hickory_proto::op::Message;
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{RData, Record};

use crate::dns_query::encode_query;
use crate::failure::Outcome;
use crate::lab_hosts::{LabHosts, open_namespace, retry};
use crate::labs::{find_build, with_labs};
use crate::page;
use crate::report::Machine;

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

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct RestartArgs {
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

/// Creates a cluster of two nodes with one container each, and returns the namespaces of the containers.
fn start_containers(hosts: &LabHosts, tunnel: &str) -> Outcome<[Namespace; 2]> {
    hosts.shell(
        1,
        &format!("echo nameserver {} > /etc/resolv.conf", LabHosts::ip(2)),
    )?;
    let install = format!("install -D '{}' {PROGRAM}", hosts.arpanet2.display());
    let join = format!("server 0.2 Apples 0.1 {}", LabHosts::ip(1));
    for (host, start) in [(1, "boot 0.1 Apples"), (2, &join)] {
        hosts.shell(
            host,
            &format!("{install} && {PROGRAM} {start} --tunnel {tunnel}"),
        )?;
    }
    hosts.docker(
        1,
        "network create -d arpanet --ipam-driver arpanet --subnet 10.1.0.0/16 shop",
    )?;
    retry(Duration::from_secs(30), || {
        hosts.docker(2, "network inspect shop")
    })?;
    let start = |host: u8, ip| {
        let options = format!("--name on-node{host} --network shop --ip {ip}");
        hosts.docker(host, &format!("run -d {options} arpanet2-lab sleep 1d"))?;
        let link = format!("exec on-node{host} readlink /proc/self/ns/net");
        open_namespace(&hosts.docker(host, &link)?)
    };
    Ok([start(1, CONTAINER_IPS[0])?, start(2, CONTAINER_IPS[1])?])
}

/// Answers all queries after a delay, like a resolver on the internet.
fn serve_upstream(socket: &UdpSocket) -> Outcome<()> {
    let mut buffer = [0; 512];
    loop {
        let (length, client) = socket.recv_from(&mut buffer)?;
        let query = Message::from_vec(&buffer[..length])?;
        let mut response = Message::response(query.metadata.id, query.metadata.op_code);
        let name = query.queries[0].name().clone();
        response
            .answers
            .push(Record::from_rdata(name, 0, RData::A(A::new(192, 0, 2, 1))));
        response.queries = query.queries;
        let (socket, response) = (socket.try_clone()?, response.to_vec()?);
        thread::spawn(move || {
            sleep(UPSTREAM_DELAY);
            socket.send_to(&response, client)
        });
    }
}

/// Sends one query. Returns the time until its response, or `None` unless that has an address.
fn look_up(container: &Namespace, name: &str) -> Outcome<Option<Duration>> {
    let socket = container.run(|| UdpSocket::bind("0.0.0.0:0"))??;
    socket.connect("127.0.0.11:53")?;
    socket.set_read_timeout(Some(LOOKUP_TIMEOUT))?;
    let query = encode_query(name)?;
    let (started, mut buffer) = (Instant::now(), [0; 512]);
    let length = socket.send(&query).and_then(|_| socket.recv(&mut buffer));
    let response = length
        .ok()
        .and_then(|length| Message::from_vec(&buffer[..length]).ok());
    let has_address = response.is_some_and(|response| !response.answers.is_empty());
    Ok(has_address.then(|| started.elapsed()))
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

/// Starts 100 lookups per second, without waiting for earlier ones.
fn look_up_until(container: &Namespace, is_done: &AtomicBool) -> Outcome<Vec<Option<Duration>>> {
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
        lookups.into_iter().map(join).collect()
    })
}

/// Connects to an echo server that runs until the connection is closed.
fn connect_to_echo(client: &Namespace, server: &Namespace, ip: Ipv4Addr) -> Outcome<TcpStream> {
    let listener = server.run(|| TcpListener::bind((ip, 0)))??;
    let address = listener.local_addr()?;
    let stream = client.run(|| TcpStream::connect(address))??;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    let (echo, _) = listener.accept()?;
    thread::spawn(move || std::io::copy(&mut &echo, &mut &echo));
    Ok(stream)
}

fn longest_round_trip(mut stream: &TcpStream, is_done: &AtomicBool) -> Outcome<Duration> {
    let mut longest = Duration::ZERO;
    while !is_done.load(Ordering::Relaxed) {
        let started = Instant::now();
        stream.write_all(b"?")?;
        stream.read_exact(&mut [0])?;
        longest = longest.max(started.elapsed());
        sleep(INTERVAL);
    }
    Ok(longest)
}

/// Returns the lookups and the longest round trip during a restart.
fn measure_restart(
    hosts: &LabHosts,
    script: &str,
    container: &Namespace,
    streams: &[TcpStream; 2],
) -> Outcome<(Vec<Option<Duration>>, Duration)> {
    let is_done = &AtomicBool::new(false);
    thread::scope(|threads| {
        let lookups = threads.spawn(|| look_up_until(container, is_done));
        let pauses = streams
            .each_ref()
            .map(|stream| threads.spawn(|| longest_round_trip(stream, is_done)));
        sleep(MARGIN);
        // The measurements must end also if the restart fails.
        let restart = hosts.shell(1, script);
        sleep(MARGIN);
        is_done.store(true, Ordering::Relaxed);
        restart?;
        let [first, second] = pauses.map(join);
        Ok((join(lookups)?, first?.max(second?)))
    })
}

/// Returns the rows of the table.
fn measure(hosts: &LabHosts, name: &str, args: &RestartArgs) -> Outcome<String> {
    let [near, far] = start_containers(hosts, &args.tunnel)?;
    let upstream = hosts
        .namespace(2)?
        .run(|| UdpSocket::bind((LabHosts::ip(2), 53)))??;
    thread::spawn(move || serve_upstream(&upstream));
    let streams = [
        connect_to_echo(&near, &far, CONTAINER_IPS[1])?,
        connect_to_echo(&far, &near, CONTAINER_IPS[0])?,
    ];
    let restarts = [
        (
            "restart",
            format!("SIGNAL=TERM; {END_AGENT}; {PROGRAM} start"),
        ),
        (
            "upgrade",
            format!("{PROGRAM} upgrade '{}'", hosts.arpanet2.display()),
        ),
        (
            "crash",
            format!("SIGNAL=KILL; {END_AGENT}; {PROGRAM} start"),
        ),
    ];
    let mut rows = String::new();
    for (kind, script) in restarts {
        let rounds = (0..args.rounds).map(|_| measure_restart(hosts, &script, &near, &streams));
        let (lookups, mut pauses): (Vec<_>, Vec<_>) = rounds.collect::<Outcome<_>>()?;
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
    Ok(rows)
}

/// Prints a table with one row per program and kind of restart.
pub(crate) async fn run(args: RestartArgs) -> Result<()> {
    let machine = Machine::detect();
    let mut table = "| program | event | failed lookups | slowest lookup, ms | median TCP pause, ms | longest TCP pause, ms |\n\
                     | --- | --- | ---: | ---: | ---: | ---: |\n"
        .to_owned();
    for program in &args.programs {
        let (build, name) = (find_build(program)?, program.display().to_string());
        let args = args.clone();
        let rows = move |hosts: &LabHosts| measure(hosts, &name, &args);
        table += &with_labs(async |labs| labs.measure_build(&build, 2, true, rows).await).await?;
    }
    table += &format!("\nMachine: {machine}.\n");
    page::print_and_replace_section(args.page.as_deref(), "restarts", &table)
}
