//! Tests how a server hands its sockets over to another one.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use crate::test_server::resolver::addresses;
use crate::test_server::{Catalog, ips, question, sockets};
use arpanet_dns::{DnsConfig, DnsServer};
use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// Time in which a server that is not paused would respond.
const SILENCE: Duration = Duration::from_millis(100);

async fn receive(socket: &UdpSocket) -> (Message, std::net::SocketAddr) {
    let mut buffer = [0; 512];
    let received = timeout(Duration::from_secs(30), socket.recv_from(&mut buffer));
    let (length, from) = received.await.unwrap().unwrap();
    (Message::from_vec(&buffer[..length]).unwrap(), from)
}

#[tokio::test]
async fn completes_forwarded_queries_and_leaves_new_ones_to_the_next_server() {
    let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (udp, tcp) = sockets();
    let address = udp.local_addr().unwrap();
    let start = async |web: &str| {
        let catalog = Arc::new(Catalog::default());
        catalog.node(1);
        catalog.instance("web", web, 80);
        let config = DnsConfig::default()
            .upstreams([upstream.local_addr().unwrap()])
            .timeout(Duration::from_secs(30));
        let sockets = vec![(udp.try_clone().unwrap(), tcp.try_clone().unwrap())];
        DnsServer::start(config, catalog, sockets).await.unwrap()
    };
    let query = |name| question(name, RecordType::A).to_vec().unwrap();
    let first = start("10.1.0.1").await;
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.connect(address).await.unwrap();

    client.send(&query("www.example.com.")).await.unwrap();
    let (forwarded, server) = receive(&upstream).await;
    assert!(timeout(SILENCE, first.pause()).await.is_err());
    let response = addresses(&forwarded, OUTSIDE, 1);
    upstream.send_to(&response, server).await.unwrap();
    first.pause().await;
    assert_eq!(ips(&receive(&client).await.0), [OUTSIDE]);

    let web = query("web.service.consul.");
    client.send(&web).await.unwrap();
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_u16(web.len() as u16).await.unwrap();
    stream.write_all(&web).await.unwrap();
    assert!(timeout(SILENCE, receive(&client)).await.is_err());
    first.stop().await;

    let _second = start("10.1.0.2").await;
    let expected = [Ipv4Addr::new(10, 1, 0, 2)];
    assert_eq!(ips(&receive(&client).await.0), expected);
    let mut response = vec![0; stream.read_u16().await.unwrap().into()];
    stream.read_exact(&mut response).await.unwrap();
    assert_eq!(ips(&Message::from_vec(&response).unwrap()), expected);
}
