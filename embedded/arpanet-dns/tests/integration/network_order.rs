//! Tests a container in several networks that have the same name.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::AppNet;
use arpanet_core::discovery::{Health, Instance};
use arpanet_dns::{ContainerClient, DnsConfig, EngineNames, EngineResolver};
use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use tokio::net::TcpSocket;
use tokio::sync::watch;

use crate::test_server::resolver::{Resolver, addresses};
use crate::test_server::{TestServer, ask, instance, ips, question, sockets};

const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 2, 0, 9);
const OWN: Ipv4Addr = Ipv4Addr::new(10, 2, 0, 5);
const SHARED: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 5);
/// The response of the engine and of Consul to every query.
const ELSEWHERE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);

#[derive(Debug)]
struct Engine(SocketAddr);

impl EngineResolver for Engine {
    fn address(&self) -> SocketAddr {
        self.0
    }

    fn udp_socket(&self) -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    }

    fn tcp_socket(&self) -> io::Result<TcpSocket> {
        TcpSocket::new_v4()
    }
}

fn net_of(ip: Ipv4Addr) -> AppNet {
    format!("10.{}.0.0/16", ip.octets()[1]).parse().unwrap()
}

fn web(ip: Ipv4Addr, is_service: bool) -> Instance {
    let web = instance("web", &ip.to_string(), 80, "0.1").in_net(Some(net_of(ip)));
    web.aliases(Vec::from_iter(
        (!is_service).then(|| "web".parse().unwrap()),
    ))
}

/// A container whose first network has [`OWN`], and whose second one has [`SHARED`].
struct Container<'a> {
    server: &'a TestServer,
    at: SocketAddr,
    client: watch::Sender<ContainerClient>,
}

impl Container<'_> {
    /// Replaces all instances, and waits until the server has them.
    async fn set_instances(&self, instances: &[Instance]) {
        let by_id = instances.iter().map(|one| (one.id.clone(), one.clone()));
        let catalog = &self.server.catalog;
        catalog.instances.replace(by_id.collect());
        // The server applies changes in their order. It answers for an alias without Consul.
        let mark = instance("mark", "10.9.0.1", 0, "0.1").aliases(vec!["mark".parse().unwrap()]);
        let has_mark = |answer: &Message| ips(answer) == [mark.ip];
        (self
            .server
            .until("mark.", RecordType::A, |answer| !has_mark(answer)))
        .await;
        catalog.put(mark.clone());
        self.server.until("mark.", RecordType::A, has_mark).await;
    }

    /// Returns the addresses in the response, also those of SRV records.
    async fn resolve(&self, name: &str, kind: RecordType) -> Vec<Ipv4Addr> {
        let mut answer = ask(self.at, &question(name, kind)).await;
        answer.answers.append(&mut answer.additionals);
        ips(&answer)
    }

    fn declare(&self, network: &str, names: &[&str]) {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        let all = BTreeMap::from([(network.to_owned(), names)]);
        self.server.dns.set_declared_names(all);
    }
}

