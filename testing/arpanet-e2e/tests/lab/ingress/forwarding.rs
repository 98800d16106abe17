//! The path of packets, and its isolation.

use std::net::{SocketAddr, TcpStream, UdpSocket};

use arpanet_netlink::Namespace;
use socket2::{Domain, SockRef, Socket, Type};

use super::server::{Flow, connect, echo, greeting, read_greeting};
use super::{start_cluster, start_instance, wait_for_greetings};
use crate::neighbour::connect_directly;
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{TIMEOUT, wait_for_eq, wait_for_text};

const NODES: [&str; 3] = ["192.168.8.120", "192.168.8.121", "192.168.8.122"];
const OUTSIDE: &str = "192.168.8.123";
const TEN_MB: usize = 10_000_000;

#[arpanet_live::needs(docker)]
#[test]
fn servers_see_the_address_of_each_client() {
    let lab = start_cluster(4);
    let outside = lab.namespace("node4");
    let firewall = || lab.shell("node3", "iptables -S FORWARD; nft list tables");
    assert!(!firewall().contains("ingress") && !firewall().contains("arpanet0"));
    // The flow exists before its port.
    let early = Flow::new(&outside, "192.168.8.122:5353");
    assert_eq!(early.ask(1), "connection refused");
    let _server = start_instance(&lab, "node2", "w2", "--cap-add NET_ADMIN");
    let expected = format!("w2 {OUTSIDE}");
    wait_for_eq(expected.as_str(), || early.ask(1));
    for node in NODES {
        wait_for_greetings(&outside, &format!("{node}:8080"), &[&expected]);
        echo(
            &connect(&outside, &format!("{node}:8080")).unwrap().0,
            TEN_MB,
        );
        let flow = Flow::new(&outside, &format!("{node}:5353"));
        for bytes in [1, 1335, 1380, 1440, 5000] {
            wait_for_eq(expected.as_str(), || flow.ask(bytes));
        }
    }
    one_source_port_reaches_one_instance_through_all_nodes(&outside);
    hosts_and_containers_are_clients(&lab);
    a_client_in_the_range_of_the_overlay_has_a_small_mtu(&lab, &outside);
    containers_gain_nothing(&lab);

    let (stream, _) = connect(&outside, "192.168.8.122:8080").unwrap();
    // The server does not read the urgent byte. It would get it as data if the pointer were lost.
    SockRef::from(&stream).send_out_of_band(b"!").unwrap();
    for host in ["node2", "node3"] {
        lab.restart_agent(host);
        echo(&stream, 100_000);
    }
    for reload in [
        "nft flush ruleset; iptables -F FORWARD; iptables -P FORWARD DROP",
        "iptables-legacy -P FORWARD DROP",
    ] {
        lab.shell("node3", reload);
        wait_for_greetings(&outside, "192.168.8.122:8080", &[&expected]);
        echo(&stream, 100_000);
    }
    // Administrators save and load the rules.
    lab.shell(
        "node3",
        "nft list table ip arpanet2-ingress | nft --check -f -",
    );
    lab.run("node3", "iptables -N DOCKER-USER");
    lab.run("node3", "iptables -I FORWARD -j DOCKER-USER");
    lab.run(
        "node3",
        "iptables -A DOCKER-USER -o arpanet0 -p tcp --dport 8080 -j REJECT",
    );
    assert_eq!(
        greeting(&outside, "192.168.8.122:8080"),
        "connection refused"
    );

    assert_contains(&firewall(), &["arpanet2-ingress", "arpanet0"]);
    lab.arpanet2("node3", "reset");
    assert!(!firewall().contains("arpanet"), "{}", firewall());
    assert!(!lab.run("node3", "iptables-legacy -S").contains("arpanet"));
    assert!(!lab.run("node3", "ip rule").contains("10.255"));
    wait_for_eq("connection refused", || early.ask(1));
}

fn one_source_port_reaches_one_instance_through_all_nodes(outside: &Namespace) {
    let connect_from_one_port = |node: &str| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let parse = |text: String| text.parse::<SocketAddr>().unwrap().into();
        socket.set_reuse_address(true).unwrap();
        socket.bind(&parse(format!("{OUTSIDE}:20000"))).unwrap();
        socket
            .connect_timeout(&parse(format!("{node}:8080")), TIMEOUT)
            .unwrap();
        TcpStream::from(socket)
    };
    for stream in outside.run(|| NODES.map(connect_from_one_port)).unwrap() {
        assert_eq!(read_greeting(&stream).unwrap(), format!("w2 {OUTSIDE}"));
        echo(&stream, 1000);
    }
}

fn hosts_and_containers_are_clients(lab: &TestLab) {
    let (first, second) = (lab.namespace("node1"), lab.namespace("node2"));
    let instance = lab.container_namespace("node2", "w2");
    for (client, to, source) in [
        (&first, NODES[0], NODES[0]),
        (&first, NODES[1], NODES[0]),
        (&second, NODES[1], NODES[1]),
        (&first, "127.0.0.1", "169.254.1.2"),
        (&second, "127.0.0.1", "169.254.1.2"),
        (&instance, NODES[0], NODES[1]),
        (&instance, NODES[1], NODES[1]),
    ] {
        let (stream, line) = connect(client, &format!("{to}:8080")).expect(to);
        assert_eq!(line, format!("w2 {source}"), "{to}");
        echo(&stream, 100_000);
        let flow = Flow::new(client, &format!("{to}:5353"));
        wait_for_eq(format!("w2 {source}"), || flow.ask(1));
    }
}

