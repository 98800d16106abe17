//! Ends the waiting of clients whose server is on a failed host.
//!
//! The router answers for that host with resets. A client that only waits for a reply sends nothing that could be reset, so it gets a
//! *probe*: a forged segment, which its kernel acknowledges. A server that still has the connection ignores that acknowledgement.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Weak;
use std::time::Duration;

use arpanet_core::blocking::run_blocking;
use arpanet_core::discovery::MemberState;
use arpanet_core::ingress::URL_ADDRESSES;
use arpanet_core::overlay::{AddressLoss, AttachAddr};
use arpanet_core::{AppAddr, NodeAddr, Result};
use arpanet_netlink::TransportProtocol::Tcp;
use arpanet_netlink::nftables::Statement::{Equals, InSet, PacketMark, Refuse};
use arpanet_netlink::nftables::{Field, Hook, Set, Table};
use arpanet_netlink::{Namespace, established_connections};
use futures_util::future::join_all;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use crate::pinger::{Pinger, checksum};
use crate::redirects::{TCP_ACK, TCP_SYN};
use crate::router::Router;
use crate::transport::RunningTransport;

const TABLE_NAME: &str = "arpanet2-lost";
/// After ingress has marked its packets.
const FILTER_PRIORITY: i32 = 0;
const PING_TIMEOUT: Duration = Duration::from_millis(500);
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// The pauses between the probes after a change. The containers of a host that has returned start one after another.
const PROBE_PAUSES: [u64; 8] = [1, 1, 2, 4, 8, 16, 32, 64];

/// The addresses of failed hosts, and what the router does about them.
#[derive(Debug, Default)]
pub(crate) struct LostAddresses {
    losses: watch::Sender<BTreeMap<AppAddr, AddressLoss>>,
    rules: Mutex<Rules>,
}

#[derive(Debug, Default)]
struct Rules {
    /// The nodes that are down, and answer no ping. A tunnel in the kernel or of Weave also works without an agent.
    silent: BTreeSet<NodeAddr>,
    /// The unreachable and the ended addresses in the table. `None` while a previous process can have left one.
    installed: Option<[BTreeSet<Ipv4Addr>; 2]>,
}

impl LostAddresses {
    fn select(&self, is_selected: impl Fn(AddressLoss) -> bool) -> BTreeSet<AppAddr> {
        let losses = self.losses.borrow();
        let selected = losses.iter().filter(|(_, loss)| is_selected(**loss));
        selected.map(|(addr, _)| *addr).collect()
    }

    fn unreachable_nodes(&self) -> BTreeSet<NodeAddr> {
        let losses = self.losses.borrow();
        let nodes = losses.values().filter_map(|loss| match loss {
            AddressLoss::Unreachable(node) => Some(*node),
            _ => None,
        });
        nodes.collect()
    }

    fn to_probe(&self) -> BTreeSet<AppAddr> {
        self.select(|loss| matches!(loss, AddressLoss::Ended | AddressLoss::Returned))
    }
}

impl Router {
    /// Without these rules, clients only wait longer. So a kernel that rejects them causes no error.
    pub(crate) async fn set_lost_addresses(&self, losses: &BTreeMap<AppAddr, AddressLoss>) {
        self.lost.losses.send_replace(losses.clone());
        self.update_resets(&mut *self.lost.rules.lock().await).await;
    }

    async fn update_resets(&self, rules: &mut Rules) {
        rules.silent = &rules.silent & &self.lost.unreachable_nodes();
        let is_silent =
            |loss| matches!(loss, AddressLoss::Unreachable(node) if rules.silent.contains(&node));
        let ended = self.lost.select(|loss| loss == AddressLoss::Ended);
        let addresses = [self.lost.select(is_silent), ended]
            .map(|all| BTreeSet::from_iter(all.iter().map(|addr| addr.ip())));
        if rules.installed.take().as_ref() != Some(&addresses) {
            let (router, addresses) = (self.namespace().clone(), addresses.clone());
            let installed = self.table_updates.run(move || install(&router, &addresses));
            if let Err(error) = installed.await {
                tracing::warn!(%error, "could not refuse the connections to a failed host");
            }
        }
        rules.installed = Some(addresses);
    }

