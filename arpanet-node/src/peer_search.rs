//! Finds members whose underlay address has changed while they were unreachable.
//!
//! Gossip follows a member as long as one side keeps its address. Otherwise, this node sends solicitations to:
//!
//! - the member's former addresses
//! - the current addresses of its advertised host name
//! - the broadcast addresses of the local networks, if this node reaches no majority
//! - an address that the operator provides

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::blocking::PersistedValue;
use arpanet_core::cluster::{Subsystem, SubsystemContext};
use arpanet_core::discovery::{Member, Record, RecordKey};
use arpanet_core::watch::{Change, Watch};
use arpanet_core::{DatagramTransport, Discovery, Error, ErrorKind, NodeAddr, Result};
use arpanet_gossip::GossipDiscovery;
use arpanet_netlink::Namespace;
use async_trait::async_trait;
use futures_util::future::join_all;
use ipnet::{IpNet, Ipv4Net};
use parking_lot::Mutex;
use rand::seq::IteratorRandom;
use serde::{Deserialize, Serialize};
use tokio::net::{UdpSocket, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::bridge_filter::local_links;
use crate::files::remove_file;
use crate::paths::Paths;
use crate::settings::NodeSettings;
use crate::state_files::open_persisted;

/// The record with a node's advertised `HOST:PORT`.
const HOST_NAME_KEY: &str = "advertised-name";
/// Limit for the stored addresses of a member, and for those of its name.
const MAX_ADDRESSES: usize = 4;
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

/// The places where a member has been.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct PeerHistory {
    /// Verified addresses. The latest one is first.
    addresses: Vec<SocketAddr>,
    host_name: Option<String>,
}

/// Searches for unreachable members. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct PeerSearch {
    pub(crate) gossip: Arc<GossipDiscovery>,
    transport: Arc<dyn DatagramTransport>,
    port: u16,
    host_name: Option<String>,
    histories: Arc<PersistedValue<BTreeMap<NodeAddr, PeerHistory>>>,
    tasks: Arc<Mutex<JoinSet<()>>>,
}

impl PeerSearch {
    pub(crate) fn open(
        paths: &Paths,
        settings: &NodeSettings,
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
        Ok(Self {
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
        let deadline = Instant::now() + PEER_TIMEOUT;
        while Instant::now() < deadline {
            let members = self.gossip.members().await?;
            if members
                .iter()
                .any(|member| member.reachable && member.endpoint == Some(endpoint))
            {
                return Ok(());
            }
            for member in members.iter().filter(|member| !member.reachable) {
                self.solicit(member.node, &[endpoint]).await;
            }
            sleep(MIN_INTERVAL / 2).await;
        }
        let message =
            format!("this node is running, but no member of its cluster responds at {endpoint}");
        Err(Error::new(ErrorKind::Timeout, message)
            .with_hint("check that a node runs on that host, and that its UDP port is open"))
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
                .filter(|member| !member.reachable)
                .map(|member| member.node)
                .collect();
            if missing.is_empty() {
                interval = MIN_INTERVAL;
                watch.ready().await;
                continue;
            }
            let is_minority = 2 * missing.len() >= members.len();
            let missing = missing
                .into_iter()
                .choose_multiple(&mut rand::rng(), MEMBERS_PER_ROUND);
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
        if let Some(name) = history.host_name
            && let Ok(Ok(resolved)) = timeout(LOOKUP_TIMEOUT, lookup_host(name)).await
        {
            let addresses: Vec<_> = resolved
                .filter(SocketAddr::is_ipv4)
                .take(MAX_ADDRESSES)
                .collect();
            self.solicit(node, &addresses).await;
        }
    }

    /// Uses its own socket, so that no member can make gossip or the tunnel send broadcasts.
    async fn broadcast(&self, nodes: &[NodeAddr], location: &mut HostLocation) -> Result<()> {
        let addresses = location.broadcast_targets(lan_addresses().await?);
        let failed = |source| {
            Error::new(ErrorKind::Unavailable, "could not open a broadcast socket")
                .with_source(source)
        };
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
            .await
            .map_err(failed)?;
        socket.set_broadcast(true).map_err(failed)?;

        for datagram in nodes
            .iter()
            .filter_map(|node| self.gossip.solicitation(*node, Some(self.port)))
        {
            for ip in &addresses {
                // Fails for links that are down.
                let _ = socket.send_to(&datagram, (*ip, self.port)).await;
            }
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

    /// Keeps the names of removed records, because a stopped node can return at another address.
    async fn store_host_names(self, mut watch: Watch<(NodeAddr, RecordKey), Record>) {
        while let Some(change) = watch.next().await {
            let records = match change {
                Change::Snapshot(records) => records,
                Change::Upsert(key, record) => BTreeMap::from([(key, record)]),
                _ => continue,
            };
            self.store(|histories| {
                for ((node, _), record) in records {
                    histories.entry(node).or_default().host_name =
                        String::from_utf8(record.value.into()).ok();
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

/// The addresses of this host, and when they were first seen.
struct HostLocation {
    addresses: Vec<Ipv4Net>,
    since: Instant,
}

impl HostLocation {
    fn new(addresses: Vec<Ipv4Net>) -> Self {
        Self {
            addresses,
            since: Instant::now(),
        }
    }

    /// Records the current addresses, and returns their broadcast addresses during [`BROADCAST_PERIOD`].
    fn broadcast_targets(&mut self, addresses: Vec<Ipv4Net>) -> Vec<Ipv4Addr> {
        if addresses != self.addresses {
            *self = Self::new(addresses);
        }
        if self.since.elapsed() > BROADCAST_PERIOD {
            return Vec::new();
        }
        self.addresses.iter().map(Ipv4Net::broadcast).collect()
    }
}

/// Returns the addresses of this host in networks that can contain other hosts.
async fn lan_addresses() -> Result<Vec<Ipv4Net>> {
    let host = Namespace::current()?.netlink()?;
    let mut links = host.links().await?;
    let local = local_links(&links);
    links.retain(|link| !local.contains(&link.index));
    let addresses = host.addresses().await?.into_iter();
    Ok(addresses
        .filter(|address| links.iter().any(|link| link.name == address.link))
        .filter_map(|address| match address.address {
            IpNet::V4(net) if net.prefix_len() < 31 => Some(net),
            _ => None,
        })
        .collect())
}

#[async_trait]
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
        tasks.spawn(
            self.clone()
                .search_continuously(self.gossip.watch_members().await?),
        );
        tasks.spawn(
            self.clone()
                .store_host_names(self.gossip.watch_records(HOST_NAME_KEY).await?),
        );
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
        let [old, new] = ["192.168.8.2/24", "192.168.8.3/24"].map(|net| net.parse().unwrap());
        let broadcast = [Ipv4Addr::new(192, 168, 8, 255)];
        let mut location = HostLocation::new(vec![old]);
        assert_eq!(location.broadcast_targets(vec![old]), broadcast);
        location.since -= 2 * BROADCAST_PERIOD;
        assert!(location.broadcast_targets(vec![old]).is_empty());
        assert_eq!(location.broadcast_targets(vec![new]), broadcast);
    }
}