/// The client's own link has the full MTU, so only ICMP errors can reduce the packets to it.
fn a_client_in_the_range_of_the_overlay_has_a_small_mtu(lab: &TestLab, outside: &Namespace) {
    let client = "10.0.5.77";
    lab.run("node4", &format!("ip address add {client}/32 dev lo"));
    connect_directly(lab, ["node1", "node4"]);
    lab.run(
        "node4",
        &format!("ip route add 192.168.9.1 dev lan0 src {client}"),
    );
    lab.run(
        "node1",
        &format!("ip route replace {client} via 192.168.9.2 mtu 1000"),
    );
    let (stream, line) = connect(outside, "192.168.9.1:8080").unwrap();
    assert_eq!(line, format!("w2 {client}"));
    echo(&stream, 1_000_000);
    let flow = Flow::new(outside, "192.168.9.1:5353");
    wait_for_eq(format!("w2 {client}"), || flow.ask(1200));
}

/// Each forbidden datagram is followed by an allowed one, which must arrive first.
fn containers_gain_nothing(lab: &TestLab) {
    let labels = "--label arpanet.net=10.2.0.0/16 --label arpanet.ingress=6000:7000/udp";
    lab.docker_run_idle("node1", "victim", labels);
    wait_for_text("6000/udp", || lab.arpanet2("node2", "ingress"));
    let bind = |namespace: &Namespace, addr: &str| {
        let socket = namespace.run(|| UdpSocket::bind(addr)).unwrap().unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    };
    let (victim, instance) = (
        lab.container_namespace("node1", "victim"),
        lab.container_namespace("node2", "w2"),
    );
    let receiver = bind(&victim, "0.0.0.0:7000");
    let next_sender = || {
        let mut data = [0; 100];
        let (length, sender) = receiver.recv_from(&mut data).unwrap();
        format!(
            "{} {}",
            String::from_utf8_lossy(&data[..length]),
            sender.ip()
        )
    };
    let honest = bind(&instance, "0.0.0.0:0");
    let expect_only_honest = |attempt: &str| {
        honest.send_to(b"honest", "192.168.8.121:6000").unwrap();
        assert_eq!(next_sender(), "honest 192.168.8.121", "{attempt}");
    };
    wait_for_text("6000", || {
        lab.run("node2", "nft list set ip arpanet2-ingress ports")
    });
    expect_only_honest("none");

    // Without a filter, the host accepts any source from a bridge.
    let filters = "for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $file; done";
    lab.shell("node2", filters);
    for forged in ["203.0.113.9", "10.2.0.99", "10.255.0.14"] {
        lab.docker(
            "node2",
            &format!("exec w2 ip address add {forged}/32 dev lo"),
        );
        let forger = bind(&instance, &format!("{forged}:0"));
        forger.send_to(b"forged", "192.168.8.121:6000").unwrap();
        assert_eq!(next_sender(), "forged 192.168.8.121");
    }
    let outside = lab.namespace("node4");
    lab.run("node4", "ip address add 10.2.0.99/32 dev lo");
    lab.shell("node1", filters);
    bind(&outside, "10.2.0.99:0")
        .send_to(b"neighbour", "192.168.9.1:6000")
        .unwrap();
    expect_only_honest("a neighbour with an address of the network");
    lab.run("node4", "ip route add 10.255.0.0 via 192.168.9.1");
    bind(&outside, "0.0.0.0:0")
        .send_to(b"direct", "10.255.0.0:6000")
        .unwrap();
    expect_only_honest("a neighbour with a route to the router");

    // VXLAN, Ethernet, IP from 203.0.113.9 to the victim, and UDP to its port.
    let ports = lab.arpanet2("node1", "ingress --json");
    let ports: serde_json::Value = serde_json::from_str(&ports).unwrap();
    let address = ports[1]["instances"][0]["address"].as_str().unwrap();
    let address: std::net::SocketAddrV4 = address.parse().unwrap();
    let mac = [2, 0xA2, 10, 255, 0, 0];
    let mut ip = [
        [0x45, 0, 0, 29],
        [0; 4],
        [64, 17, 0, 0],
        [203, 0, 113, 9],
        address.ip().octets(),
    ]
    .concat();
    let sum: u32 = ip
        .chunks(2)
        .map(|it| u32::from(it[0]) << 8 | u32::from(it[1]))
        .sum();
    ip[10..12].copy_from_slice(&(!((sum + (sum >> 16)) as u16)).to_be_bytes());
    let udp = [0, 9, 0x1B, 0x58, 0, 9, 0, 0, b'x'];
    let frame = [
        &[8, 0, 0, 0, 0, 0, 1, 0][..],
        &mac,
        &mac,
        &[8, 0],
        &ip,
        &udp,
    ]
    .concat();
    bind(&victim, "0.0.0.0:0")
        .send_to(&frame, "169.254.1.1:4789")
        .unwrap();
    expect_only_honest("a datagram for the tunnel");

    // An instance uses its ordinary routes for datagrams that are not replies to a client.
    let listener = bind(&outside, "0.0.0.0:7001");
    receiver.send_to(b"own", (OUTSIDE, 7001)).unwrap();
    let (_, sender) = listener.recv_from(&mut [0; 8]).unwrap();
    assert_eq!(sender.ip().to_string(), NODES[0]);
    let overlay_ip = lab.container_ip("node2", "w2", "shop");
    let _ = bind(&instance, &format!("{overlay_ip}:0")).send_to(b"other network", address);
    expect_only_honest("a container of another network");
}
