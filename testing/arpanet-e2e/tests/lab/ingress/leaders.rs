//! The name, the ports and the open connections of a group with the label `arpanet.leader`.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;

use super::server::{Server, connect, echo, greeting};
use super::start_cluster;
use crate::test_lab::assert_contains;
use crate::waiting::{wait_for_eq, wait_for_text};

const MEMBER: &str = "--network shop --label arpanet.group=db --label arpanet.leader=http:8008/primary --label arpanet.ingress=5432:80";
const INGRESS: &str = "192.168.8.120:5432";
const MEMBERS: [(&str, &str); 3] = [("node1", "db1"), ("node2", "db2"), ("node3", "db3")];

/// The client only reads, like one that waits for the result of a query.
#[track_caller]
fn assert_reset(mut stream: &TcpStream) {
    let result = stream.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(result, Err(ErrorKind::ConnectionReset), "{stream:?}");
}

#[arpanet_live::needs(docker)]
#[test]
fn the_name_the_ports_and_the_connections_follow_the_leader() {
    let lab = start_cluster(4);
    let _servers = MEMBERS.map(|(host, name)| {
        wait_for_eq("shop", || lab.docker_networks(host));
        lab.docker_run_idle(host, name, MEMBER);
        lab.docker(host, &format!("exec -d {name} httpd -f -p 8008 -h /tmp"));
        Server::start(&lab.container_namespace(host, name), name)
    });
    lab.docker_run_idle("node1", "app", "--network shop");
    let (app, outside) = (
        lab.container_namespace("node1", "app"),
        lab.namespace("node4"),
    );
    let addresses = MEMBERS.map(|(host, name)| lab.container_ip(host, name, "shop"));
    let set_leading = |member: usize, leads: bool| {
        let ((host, name), verb) = (MEMBERS[member], if leads { "touch" } else { "rm" });
        lab.docker(host, &format!("exec {name} {verb} /tmp/primary"));
    };
    let wait_for_leader = |leader: Option<usize>| {
        let resolved = || {
            let output = lab.try_docker("node1", "exec app nslookup -type=a db.").out;
            let words = Vec::from_iter(output.split_whitespace());
            Vec::from_iter((0..3).filter(|member| words.contains(&&*addresses[*member])))
        };
        wait_for_eq(Vec::from_iter(leader), resolved);
        let line = leader.map_or("connection refused".to_owned(), |member| {
            format!("{} 192.168.8.123", MEMBERS[member].1)
        });
        wait_for_eq(line, || greeting(&outside, INGRESS));
    };
    let open_connections = |leader: usize| {
        let direct = connect(&app, &format!("{}:80", addresses[leader]));
        [direct, connect(&outside, INGRESS)].map(|connection| connection.unwrap().0)
    };
    wait_for_leader(None);
    let why = lab.try_arpanet2("node1", "why app db:80").out;
    assert_contains(&why, &["no member of the group db passes its leader check"]);

    // The restart of an agent keeps the connections, on the side of the leader and of its clients.
    set_leading(0, true);
    wait_for_leader(Some(0));
    let of_clients = open_connections(0);
    let standby = lab.container_namespace("node2", "db2");
    let (replication, _) = connect(&standby, &format!("{}:80", addresses[0])).unwrap();
    lab.restart_agent("node1");
    wait_for_leader(Some(0));
    of_clients.iter().for_each(|stream| echo(stream, 100));

    // A switchover resets both ends of each client's connection, and spares the members.
    set_leading(0, false);
    set_leading(2, true);
    wait_for_leader(Some(2));
    of_clients.iter().for_each(assert_reset);
    wait_for_eq(1, || {
        let sockets = lab.docker("node1", "exec db1 netstat -tn");
        let is_session = |line: &&str| line.contains(":80 ") && line.contains("ESTABLISHED");
        sockets.lines().filter(is_session).count()
    });
    echo(&replication, 100);
    assert_contains(&greeting(&app, &format!("{}:80", addresses[0])), &["db1"]);
    assert_contains(
        &lab.arpanet2("node2", "status"),
        &["db3 on node3", "db1 (standby)"],
    );
    assert_contains(
        &lab.arpanet2("node1", "why app db:80"),
        &["db3 on node3 leads the group db"],
    );

    // The former leader cannot send a reset itself.
    let of_clients = open_connections(2);
    lab.restart_agent("node3");
    wait_for_leader(Some(2));
    of_clients.iter().for_each(|stream| echo(stream, 100));
    lab.cut("node3");
    wait_for_leader(None);
    set_leading(1, true);
    of_clients.iter().for_each(assert_reset);
    wait_for_leader(Some(1));

    // It returns, and still claims to lead.
    let of_clients = open_connections(1);
    lab.heal();
    wait_for_text("db2 on node2 and db3 on node3 pass", || {
        lab.arpanet2("node1", "status")
    });
    wait_for_leader(None);
    of_clients.iter().for_each(assert_reset);
    set_leading(2, false);
    wait_for_leader(Some(1));
    let metrics = lab.run(
        "node1",
        "curl -fsS --unix-socket /run/arpanet2/agent.sock http://agent/metrics",
    );
    let leads = r#"arpanet2_group_member_leads{group="db",container="db2",node="0.2"} 1"#;
    assert_contains(
        &metrics,
        &[r#"arpanet2_group_leaders{group="db"} 1"#, leads],
    );
}
