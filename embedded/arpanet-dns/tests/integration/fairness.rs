//! Tests that a client with many queries or connections does not block other clients.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use crate::test_server::resolver::{Resolver, addresses};
use crate::test_server::{TestServer, ask_stream, ips, question, sockets};
use arpanet_dns::DnsConfig;
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// Differs from the address of the tests themselves, which is 127.0.0.1.
const GREEDY_CLIENT: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// Shorter than the server's timeout for idle connections.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a server, and an upstream resolver that answers all queries except those for `slow.example.com`.
async fn server_with_slow_name() -> (Resolver, TestServer) {
    let resolver = Resolver::new(|question| match question.queries[0].name().to_ascii() {
        name if name == "slow.example.com." => Vec::new(),
        _ => vec![addresses(question, OUTSIDE, 1)],
    })
    .await;
    let config = DnsConfig::default().upstreams([resolver.at]);
    let server = TestServer::with(config.timeout(Duration::from_secs(60))).await;
    (resolver, server)
}

#[tokio::test]
async fn pending_queries_of_one_client_do_not_block_others() {
    let (_resolver, server) = server_with_slow_name().await;

    let hog = UdpSocket::bind((GREEDY_CLIENT, 0)).await.unwrap();
    hog.connect(server.at).await.unwrap();
    let slow = question("slow.example.com.", RecordType::A)
        .to_vec()
        .unwrap();
    // The first SERVFAIL shows that the client has used its share.
    let mut answer = [0; 512];
    let rejection = async {
        loop {
            hog.send(&slow).await.unwrap();
            if let Ok(length) = hog.try_recv(&mut answer) {
                break Message::from_vec(&answer[..length]).unwrap();
            }
            tokio::task::yield_now().await;
        }
    };
    let rejection = timeout(TIMEOUT, rejection).await.unwrap();
    assert_eq!(rejection.metadata.response_code, ResponseCode::ServFail);

    assert_eq!(server.ips("www.example.com.").await, [OUTSIDE]);
}

/// On Docker's bridge, containers can forge their addresses.
#[tokio::test]
async fn forged_clients_at_one_socket_do_not_block_other_sockets() {
    let (_resolver, server) = server_with_slow_name().await;
    let (udp, tcp) = sockets();
    let bridge = udp.local_addr().unwrap();
    server.dns.listen(udp, tcp).unwrap();

    let slow = question("slow.example.com.", RecordType::A)
        .to_vec()
        .unwrap();
    // Each client gets half of the free permits, so a few clients get all of them.
    for source in 10..30 {
        let forged = UdpSocket::bind((Ipv4Addr::new(127, 0, 0, source), 0));
        let forged = forged.await.unwrap();
        forged.connect(bridge).await.unwrap();
        let rejection = async {
            while forged.try_recv(&mut [0; 512]).is_err() {
                forged.send(&slow).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        timeout(TIMEOUT, rejection).await.unwrap();
    }
    assert_eq!(server.ips("www.example.com.").await, [OUTSIDE]);
}

#[tokio::test]
async fn idle_connections_of_one_client_do_not_block_others() {
    let server = TestServer::new().await;
    server.catalog.instance("web", "10.1.0.5", 80);
    server.until_ips("web.service.consul.", &["10.1.0.5"]).await;
    let mut idle = Vec::new();
    for _ in 0..200 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::from((GREEDY_CLIENT, 0))).unwrap();
        idle.push(socket.connect(server.at).await.unwrap());
    }
    let question = question("web.service.consul.", RecordType::A);
    let answer = timeout(TIMEOUT, ask_stream(server.at, &question)).await;
    assert_eq!(ips(&answer.unwrap()), [Ipv4Addr::new(10, 1, 0, 5)]);
}

#[tokio::test]
async fn a_flood_does_not_starve_other_tasks() {
    const QUERIES: usize = 200;
    let server = crate::test_server::TestServer::new().await;
    let query = crate::test_server::question("node1.node.consul.", RecordType::A)
        .to_vec()
        .unwrap();
    let client = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    client.set_nonblocking(true).unwrap();
    for _ in 0..QUERIES {
        client.send_to(&query, server.at).unwrap();
    }
    // The server runs on this thread. This task must get a turn before the queue is empty.
    let mut responses = 0;
    while responses == 0 {
        tokio::task::yield_now().await;
        responses = std::iter::from_fn(|| client.recv(&mut [0; 512]).ok()).count();
    }
    assert!(responses < QUERIES);
}
