//! Finds members whose underlay address has changed while they were unreachable.
//!
//! Gossip follows a member as long as one side keeps its address. Otherwise, this node sends solicitations to:
//!
//! - the member's former addresses
//! - the addresses that it has published, such as those of another address family
//! - the current addresses of its advertised host name
//! - all hosts of the local networks, by IPv4 broadcast and IPv6 multicast, if this node reaches no majority
//! - an address that the operator provides

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::blocking::PersistedValue;
use arpanet_core::cluster::{Subsystem, SubsystemContext};
use arpanet_core::discovery::{Member, Record, RecordKey};
use arpanet_core::task::JoinSetExt;
use arpanet_core::watch::{Change, Watch};
use arpanet_core::{DatagramTransport, Discovery, Error, ErrorKind, NodeAddr, Result};
use arpanet_gossip::GossipDiscovery;
use arpanet_macros::async_impl;
use arpanet_netlink::Namespace;
use arpanet_util::dual_stack::canonical;
use futures_util::future::join_all;
use ipnet::IpNet;
use parking_lot::Mutex;
use rand::seq::IteratorRandom;

use tokio::net::{UdpSocket, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::backends::address_families::{ADDRESSES_KEY, AddressFamilies, decode_addresses};
use crate::config::settings::OverlayKind;
use crate::host::underlay_addresses::addresses_with_links;
use crate::paths::Paths;
use crate::process::start_protocol::NodeSpec;
use crate::state::files::remove_file;
use crate::state::json_files::open_persisted;
use crate::state::peers::PeerHistory;

/// The record with a node's advertised `HOST:PORT`.
const HOST_NAME_KEY: &str = "advertised-name";
/// Limit for the stored addresses of a member, and for those of its name in each family.
const MAX_ADDRESSES: usize = 4;
/// The multicast group of all hosts on a link.
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const MEMBERS_PER_ROUND: usize = 16;
/// The interval between rounds doubles up to the maximum.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(8);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node sends broadcasts after its start or a change of its addresses. Later, moved members find it at its known address.
/// Broadcasts are limited because any neighbour can relay them, and so become the path between two nodes.
const BROADCAST_PERIOD: Duration = Duration::from_secs(120);
/// Time limit for an address that the operator provides.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// Searches for unreachable members. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct PeerSearch {
    pub(crate) gossip: Arc<GossipDiscovery>,
    /// `None` with weave, which uses only IPv4.
    pub(crate) families: Option<AddressFamilies>,
    transport: Arc<dyn DatagramTransport>,
    port: u16,
    host_name: Option<String>,
    histories: Arc<PersistedValue<BTreeMap<NodeAddr, PeerHistory>>>,
    tasks: Arc<Mutex<JoinSet<()>>>,
}

