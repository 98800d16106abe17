//! The kernel of the home node forwards published ports, and nothing that an engine offers is lost.

use std::collections::BTreeSet;
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use arpanet_lab::IpFamily;
use arpanet_netlink::Namespace;

use super::project::{Compose, Project};
use super::wait_for_all_engines;
use crate::ingress::server::{Flow, Server, connect, echo, greeting, read_greeting};
use crate::test_lab::{assert_contains, block_on};
use crate::waiting::{TIMEOUT, check_for, wait_for_eq, wait_for_text};

const HOME: &str = "192.168.8.120:8080";
const HOME_IPV6: &str = "[2001:db8:8::120]:8080";
const REFUSED: &str = "connection refused";

fn project(settings: &str) -> Project {
    let project = Project::new(Compose::V2);
    let web = format!("image: arpanet2-lab, init: true, command: sleep 600, {settings}");
    let file = format!("name: shop\nservices: {{web: {{{web}}}}}");
    std::fs::write(project.path("compose.yaml"), file).unwrap();
    project
}

fn serve(project: &Project, name: &str) -> Server {
    let host = project.run(
        "node1",
        &format!("docker inspect -f {{{{.Node.Name}}}} shop-{name}"),
    );
    let namespace = project
        .lab
        .container_namespace(&host, &format!("shop-{name}"));
    Server::start(&namespace, name)
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn the_home_node_forwards_the_ports_of_a_container_on_another_node() {
    let ports = "['8080:80', '5353:53/udp', '127.0.0.1:8081:80', '80']";
    let project = project(&format!("ports: {ports}, labels: {{arpanet.node: node2}}"));
    let lab = &project.lab;
    let (home, client) = (lab.namespace("node1"), lab.namespace("node3"));
    for host in ["node1", "node3"] {
        block_on(|| lab.hosts.set_family(host, IpFamily::Dual)).unwrap();
    }
    // The kernel would reply to node3 from this address.
    lab.run("node1", "ip address add 2001:db8:8::123/128 dev eth0 nodad");
    project.run("node1", "docker compose up -d");
    project.run("node3", "docker compose up -d --force-recreate");
    let _server = serve(&project, "web-1");

    assert_eq!(greeting(&client, HOME), "web-1 192.168.8.122");
    assert_eq!(
        Flow::new(&client, "192.168.8.120:5353").ask(10),
        "web-1 192.168.8.122"
    );
    assert_eq!(greeting(&client, "192.168.8.121:8080"), REFUSED);
    assert_eq!(greeting(&client, "192.168.8.120:8081"), REFUSED);
    assert_eq!(greeting(&client, "127.0.0.1:8081"), REFUSED);
    for address in [
        "127.0.0.1:8081",
        "127.0.0.1:8080",
        "[::1]:8080",
        "10.255.0.1:8080",
    ] {
        assert_eq!(greeting(&home, address), "web-1 169.254.1.2", "{address}");
    }
    assert_eq!(greeting(&home, "172.17.0.1:8080"), "web-1 172.17.0.1");
    echo(&connect(&client, HOME_IPV6).unwrap().0, 1 << 20);
    assert_eq!(
        Flow::new(&client, "[2001:db8:8::120]:5353").ask(1000),
        "web-1 169.254.1.2"
    );
    let listed = project.run("node2", "docker port shop-web-1 80");
    let random = listed
        .lines()
        .find(|it| it.starts_with("0.0.0.0:3"))
        .expect(&listed);
    assert_eq!(greeting(&home, random), "web-1 169.254.1.2");
    let shown = project.run("node2", "docker ps --filter publish=5353/udp");
    assert_contains(&shown, &["0.0.0.0:8080->80/tcp", "127.0.0.1:8081->80/tcp"]);
    let why = lab.arpanet2("node3", "why outside node1:8080");
    assert_contains(&why, &["shop/web publishes the port 8080/tcp on node1"]);

    // The agent closes the sockets one by one.
    let is_free = || {
        let bind = || {
            [
                TcpListener::bind("0.0.0.0:8080").is_ok(),
                TcpListener::bind("127.0.0.1:8081").is_ok(),
                UdpSocket::bind("0.0.0.0:5353").is_ok(),
            ]
        };
        home.run(bind).unwrap()
    };
    let rival = "docker run -d --network shop_default -p 8080:80 arpanet2-lab sleep 600";
    assert_contains(
        &project.try_run("node1", rival).err,
        &["already allocated by shop/web"],
    );
    assert_eq!(is_free(), [false; 3]);
    let (open, _) = connect(&client, HOME).unwrap();
    lab.restart_agent("node1");
    echo(&open, 1000);
    wait_for_eq("web-1 169.254.1.2", || greeting(&client, HOME_IPV6));
    wait_for_all_engines(lab);

    project.run("node2", "docker compose stop");
    wait_for_eq([true; 3], is_free);
    let _program = home
        .run(|| TcpListener::bind("127.0.0.1:8081"))
        .unwrap()
        .unwrap();
    let refused = project.try_run("node2", "docker compose up -d");
    assert_contains(
        &refused.err,
        &["node1:8081/tcp failed: port is already allocated"],
    );
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn replicas_share_a_port_that_the_engine_has_bound() {
    let project = project("ports: ['8080:80'], restart: always, labels: {arpanet.node: node1}");
    let (lab, client) = (&project.lab, project.lab.namespace("node3"));
    let wait_for_servers = |names: &[&str]| {
        let expected = BTreeSet::from_iter(names.iter().map(|it| format!("{it} 192.168.8.122")));
        wait_for_eq(expected, || {
            BTreeSet::from_iter((0..24).map(|_| greeting(&client, HOME)))
        });
    };
    project.run("node1", "docker compose up -d");
    assert_contains(&lab.docker("node1", "port shop-web-1"), &["0.0.0.0:8080"]);
    project.run("node2", "docker compose up -d --scale web=2");
    let _servers = ["web-1", "web-2"].map(|name| serve(&project, name));
    wait_for_servers(&["web-1", "web-2"]);
    project.run("node2", "docker stop shop-web-1");
    wait_for_servers(&["web-2"]);

    // The engine binds the port again, without the endpoint.
    lab.docker("node1", "start shop-web-1");
    let _server = serve(&project, "web-1");
    wait_for_servers(&["web-1", "web-2"]);
    project.run("node2", "docker rm -f shop-web-2");
    wait_for_servers(&["web-1"]);
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn each_node_accepts_ipv6_clients_of_ingress_and_leaves_the_port_free() {
    let project = project("labels: {arpanet.ingress: '8080:80,5353:53/udp', arpanet.node: node1}");
    let (lab, address) = (&project.lab, "[2001:db8:8::121]:8080");
    let (host, client) = (lab.namespace("node2"), lab.namespace("node3"));
    for host in ["node2", "node3"] {
        block_on(|| lab.hosts.set_family(host, IpFamily::Dual)).unwrap();
    }
    project.run("node1", "docker compose up -d");
    let _server = serve(&project, "web-1");
    wait_for_eq("web-1 169.254.1.2", || greeting(&client, address));
    assert_eq!(
        Flow::new(&client, "[2001:db8:8::121]:5353").ask(1000),
        "web-1 169.254.1.2"
    );

    // A program at 127.0.0.1 must not become public.
    let program = host
        .run(|| TcpListener::bind("127.0.0.1:8080"))
        .unwrap()
        .unwrap();
    check_for(Duration::from_secs(4), || {
        assert_eq!(greeting(&client, address), "web-1 169.254.1.2")
    });
    drop(program);
    drop(
        host.run(|| TcpListener::bind("[::]:8080"))
            .unwrap()
            .unwrap(),
    );
    wait_for_eq("web-1 169.254.1.2", || greeting(&client, address));
    let (open, _) = connect(&client, address).unwrap();
    lab.arpanet2(
        "node1",
        "label node2 arpanet.ingress=192.168.8.121,127.0.0.1",
    );
    assert_eq!(read_greeting(&open).unwrap(), "", "the connection must end");
    wait_for_eq(REFUSED, || greeting(&client, address));
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn the_ports_work_without_the_userland_proxy_and_get_a_new_home() {
    let project = project("ports: ['8080:80'], labels: {arpanet.node: '${NODE:-node3}'}");
    let lab = &project.lab;
    lab.configure_docker("node3", &serde_json::json!({"userland-proxy": false}));
    wait_for_all_engines(lab);
    project.run("node3", "docker compose up -d; docker run -d --name app --network shop_default -l arpanet.node=node3 arpanet2-lab sleep 600");
    let _server = serve(&project, "web-1");
    let app = lab.container_namespace("node3", "app");
    assert_eq!(greeting(&app, "192.168.8.122:8080"), "web-1 192.168.8.122");
    assert_contains(
        &lab.try_arpanet2("node3", "doctor").out,
        &["log without a limit of size", "app and 1 more"],
    );

    project.run(
        "node3",
        "docker rm -f app; docker compose rm -sf; NODE=node2 docker compose up -d",
    );
    let _server = serve(&project, "web-1");
    assert_contains(
        &lab.try_arpanet2("node1", "drain node3").err,
        &["closed while that host reboots: 8080/tcp of shop"],
    );
    lab.power_off("node3");
    wait_for_text("published ports are closed", || {
        lab.arpanet2("node1", "status")
    });
    let offer = "arpanet2 forget 0.14 --home node1";
    assert_contains(
        &lab.try_arpanet2("node1", "forget node3 --yes").err,
        &["8080/tcp of shop", "arpanet2 forget node3 --home node1"],
    );
    assert_contains(&lab.try_arpanet2("node1", "status --check").out, &[offer]);
    lab.arpanet2("node1", offer.trim_start_matches("arpanet2 "));
    wait_for_eq("web-1 192.168.8.121", || {
        greeting(&lab.namespace("node2"), HOME)
    });
}

/// coturn binds its relay ports like this.
#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn a_program_at_the_address_of_its_container_gets_the_ports_that_the_engine_binds() {
    let project = Project::new(Compose::V2);
    let (lab, wait) = (&project.lab, Some(Duration::from_millis(300)));
    let client = lab.namespace("node3");
    // Only the second container has a record of its ports, and thereby routes for ingress.
    for (name, ports) in [("many", "4000-4200"), ("few", "4000-4010")] {
        let options = format!("-p {ports}:{ports}/udp -p 8080:80 -p 8081:81 --network turn");
        project.run(
            "node1",
            &format!(
                "docker network inspect turn || docker network create turn
            docker run -d --name {name} -l arpanet.node=node1 {options} arpanet2-lab sleep 600"
            ),
        );
        let ip = lab.docker("node1", &format!("exec {name} hostname -i"));
        let container = lab.container_namespace("node1", name);
        let bind = |namespace: &Namespace, address: &str| {
            let socket = namespace.run(|| UdpSocket::bind(address).unwrap()).unwrap();
            socket.set_read_timeout(wait).unwrap();
            socket
        };
        let sender_of = |socket: &UdpSocket| socket.recv_from(&mut [0; 8]).ok().map(|it| it.1);

        for (address, port) in [(&*ip, 4001), ("0.0.0.0", 4002)] {
            let server = bind(&container, &format!("{address}:{port}"));
            let public = format!("192.168.8.120:{port}");
            wait_for_eq(Some(public.parse().unwrap()), || {
                let peer = bind(&client, "0.0.0.0:0");
                peer.send_to(b"ping", &public).unwrap();
                server.send_to(b"pong", sender_of(&server)?).unwrap();
                sender_of(&peer)
            });
        }
        let (relay, peer) = (
            bind(&container, &format!("{ip}:4003")),
            bind(&client, "0.0.0.0:5000"),
        );
        relay.send_to(b"ping", "192.168.8.122:5000").unwrap();
        peer.set_read_timeout(Some(TIMEOUT)).unwrap();
        relay.set_read_timeout(Some(TIMEOUT)).unwrap();
        peer.send_to(b"pong", sender_of(&peer).unwrap()).unwrap();
        assert_eq!(sender_of(&relay), "192.168.8.122:5000".parse().ok());

        let listener = container
            .run(|| TcpListener::bind(format!("{ip}:80")))
            .unwrap()
            .unwrap();
        let _stream = client.run(|| TcpStream::connect(HOME)).unwrap().unwrap();
        assert_eq!(
            listener.accept().unwrap().1.ip().to_string(),
            "192.168.8.122"
        );
        assert_eq!(greeting(&client, "192.168.8.120:8081"), REFUSED);
        project.run("node1", &format!("docker rm -f {name}"));
    }
}
