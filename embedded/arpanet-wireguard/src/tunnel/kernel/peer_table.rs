//! The peers of the kernel's device, and the changes that bring it to a new configuration. Pure functions, without I/O and
//! clocks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use arpanet_netlink::{DeviceChange, PeerChange, WireGuardDevice, WireGuardPeer};
use ipnet::{IpNet, Ipv4Net};

use crate::tunnel::protocol::REJECT_AFTER_TIME;
use crate::tunnel::{PeerConfig, PublicKey};

/// Interval of persistent keepalives. They keep NAT mappings open while no agent runs, and make the kernel start the first
/// handshake at once.
const PERSISTENT_KEEPALIVE_SECS: u16 = 25;
/// Time without received packets after which a session is replaced on request.
const DEAD_SESSION_TIMEOUT: Duration = Duration::from_secs(1);
/// Time until a handshake is restarted on request.
///
/// The kernel supports one handshake per peer, so both fail if they are started at the same time. The node with the higher
/// key therefore waits longer.
const HANDSHAKE_TIMEOUT_LOWER_KEY: Duration = Duration::from_millis(900);
const HANDSHAKE_TIMEOUT_HIGHER_KEY: Duration = Duration::from_millis(1_600);
/// Maximum difference between the clocks before and after a restart, for a clock that is adjusted regularly.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(1);

/// Returns the time since the handshake of the current session. `None` if there is no session.
pub(super) fn session_age(last_handshake: Option<SystemTime>, now: SystemTime) -> Option<Duration> {
    let age = now.duration_since(last_handshake?).unwrap_or_default();
    Some(age).filter(|age| *age < REJECT_AFTER_TIME)
}

/// Whether a device of a previous process can be adopted: it is complete and has the same owner.
///
/// Returns `false` if the clock went back. Peers would then silently ignore this key's handshakes, because WireGuard's
/// timestamps must increase.
pub(super) fn can_adopt(
    device: &WireGuardDevice,
    alias: Option<&str>,
    owner: &str,
    now: SystemTime,
) -> bool {
    let latest = device
        .peers
        .iter()
        .filter_map(|peer| peer.last_handshake)
        .max();
    let is_clock_valid = latest.is_none_or(|latest| latest <= now + MAX_CLOCK_SKEW);
    alias == Some(owner) && device.private_key.is_some() && is_clock_valid
}

/// The peers as they are configured in the kernel.
#[derive(Debug)]
pub(super) struct PeerTable {
    local_key: PublicKey,
    /// A key without an owner, which is used to remove addresses from peers.
    ///
    /// Replacing a peer's addresses would leave it without any for a moment, and packets would be dropped. Instead, the
    /// addresses are moved to a peer with this key, which is removed in the same message.
    placeholder_key: PublicKey,
    peers: BTreeMap<PublicKey, PeerEntry>,
    owners: BTreeMap<Ipv4Net, PublicKey>,
}

#[derive(Debug, Default)]
struct PeerEntry {
    /// The endpoint in the last configuration that had one.
    configured_endpoint: Option<SocketAddr>,
    /// The endpoint in the kernel, when the device was adopted.
    adopted_endpoint: Option<SocketAddr>,
    allowed: BTreeSet<Ipv4Net>,
    /// When a handshake was last started on request.
    last_handshake_start: Option<Instant>,
    /// Number of received bytes when the session was first suspected to be dead, and the time.
    suspected_dead: Option<(u64, Instant)>,
}

impl PeerTable {
    pub(super) fn new(local_key: PublicKey, placeholder_key: PublicKey) -> Self {
        Self {
            local_key,
            placeholder_key,
            peers: BTreeMap::new(),
            owners: BTreeMap::new(),
        }
    }

    /// Replaces the table by the state of the kernel's device.
    pub(super) fn load(&mut self, device: &WireGuardDevice) {
        self.peers.clear();
        self.owners.clear();
        for peer in &device.peers {
            let key = PublicKey::from_bytes(peer.public_key);
            let allowed = peer.allowed_ips.iter().filter_map(|net| match net {
                IpNet::V4(net) => Some(*net),
                IpNet::V6(_) => None,
            });
            let entry = PeerEntry {
                adopted_endpoint: peer.endpoint,
                allowed: allowed.collect(),
                ..PeerEntry::default()
            };
            self.owners
                .extend(entry.allowed.iter().map(|net| (*net, key)));
            self.peers.insert(key, entry);
        }
    }