impl PeerSearch {
    pub(crate) fn open(
        paths: &Paths,
        node: &NodeSpec,
        gossip: Arc<GossipDiscovery>,
        transport: Arc<dyn DatagramTransport>,
    ) -> Result<Self> {
        let histories = match open_persisted(paths.peers_file()) {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                // The node needs the file only to find hosts that have moved.
                tracing::warn!(%error, "discarding the former addresses of other nodes");
                remove_file(&paths.peers_file())?;
                open_persisted(paths.peers_file())?
            }
            opened => opened?,
        };
        let settings = &node.settings;
        let families = (settings.overlay != OverlayKind::Weave).then(|| AddressFamilies {
            gossip: Arc::clone(&gossip),
            local_node: node.address,
            port: settings.port,
            advertise: node.advertise,
        });
        Ok(Self {
            families,
            gossip,
            transport,
            port: settings.port,
            host_name: settings.advertised_name.clone(),
            histories: Arc::new(histories),
            tasks: Arc::default(),
        })
    }

    /// Solicits all unreachable members at one address, until a member is connected there.
    pub(crate) async fn find_at(&self, endpoint: SocketAddr) -> Result<()> {
        let endpoint = canonical(endpoint);
        let deadline = Instant::now() + PEER_TIMEOUT;
        while Instant::now() < deadline {
            let members = self.gossip.members().await?;
            if members.iter().any(|member| {
                member.reachable && !member.is_relayed && self.is_at(member, endpoint)
            }) {
                return Ok(());
            }
            for member in members
                .iter()
                .filter(|member| !member.reachable || member.is_relayed)
            {
                self.solicit(member.node, &[endpoint]).await;
            }
            sleep(MIN_INTERVAL / 2).await;
        }
        let message =
            format!("this node is running, but no member of its cluster responds at {endpoint}");
        Err(Error::new(ErrorKind::Timeout, message)
            .with_hint("check that a node runs on that host, and that its UDP port is open"))
    }

    /// Whether the member has this address. A member with several addresses may be connected at another one.
    fn is_at(&self, member: &Member, endpoint: SocketAddr) -> bool {
        let histories = self.histories.get();
        let history = histories.get(&member.node);
        member.endpoint == Some(endpoint)
            || history.is_some_and(|history| history.published.contains(&endpoint))
    }

    async fn solicit(&self, node: NodeAddr, addresses: &[SocketAddr]) {
        let Some(datagram) = self.gossip.solicitation(node, None) else {
            return;
        };
        for address in addresses {
            if let Err(error) = self.transport.send(&datagram, *address).await {
                tracing::debug!(%error, %address, "could not send a solicitation");
            }
        }
    }

    async fn search_continuously(self, mut watch: Watch<NodeAddr, Member>) {
        let mut members = BTreeMap::new();
        let mut location = HostLocation::new(lan_addresses().await.unwrap_or_default());
        let mut interval = MIN_INTERVAL;
        loop {
            while let Some(change) = watch.try_next() {
                let Some(change) = change else { return };
                change.apply_to(&mut members);
            }
            self.store_addresses(&members).await;
            let missing: Vec<NodeAddr> = members
                .values()
                .filter(|member| !member.reachable || member.is_relayed)
                .map(|member| member.node)
                .collect();
            if missing.is_empty() {
                interval = MIN_INTERVAL;
                watch.ready().await;
                continue;
            }
            let unreachable = members.values().filter(|member| !member.reachable);
            let is_minority = 2 * unreachable.count() >= members.len();
            let missing = missing
                .into_iter()
                .sample(&mut rand::rng(), MEMBERS_PER_ROUND);
            if is_minority && let Err(error) = self.broadcast(&missing, &mut location).await {
                tracing::debug!(%error, "could not search the local networks");
            }
            join_all(missing.iter().map(|node| self.search_history(*node))).await;
            sleep(interval).await;
            interval = MAX_INTERVAL.min(interval * 2);
        }
    }

    async fn search_history(&self, node: NodeAddr) {
        let history = self.histories.get().get(&node).cloned().unwrap_or_default();
        self.solicit(node, &history.addresses).await;
        // The member can have changed its port together with this node.
        let with_port = |at: &SocketAddr| SocketAddr::new(at.ip(), self.port);
        let mut moved: Vec<_> = history.addresses.iter().map(with_port).collect();
        moved.retain(|at| !history.addresses.contains(at));
        self.solicit(node, &moved).await;
        // Further IPv4 addresses belong to networks that the operator has not chosen for the cluster.
        let has_ipv4 = history.addresses.iter().any(SocketAddr::is_ipv4);
        let mut published = history.published;
        published.retain(|at| !history.addresses.contains(at) && (at.is_ipv6() || !has_ipv4));
        self.solicit(node, &published).await;
        if let Some(name) = history.host_name
            && let Ok(Ok(resolved)) = timeout(LOOKUP_TIMEOUT, lookup_host(name)).await
        {
            let (ipv4, ipv6): (Vec<_>, Vec<_>) = resolved.partition(SocketAddr::is_ipv4);
            for mut addresses in [ipv4, ipv6] {
                addresses.truncate(MAX_ADDRESSES);
                self.solicit(node, &addresses).await;
            }
        }
    }

    /// Uses its own socket, so that no member can make gossip or the tunnel send broadcasts.
    async fn broadcast(&self, nodes: &[NodeAddr], location: &mut HostLocation) -> Result<()> {
        let datagrams: Vec<_> = nodes
            .iter()
            .filter_map(|node| self.gossip.solicitation(*node, Some(self.port)))
            .collect();
        for (address, link) in location.networks_to_search(lan_addresses().await?) {
            let (from, to): (SocketAddr, SocketAddr) = match *address {
                IpNet::V4(net) => (
                    (Ipv4Addr::UNSPECIFIED, 0).into(),
                    (net.broadcast(), self.port).into(),
                ),
                // The kernel would select a link-local source, which the member cannot use as an endpoint.
                IpNet::V6(net) => (
                    (net.addr(), 0).into(),
                    SocketAddrV6::new(ALL_NODES, self.port, 0, *link).into(),
                ),
            };
            let send = async {
                let socket = UdpSocket::bind(from).await?;
                socket.set_broadcast(true)?;
                for datagram in &datagrams {
                    socket.send_to(datagram, to).await?;
                }
                std::io::Result::Ok(())
            };
            // Fails for links that are down.
            let _ = send.await;
        }
        Ok(())
    }

    async fn store_addresses(&self, members: &BTreeMap<NodeAddr, Member>) {
        self.store(|histories| {
            for (node, member) in members {
                let Some(endpoint) = member.endpoint else {
                    continue;
                };
                let addresses = &mut histories.entry(*node).or_default().addresses;
                addresses.retain(|address| *address != endpoint);
                addresses.insert(0, endpoint);
                addresses.truncate(MAX_ADDRESSES);
            }
        })
        .await;
    }

    /// Keeps the content of removed records, because a stopped node can return at another address.
    async fn store_records(
        self,
        mut watch: Watch<(NodeAddr, RecordKey), Record>,
        apply: fn(&mut PeerHistory, Record),
    ) {
        while let Some(change) = watch.next().await {
            let records = match change {
                Change::Snapshot(records) => records,
                Change::Upsert(key, record) => BTreeMap::from([(key, record)]),
                _ => continue,
            };
            self.store(|histories| {
                for ((node, _), record) in records {
                    apply(histories.entry(node).or_default(), record);
                }
            })
            .await;
        }
    }

    async fn store(&self, change: impl FnOnce(&mut BTreeMap<NodeAddr, PeerHistory>) + Send) {
        if let Err(error) = self.histories.change(change).await {
            tracing::warn!(
                error = error.message_with_causes(),
                "could not store the addresses of other nodes"
            );
        }
    }
}