    /// Probes the connections of the attached containers to these addresses, and to redirected ones, which can have led to them.
    async fn probe_connections(&self, servers: &BTreeSet<AppAddr>) {
        let mut clients = BTreeMap::new();
        {
            let state = self.state.lock().await;
            for (addr, name) in &state.links.attached {
                if let AttachAddr::Application(own) = addr
                    && servers.iter().any(|server| server.net() == own.net())
                {
                    let redirected = state.redirects.get(name).into_iter().flatten();
                    let ips = servers.iter().map(|server| server.ip());
                    let ips = BTreeSet::from_iter(ips.chain(redirected.map(|(ip, _)| *ip)));
                    clients.insert(name.clone(), (own.ip(), ips));
                }
            }
        }
        for (container, (ip, servers)) in clients {
            let probed = async {
                match self.container_namespace(ip).await? {
                    Some(client) => {
                        run_blocking(move || client.run(|| probe(|ip| servers.contains(ip)))).await
                    }
                    None => Ok(Ok(())),
                }
            };
            // A container can end at any time.
            let result = probed.await;
            if !matches!(result, Ok(Ok(()))) {
                tracing::debug!(%container, ?result, "could not probe the connections of a container");
            }
        }
    }
}

/// Deletes the kernel's table with the name of an empty one. That counts as installed if the kernel has no rules under its name.
pub(crate) fn remove(router: &Namespace, empty: &Table) -> Result<()> {
    match empty.is_installed(router) {
        Ok(false) => empty.delete(router),
        _ => Ok(()),
    }
}

/// The table exists only while it is needed, because each forwarded packet passes it.
fn install(router: &Namespace, [unreachable, ended]: &[BTreeSet<Ipv4Addr>; 2]) -> Result<()> {
    let table = Table::new(TABLE_NAME);
    if unreachable.is_empty() && ended.is_empty() {
        return remove(router, &table);
    }
    let set = |name, ips: &BTreeSet<Ipv4Addr>| {
        let keys = ips.iter().map(|ip| ip.octets().to_vec());
        Set::new(name, &[Field::Destination], keys)
    };
    let is_to = |name| InSet(vec![Field::Destination], name);
    let is_tcp = Equals(Field::Protocol.into(), vec![Tcp.number()]);
    let is_new = Equals(
        Field::TcpFlags.masked([TCP_SYN | TCP_ACK], [0]),
        vec![TCP_SYN],
    );
    let rules = vec![
        vec![
            is_to("unreachable"),
            PacketMark(0),
            is_tcp,
            is_new,
            Refuse(Tcp),
        ],
        vec![is_to("ended"), PacketMark(0), Refuse(Tcp)],
    ];
    let table = table.set(set("unreachable", unreachable));
    let table = table.set(set("ended", ended));
    (table.chain(Hook::FilterPrerouting, FILTER_PRIORITY, rules)).update(router)?;
    // The next packet of a client of ingress then reaches another instance, which resets the connection.
    // The proxy does not wait for the host's return, because it can repeat a request.
    router.delete_connections(|it| {
        let is_of_proxy = URL_ADDRESSES.contains(it.destination.ip());
        let server = it.server.ip();
        it.protocol == Tcp
            && (ended.contains(server) || (is_of_proxy && unreachable.contains(server)))
    })
}

/// Sends a probe to each connection of the calling thread's network namespace whose other end is selected.
pub(crate) fn probe(is_selected: impl Fn(&Ipv4Addr) -> bool) -> std::io::Result<()> {
    let socket = probe_socket()?;
    for (client, server) in established_connections() {
        if is_selected(server.ip()) {
            socket.send_to(&probe_packet(server, client), &client.into())?;
        }
    }
    Ok(())
}

pub(crate) fn probe_socket() -> std::io::Result<Socket> {
    const IPPROTO_RAW: i32 = 255;
    Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(IPPROTO_RAW)))
}