async fn with_container(has_consul: bool, test: impl AsyncFnOnce(&Container<'_>)) {
    let other = Resolver::new(|question| vec![addresses(question, ELSEWHERE, 1)]).await;
    let server = match has_consul {
        true => TestServer::with(DnsConfig::default().forward_zone(other.at)).await,
        false => TestServer::new().await,
    };
    let (client, receiver) = watch::channel(ContainerClient::new(
        CLIENT,
        vec![net_of(OWN), net_of(SHARED)],
        EngineNames::Unregistered,
    ));
    let (sockets, engine) = (sockets(), Arc::new(Engine(other.at)));
    let container = Container {
        server: &server,
        at: sockets.0.local_addr().unwrap(),
        client,
    };
    tokio::select! {
        result = server.dns.serve_container(sockets, receiver, engine) => panic!("{result:?}"),
        () = test(&container) => {}
    }
}

#[tokio::test]
async fn only_the_first_network_with_a_name_answers_even_if_its_containers_are_down() {
    for (has_consul, is_service) in [(false, false), (false, true), (true, false), (true, true)] {
        with_container(has_consul, async |container| {
            let expect = async |expected: &[Ipv4Addr]| {
                let names = ["web.", "tasks.web.", "web.service.consul."];
                for name in &names[..2 + usize::from(is_service)] {
                    for kind in [RecordType::A, RecordType::SRV] {
                        let found = container.resolve(name, kind).await;
                        assert_eq!(found, expected, "{name} {kind} {has_consul} {is_service}");
                    }
                }
            };
            let (own, shared) = (web(OWN, is_service), web(SHARED, is_service));
            for (health, is_returned) in [
                (Health::Passing, true),
                (Health::Starting, true),
                (Health::Critical, !is_service),
                (Health::Suspended, false),
            ] {
                let instances = [own.clone().health(health), shared.clone()];
                container.set_instances(&instances).await;
                expect(is_returned.then_some(OWN).as_slice()).await;
            }
            container.declare(&net_of(OWN).to_string(), &["web", "web.service"]);
            container.set_instances(&[shared]).await;
            expect(&[]).await;
            container.declare(&net_of(OWN).to_string(), &["db"]);
            if !(has_consul && is_service) {
                expect(&[SHARED]).await;
            }
        })
        .await;
    }
}

#[tokio::test]
async fn an_address_in_the_second_network_keeps_its_reverse_name() {
    with_container(false, async |container| {
        (container.set_instances(&[web(OWN, false), web(SHARED, false)])).await;
        let query = question("5.0.1.10.in-addr.arpa.", RecordType::PTR);
        assert_eq!(ask(container.at, &query).await.answers.len(), 1);
    })
    .await;
}

#[tokio::test]
async fn the_engine_resolves_a_name_of_an_earlier_network_of_the_host() {
    with_container(false, async |container| {
        container.set_instances(&[web(SHARED, false)]).await;
        (container.client).send_modify(|client| client.engine_names = EngineNames::All);
        container.declare("blog_default", &["web"]);
        for (later, expected) in [(vec![net_of(SHARED)], ELSEWHERE), (vec![], SHARED)] {
            let local = vec![("blog_default".to_owned(), later)];
            container.server.dns.set_local_networks(CLIENT, local);
            assert_eq!(container.resolve("web.", RecordType::A).await, [expected]);
        }
    })
    .await;
}

#[tokio::test]
async fn the_first_query_waits_for_the_order_of_the_networks() {
    with_container(false, async |container| {
        (container.client).send_modify(|client| client.engine_names = EngineNames::Unknown);
        (container.set_instances(&[web(OWN, false), web(SHARED, false)])).await;
        let inspect = async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            container.client.send_modify(|client| {
                client.networks.reverse();
                client.engine_names = EngineNames::Unregistered;
            });
        };
        let (found, ()) = tokio::join!(container.resolve("web.", RecordType::A), inspect);
        assert_eq!(found, [SHARED]);
    })
    .await;
}

#[tokio::test]
async fn the_name_of_a_group_without_a_leader_reaches_nothing_else() {
    for has_consul in [false, true] {
        with_container(has_consul, async |container| {
            let resolve = async || container.resolve("web.", RecordType::A).await;
            let (member, dns) = (web(OWN, false), &container.server.dns);
            let foreign = web(Ipv4Addr::new(10, 3, 0, 5), true);
            dns.set_group_names(vec![member.clone()]);
            // A snapshot of discovery keeps the name.
            container.set_instances(&[web(SHARED, false)]).await;
            assert_eq!(resolve().await, [OWN]);
            dns.set_group_names(vec![member.health(Health::Suspended)]);
            assert!(resolve().await.is_empty());

            dns.set_group_names(Vec::new());
            assert_eq!(resolve().await, [SHARED]);
            container.declare(&net_of(OWN).to_string(), &["@web"]);
            for others in [vec![web(SHARED, false)], vec![foreign], vec![]] {
                container.set_instances(&others).await;
                assert!(resolve().await.is_empty(), "{others:?}");
            }
        })
        .await;
    }
}