/// An address of this host, and the index of its link.
type LanAddress = (IpNet, u32);

/// The addresses of this host, and when they were first seen.
struct HostLocation {
    addresses: Vec<LanAddress>,
    since: Instant,
}

impl HostLocation {
    fn new(addresses: Vec<LanAddress>) -> Self {
        Self {
            addresses,
            since: Instant::now(),
        }
    }

    /// Records the current addresses, and returns them during [`BROADCAST_PERIOD`].
    fn networks_to_search(&mut self, addresses: Vec<LanAddress>) -> &[LanAddress] {
        if addresses != self.addresses {
            *self = Self::new(addresses);
        }
        if self.since.elapsed() > BROADCAST_PERIOD {
            return &[];
        }
        &self.addresses
    }
}

/// Returns the addresses of this host in networks that can contain other hosts.
async fn lan_addresses() -> Result<Vec<LanAddress>> {
    let addresses = addresses_with_links(&Namespace::current()?.netlink()?).await?;
    Ok(addresses
        .into_iter()
        // DHCPv6 assigns addresses without the prefix of their network.
        .filter(|(address, link)| {
            link.name != "lo" && (address.addr().is_ipv6() || address.prefix_len() < 31)
        })
        .map(|(address, link)| (address, link.index))
        .collect())
}

#[async_impl]
impl Subsystem for PeerSearch {
    fn name(&self) -> &'static str {
        "the search for moved nodes"
    }

    async fn start(&self, _: &SubsystemContext) -> Result<()> {
        if let Some(name) = &self.host_name {
            self.gossip
                .publish(HOST_NAME_KEY, name.clone().into())
                .await?;
        }
        let mut tasks = JoinSet::new();
        tasks.spawn_boxed(
            self.clone()
                .search_continuously(self.gossip.watch_members().await?),
        );
        let names = self.gossip.watch_records(HOST_NAME_KEY).await?;
        tasks.spawn_boxed(self.clone().store_records(names, |history, record| {
            history.host_name = String::from_utf8(record.value.into()).ok();
        }));
        if let Some(families) = &self.families {
            families.start(&mut tasks).await?;
            let addresses = self.gossip.watch_records(ADDRESSES_KEY).await?;
            tasks.spawn_boxed(self.clone().store_records(addresses, |history, record| {
                history.published = decode_addresses(&record);
            }));
        }
        *self.tasks.lock() = tasks;
        Ok(())
    }

    async fn stop(&self) -> Result<()> {
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broadcasts_only_after_a_start_or_a_move() {
        let [old, new] = ["192.168.8.2/24", "2001:db8::3/64"].map(|net| (net.parse().unwrap(), 2));
        let mut location = HostLocation::new(vec![old]);
        assert_eq!(location.networks_to_search(vec![old]), [old]);
        location.since -= 2 * BROADCAST_PERIOD;
        assert!(location.networks_to_search(vec![old]).is_empty());
        assert_eq!(location.networks_to_search(vec![new]), [new]);
    }
}
