//! A DNS server on loopback with an in-memory catalog, and functions to query it.
#![allow(unreachable_pub)]

pub mod resolver;

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::admission::Membership;
use arpanet_core::discovery::{
    DiscoveryCapabilities, Instance, Member, Selector, ServiceSummary, WriteResult,
};
use arpanet_core::roster::Role;
use arpanet_core::watch::{Watch, WatchHub};
use arpanet_core::{Discovery, InstanceId, NodeAddr, Result, ServiceName};
use arpanet_dns::{DnsConfig, DnsServer};
use async_trait::async_trait;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A discovery backend whose data is set by the test.
#[derive(Debug, Default)]
pub struct Catalog {
    pub instances: WatchHub<InstanceId, Instance>,
    pub members: WatchHub<NodeAddr, Member>,
}

#[async_trait]
impl Discovery for Catalog {
    fn name(&self) -> &'static str {
        "test"
    }

    fn capabilities(&self) -> DiscoveryCapabilities {
        DiscoveryCapabilities::all()
            .without_records()
            .without_admission()
    }

    async fn start(&self, _: &Membership) -> Result<()> {
        Ok(())
    }

    async fn register(&self, instance: Instance) -> Result<WriteResult> {
        self.instances.upsert(instance.id.clone(), instance);
        Ok(WriteResult::default())
    }

    async fn deregister(&self, id: &InstanceId) -> Result<()> {
        self.instances.remove(id);
        Ok(())
    }

    async fn lookup(&self, _: &ServiceName) -> Result<Vec<Instance>> {
        Ok(self.instances.snapshot().into_values().collect())
    }

    async fn services(&self) -> Result<Vec<ServiceSummary>> {
        Ok(Vec::new())
    }

    async fn members(&self) -> Result<Vec<Member>> {
        Ok(self.members.snapshot().into_values().collect())
    }

    async fn watch(&self, selector: Selector) -> Result<Watch<InstanceId, Instance>> {
        Ok(self
            .instances
            .watch_where(move |_, instance| selector.matches(instance)))
    }

    async fn watch_members(&self) -> Result<Watch<NodeAddr, Member>> {
        Ok(self.members.watch())
    }

    async fn remove_member(&self, _: NodeAddr) -> Result<()> {
        Ok(())
    }

    async fn leave(&self, _: Duration) -> Result<()> {
        Ok(())
    }

    async fn stop(&self) -> Result<()> {
        Ok(())
    }
}

impl Catalog {
    /// Adds a reachable node `nodeB` with the address 0.B.
    pub fn node(&self, b: u8) {
        let member = member(b);
        self.members.upsert(member.node, member);
    }

    /// Adds an instance on node 0.1, without a network.
    pub fn instance(&self, service: &str, ip: &str, port: u16) -> Instance {
        let instance = instance(service, ip, port, "0.1");
        self.put(instance.clone());
        instance
    }

    pub fn put(&self, instance: Instance) {
        self.instances.upsert(instance.id.clone(), instance);
    }
}

pub fn member(b: u8) -> Member {
    let node = NodeAddr::new(0, b).unwrap();
    Member::new(node, format!("node{b}").parse().unwrap(), Role::Server)
}

pub fn instance(service: &str, ip: &str, port: u16, node: &str) -> Instance {
    Instance::new(
        format!("{node}:{service}:{ip}:{port}").parse().unwrap(),
        service.parse().unwrap(),
        ip.parse().unwrap(),
        port,
        node.parse().unwrap(),
    )
}

/// Binds a UDP and a TCP socket to the same free port.
pub fn sockets() -> (UdpSocket, TcpListener) {
    loop {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()) {
            return (udp, tcp);
        }
    }
}

/// A DNS server whose catalog contains node 0.1.
pub struct TestServer {
    pub catalog: Arc<Catalog>,
    pub dns: DnsServer,
    pub at: SocketAddr,
}

impl TestServer {
    pub async fn new() -> Self {
        Self::with(DnsConfig::default()).await
    }

    pub async fn with(config: DnsConfig) -> Self {
        let catalog = Arc::new(Catalog::default());
        catalog.node(1);
        let (udp, tcp) = sockets();
        let at = udp.local_addr().unwrap();
        let dns = DnsServer::start(config, Arc::clone(&catalog) as _, vec![(udp, tcp)])
            .await
            .unwrap();
        Self { catalog, dns, at }
    }

    pub async fn ask(&self, name: &str, kind: RecordType) -> Message {
        ask(self.at, &question(name, kind)).await
    }

    /// Returns the A records of a name, in the order of the response.
    pub async fn ips(&self, name: &str) -> Vec<Ipv4Addr> {
        ips(&self.ask(name, RecordType::A).await)
    }

    /// Repeats a query until the response satisfies the condition.
    pub async fn until(
        &self,
        name: &str,
        kind: RecordType,
        is_expected: impl Fn(&Message) -> bool,
    ) -> Message {
        let repeat = async {
            loop {
                let answer = self.ask(name, kind).await;
                if is_expected(&answer) {
                    return answer;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(10), repeat)
            .await
            .expect("the expected response did not arrive in time")
    }

    pub async fn until_ips(&self, name: &str, expected: &[&str]) {
        let mut expected: Vec<Ipv4Addr> = expected.iter().map(|ip| ip.parse().unwrap()).collect();
        expected.sort();
        self.until(name, RecordType::A, |answer| {
            let mut actual = ips(answer);
            actual.sort();
            actual == expected
        })
        .await;
    }
}

pub fn ips(answer: &Message) -> Vec<Ipv4Addr> {
    let ip = |data: &RData| match data {
        RData::A(a) => Some(a.0),
        _ => None,
    };
    answer
        .answers
        .iter()
        .filter_map(|record| ip(&record.data))
        .collect()
}

pub fn question(name: &str, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

/// Sends a query over UDP, and checks that the response belongs to it.
pub async fn ask(at: SocketAddr, question: &Message) -> Message {
    let bytes = exchange(at, &question.to_vec().unwrap()).await;
    let answer = Message::from_vec(&bytes).unwrap();
    assert_eq!(answer.metadata.id, question.metadata.id);
    assert_eq!(answer.queries, question.queries);
    answer
}

/// Sends bytes over UDP and returns the response.
pub async fn exchange(at: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(at).await.unwrap();
    socket.send(bytes).await.unwrap();
    let mut buffer = vec![0; 65_536];
    let length = tokio::time::timeout(Duration::from_secs(10), socket.recv(&mut buffer))
        .await
        .expect("no response")
        .unwrap();
    buffer.truncate(length);
    buffer
}

/// Sends a query over TCP.
pub async fn ask_stream(at: SocketAddr, question: &Message) -> Message {
    let mut stream = tokio::net::TcpStream::connect(at).await.unwrap();
    let bytes = question.to_vec().unwrap();
    stream
        .write_u16(bytes.len().try_into().unwrap())
        .await
        .unwrap();
    stream.write_all(&bytes).await.unwrap();
    let length = stream.read_u16().await.unwrap();
    let mut answer = vec![0; usize::from(length)];
    stream.read_exact(&mut answer).await.unwrap();
    Message::from_vec(&answer).unwrap()
}
