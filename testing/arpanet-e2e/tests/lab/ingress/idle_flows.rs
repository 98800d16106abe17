//! A UDP server can write to a client after the kernel's own timeout for idle flows.

use std::net::UdpSocket;
use std::time::Duration;

use super::start_cluster;
use crate::waiting::{TIMEOUT, check_for, wait_for_eq};

const TIMEOUT_SETTING: &str = "net.netfilter.nf_conntrack_udp_timeout";

#[arpanet_live::needs(docker)]
#[test]
fn a_server_writes_to_an_idle_client() {
    let lab = start_cluster(2);
    for host in ["node1", "node2"] {
        lab.run(
            host,
            &format!("sysctl -w {TIMEOUT_SETTING}=1 {TIMEOUT_SETTING}_stream=1"),
        );
    }
    wait_for_eq("shop", || lab.docker_networks("node1"));
    lab.docker_run_idle(
        "node1",
        "sip",
        "--network shop --label arpanet.ingress=5061:5060/udp",
    );
    let container = lab.container_namespace("node1", "sip");
    let server = container
        .run(|| UdpSocket::bind("0.0.0.0:5060"))
        .unwrap()
        .unwrap();
    server
        .set_read_timeout(Some(Duration::from_millis(200)))
        .unwrap();
    // The first client uses the node of the server, and the second one the other node.
    let flows = [
        ("node2", "192.168.8.120:5061", 1),
        ("node1", "192.168.8.121:5061", 2),
    ];
    let flows = flows.map(|(host, to, number)| {
        let (mut datagram, mut sender) = ([0], None);
        let client = lab.namespace(host).run(|| UdpSocket::bind("0.0.0.0:0"));
        let client = client.unwrap().unwrap();
        wait_for_eq([number], || {
            client.send_to(&[number], to).unwrap();
            sender = server.recv_from(&mut datagram).ok().map(|it| it.1);
            datagram
        });
        (client, to, sender.unwrap())
    });
    // The routers have their own timeouts, which exceed the duration of a test.
    check_for(Duration::from_secs(2), || {
        for host in ["node1", "node2"] {
            let read = format!(
                "nsenter --net=/run/arpanet2/router sysctl -n {TIMEOUT_SETTING} {TIMEOUT_SETTING}_stream"
            );
            assert_eq!(lab.run(host, &read), "300\n300");
        }
    });
    for (client, to, sender) in flows {
        server.send_to(b"call", sender).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        assert_eq!(client.recv_from(&mut [0; 4]).unwrap().1.to_string(), to);
    }
}
