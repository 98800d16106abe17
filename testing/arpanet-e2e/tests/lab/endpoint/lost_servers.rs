//! Clients recover when the container of their server does.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::time::Duration;

use super::Cluster;

use crate::ingress::server::{Server, connect, echo};
use crate::waiting::{check_for, wait_for, wait_for_eq, wait_for_success};

const SERVER: &str = "--network shop --restart always -l arpanet.node=!node1";

fn start() -> Cluster {
    let cluster = Cluster::start();
    cluster.sh("node1", "docker network create shop");
    cluster.run("node1", "client", "--network shop -l arpanet.node=node1");
    cluster
}

/// Connects the client to a container, and returns the connection, the address and the server.
fn open(cluster: &Cluster, host: &str, name: &str) -> (TcpStream, String, Server) {
    let lab = &cluster.0;
    let server = Server::start(&lab.container_namespace(host, name), name);
    let address = format!("{}:80", lab.container_ip(host, name, "shop"));
    let client = lab.container_namespace("node1", "client");
    wait_for("a connection", || connect(&client, &address), Result::is_ok);
    (connect(&client, &address).unwrap().0, address, server)
}

/// The client sends nothing, as if it were waiting for a reply.
#[track_caller]
fn wait_for_reset(mut stream: &TcpStream) {
    stream
        .set_read_timeout(Some(Duration::from_secs(120)))
        .unwrap();
    assert_eq!(
        stream.read(&mut [0]).unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
}

#[arpanet_live::needs(docker)]
#[test]
fn a_connection_survives_a_partition_and_is_reset_after_a_failover() {
    let cluster = start();
    let (lab, host) = (&cluster.0, &cluster.run("node1", "cache", SERVER));
    let client = lab.container_namespace("node1", "client");
    let (stream, address, _server) = open(&cluster, host, "cache");
    let attempt = || {
        connect(&client, &address)
            .map(drop)
            .map_err(|error| error.kind())
    };

    lab.cut(host);
    wait_for_eq(Err(ErrorKind::ConnectionRefused), attempt);
    lab.heal();
    wait_for_eq(Ok(()), attempt);
    echo(&stream, 100);

    lab.arpanet2("node1", "failover on --grace 5s");
    let other = if host == "node2" { "node3" } else { "node2" };
    let deputies = || lab.arpanet2("node1", "failover");
    wait_for("the deputy", deputies, |list| {
        list.lines()
            .any(|line| line.starts_with("cache") && line.ends_with(other))
    });
    lab.cut(host);
    wait_for_reset(&stream);
    // The successor takes over the address before it gets the name.
    wait_for_success(|| lab.try_docker(other, "container inspect cache"));

    // A connection to the former address has passed the redirect in the client.
    let (_, _, _successor) = open(&cluster, other, "cache");
    let (redirected, _) = connect(&client, &address).unwrap();
    lab.heal();
    wait_for("the deputy", deputies, |list| {
        list.lines()
            .any(|line| line.starts_with("cache") && line.ends_with(host))
    });
    echo(&redirected, 100);
    lab.cut(other);
    wait_for_reset(&redirected);
}

#[arpanet_live::needs(docker)]
#[test]
fn the_address_of_a_container_outlasts_its_restart_and_a_power_cut() {
    let cluster = start();
    let lab = &cluster.0;
    let on_node3 = "--network shop --restart always -l arpanet.node=node3";
    // The first free address is lower than that of the server.
    for name in ["earlier", "db", "queue"] {
        cluster.run("node1", name, on_node3);
    }
    let ip = lab.container_ip("node3", "db", "shop");
    cluster.sh("node1", "docker rm -f earlier; docker restart db");
    assert_eq!(lab.container_ip("node3", "db", "shop"), ip);

    let opened = ["db", "queue"].map(|name| (name, open(&cluster, "node3", name)));
    lab.cut("node3");
    lab.power_off("node3");
    let opened = opened.map(|(name, (stream, address, _))| (name, stream, address));
    // A real host cannot boot before the others have noticed its failure.
    let client = lab.container_namespace("node1", "client");
    let attempt = || {
        connect(&client, &format!("{ip}:80"))
            .map(drop)
            .map_err(|error| error.kind())
    };
    wait_for_eq(Err(ErrorKind::ConnectionRefused), attempt);
    lab.heal();
    lab.start_with_agent("node3");
    for (name, stream, address) in opened {
        wait_for_reset(&stream);
        wait_for_success(|| lab.try_docker("node3", &format!("exec {name} true")));
        let _server = Server::start(&lab.container_namespace("node3", name), name);
        let greeting = || {
            connect(&client, &address)
                .map(|(_, line)| line)
                .unwrap_or_default()
        };
        wait_for("the server", greeting, |line| line.starts_with(name));
    }
}

#[arpanet_live::needs(docker)]
#[test]
fn new_connections_wait_for_an_agent_that_restarts() {
    let cluster = start();
    let (lab, host) = (&cluster.0, &cluster.run("node1", "cache", SERVER));
    let client = lab.container_namespace("node1", "client");
    let (_, address, _server) = open(&cluster, host, "cache");
    let address = address.parse().unwrap();
    let is_refused = || {
        let attempt = || TcpStream::connect_timeout(&address, Duration::from_millis(200));
        let result = client.run(attempt).unwrap();
        result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    lab.kill_agent(host);
    let resolves = || {
        lab.try_docker("node1", "exec client nslookup -type=a cache.")
            .is_success()
    };
    wait_for_eq(false, resolves);
    check_for(Duration::from_secs(2), || assert!(!is_refused()));
}