    /// Returns the change that adds or updates a peer. `None` if the kernel is up to date.
    pub(super) fn upsert_peer(&mut self, peer: &PeerConfig, now: Instant) -> Option<DeviceChange> {
        let key = peer.public_key;
        let is_new = !self.peers.contains_key(&key);
        let entry = self.peers.entry(key).or_default();
        let allowed_ips: BTreeSet<Ipv4Net> = peer.allowed_ips.iter().copied().collect();
        let removed: Vec<Ipv4Net> = entry.allowed.difference(&allowed_ips).copied().collect();
        let added: Vec<Ipv4Net> = allowed_ips.difference(&entry.allowed).copied().collect();
        let new_endpoint = peer
            .endpoint
            .filter(|endpoint| entry.needs_endpoint_update(*endpoint));
        entry.configured_endpoint = peer.endpoint.or(entry.configured_endpoint);
        entry.allowed = allowed_ips;
        if is_new {
            entry.last_handshake_start = Some(now);
        }
        for net in &removed {
            self.owners.remove(net);
        }
        for net in &added {
            if let Some(previous_owner) = self.owners.insert(*net, key)
                && let Some(previous_owner) = self.peers.get_mut(&previous_owner)
            {
                previous_owner.allowed.remove(net);
            }
        }
        let mut change = DeviceChange::new();
        if !removed.is_empty() {
            let placeholder = PeerChange::new(*self.placeholder_key.as_bytes());
            change = change
                .peer(placeholder.clone().allow(to_ip_nets(removed)))
                .peer(placeholder.remove());
        } else if added.is_empty() && new_endpoint.is_none() && !is_new {
            return None;
        }
        let mut peer_change = PeerChange::new(*key.as_bytes())
            .keepalive(PERSISTENT_KEEPALIVE_SECS)
            .allow(to_ip_nets(added));
        if let Some(endpoint) = new_endpoint {
            peer_change = peer_change.endpoint(endpoint);
        }
        Some(change.peer(peer_change))
    }

    /// Returns the change that removes a peer. `None` if there is none.
    pub(super) fn remove_peer(&mut self, key: &PublicKey) -> Option<DeviceChange> {
        let entry = self.peers.remove(key)?;
        for net in &entry.allowed {
            self.owners.remove(net);
        }
        Some(DeviceChange::new().peer(PeerChange::new(*key.as_bytes()).remove()))
    }

    /// Returns the change that starts a handshake at once.
    ///
    /// The kernel starts at most one handshake every 5 s. A new peer receives an initiation at once, and can answer with any
    /// timestamp, so the peer is removed and added again. Returns `None` if the session receives packets, or if a handshake
    /// was started a moment ago.
    pub(super) fn restart_handshake(
        &mut self,
        status: &WireGuardPeer,
        has_session: bool,
        now: Instant,
    ) -> Option<DeviceChange> {
        let key = PublicKey::from_bytes(status.public_key);
        let timeout = if self.local_key < key {
            HANDSHAKE_TIMEOUT_LOWER_KEY
        } else {
            HANDSHAKE_TIMEOUT_HIGHER_KEY
        };
        let entry = self.peers.get_mut(&key)?;
        let is_recent = |began| now.saturating_duration_since(began) < timeout;
        if entry.last_handshake_start.is_some_and(is_recent) {
            return None;
        }
        if has_session {
            match entry.suspected_dead {
                Some((received, since)) if received == status.rx_bytes => {
                    if now.saturating_duration_since(since) < DEAD_SESSION_TIMEOUT {
                        return None;
                    }
                }
                _ => {
                    entry.suspected_dead = Some((status.rx_bytes, now));
                    return None;
                }
            }
        }
        entry.suspected_dead = None;
        entry.last_handshake_start = Some(now);
        let peer_change = PeerChange::new(*key.as_bytes());
        let mut new_peer = peer_change
            .clone()
            .keepalive(PERSISTENT_KEEPALIVE_SECS)
            .allow(to_ip_nets(entry.allowed.iter().copied()));
        if let Some(endpoint) = status.endpoint.or(entry.configured_endpoint) {
            new_peer = new_peer.endpoint(endpoint);
        }
        Some(
            DeviceChange::new()
                .peer(peer_change.remove())
                .peer(new_peer),
        )
    }
}

impl PeerEntry {
    /// Whether the kernel's endpoint has to be updated. An unchanged configuration does not override the endpoint that the
    /// kernel has learned. An adopted peer keeps its port if the IP address is the same, because of NAT.
    fn needs_endpoint_update(&self, endpoint: SocketAddr) -> bool {
        match (self.configured_endpoint, self.adopted_endpoint) {
            (Some(configured), _) => configured != endpoint,
            (None, Some(adopted)) => adopted.ip() != endpoint.ip(),
            (None, None) => true,
        }
    }
}

fn to_ip_nets(nets: impl IntoIterator<Item = Ipv4Net>) -> impl Iterator<Item = IpNet> {
    nets.into_iter().map(IpNet::V4)
}

#[cfg(test)]
#[path = "peer_table_tests.rs"]
mod tests;