/// Returns a SYN-ACK, to which an open connection responds with an ACK (RFC 5961, section 4). Connection tracking ignores it.
pub(crate) fn probe_packet(from: SocketAddrV4, to: SocketAddrV4) -> Vec<u8> {
    const HEADER_WORDS: u8 = 5;
    const HOP_LIMIT: u8 = 64;
    let addresses = [from.ip().octets(), to.ip().octets()].concat();
    let mut segment = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    segment.resize(usize::from(HEADER_WORDS) * 4, 0);
    (segment[12], segment[13]) = (HEADER_WORDS << 4, TCP_SYN | TCP_ACK);
    let pseudo_header = [&addresses[..], &[0, Tcp.number(), 0, HEADER_WORDS * 4]].concat();
    let sum = checksum(&[&pseudo_header[..], &segment].concat());
    segment[16..18].copy_from_slice(&sum.to_be_bytes());
    // The kernel adds the length, the id and the checksum.
    let mut header = [0; 12];
    (header[0], header[8], header[9]) = (4 << 4 | HEADER_WORDS, HOP_LIMIT, Tcp.number());
    [&header[..], &addresses, &segment].concat()
}

/// Finds out which of the nodes that are down no longer forward packets.
pub(crate) async fn watch_nodes<S: RunningTransport>(transport: Weak<S>) {
    let Some(mut changes) = subscribe(&transport) else {
        return;
    };
    let mut down_since = BTreeMap::new();
    while let Some(running) = transport.upgrade() {
        let (router, nodes) = (running.router(), running.router().lost.unreachable_nodes());
        down_since.retain(|node, _| nodes.contains(node));
        let checks = nodes.iter().map(|node| {
            let since = *down_since.entry(*node).or_insert_with(Instant::now);
            is_silent(&*running, *node, since)
        });
        let results = nodes.iter().zip(join_all(checks).await);
        let silent = results.filter_map(|(node, is_silent)| is_silent.then_some(*node));
        {
            let rules = &mut *router.lost.rules.lock().await;
            rules.silent = silent.collect();
            if rules.installed.is_some() {
                router.update_resets(rules).await;
            }
        }
        drop(running);
        let pause = match nodes.is_empty() {
            true => Duration::MAX,
            false => PING_INTERVAL,
        };
        let _ = timeout(pause, changes.changed()).await;
    }
}

/// Whether a node that is down forwards no packets, and its agent is not just restarting.
///
/// A tunnel inside the agent pauses during a restart, and new connections should wait for it. The host still answers pings then.
async fn is_silent<S: RunningTransport>(running: &S, node: NodeAddr, down_since: Instant) -> bool {
    let can_be_restarting = async {
        let peers = running.peers().await;
        let endpoint = peers.iter().find(|peer| peer.node == node)?.endpoint;
        let SocketAddr::V4(host) =
            endpoint.filter(|_| down_since.elapsed() < MemberState::RESTART_TIME)?
        else {
            return None;
        };
        let pinger = Pinger::new(running.router().host_net.namespace()).ok()?;
        pinger.ping(*host.ip(), PING_TIMEOUT).await
    };
    let (reached, reply) = tokio::join!(
        running.wait_reachable(node, PING_TIMEOUT),
        can_be_restarting
    );
    reached.is_err() && reply.is_none()
}

/// Probes the connections to the addresses that have ended or returned, repeatedly after each change.
pub(crate) async fn probe_after_changes<S: RunningTransport>(transport: Weak<S>) {
    let Some(mut changes) = subscribe(&transport) else {
        return;
    };
    let mut pauses = PROBE_PAUSES.iter();
    while let Some(running) = transport.upgrade() {
        let servers = running.router().lost.to_probe();
        running.router().probe_connections(&servers).await;
        drop(running);
        let pause = pauses.next().filter(|_| !servers.is_empty());
        let pause = pause.map_or(Duration::MAX, |seconds| Duration::from_secs(*seconds));
        if timeout(pause, changes.changed()).await.is_ok() {
            pauses = PROBE_PAUSES.iter();
        }
    }
}

fn subscribe<S: RunningTransport>(
    transport: &Weak<S>,
) -> Option<watch::Receiver<BTreeMap<AppAddr, AddressLoss>>> {
    Some(transport.upgrade()?.router().lost.losses.subscribe())
}
