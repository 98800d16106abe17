use proptest::prelude::*;

use super::*;

const ONE: PublicKey = PublicKey::from_bytes([1; 32]);
const TWO: PublicKey = PublicKey::from_bytes([2; 32]);
const LOCAL: PublicKey = PublicKey::from_bytes([5; 32]);
const HIGHER: PublicKey = PublicKey::from_bytes([9; 32]);
const PLACEHOLDER: PublicKey = PublicKey::from_bytes([7; 32]);

fn net(text: &str) -> Ipv4Net {
    text.parse().unwrap()
}

fn endpoint(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn empty_table() -> PeerTable {
    PeerTable::new(LOCAL, PLACEHOLDER)
}

fn change(key: PublicKey) -> PeerChange {
    PeerChange::new(*key.as_bytes())
}

fn peer_config(key: PublicKey, at: Option<&str>, allowed: &[&str]) -> PeerConfig {
    let allowed = allowed.iter().map(|text| net(text)).collect();
    PeerConfig::new(key, at.map(endpoint), allowed)
}

fn kernel_peer(key: PublicKey, rx_bytes: u64) -> WireGuardPeer {
    let mut peer = WireGuardPeer::new(*key.as_bytes());
    peer.rx_bytes = rx_bytes;
    peer
}

#[test]
fn sends_only_differences_to_the_kernel() {
    let (mut table, now) = (empty_table(), Instant::now());
    let allowed = ["10.1.0.5/32", "10.1.0.6/32"];
    let first = peer_config(ONE, Some("192.0.2.1:7"), &allowed);
    let expected = change(ONE)
        .keepalive(25)
        .allow(to_ip_nets(allowed.map(net)));
    let expected = DeviceChange::new().peer(expected.endpoint(endpoint("192.0.2.1:7")));
    assert_eq!(table.upsert_peer(&first, now), Some(expected));
    assert_eq!(table.upsert_peer(&first, now), None);
    // Without an endpoint, the configured one is kept.
    assert_eq!(
        table.upsert_peer(&peer_config(ONE, None, &allowed), now),
        None
    );
    assert_eq!(table.upsert_peer(&first, now), None);
    let moved = peer_config(ONE, Some("192.0.2.2:7"), &allowed);
    let expected = change(ONE).keepalive(25).endpoint(endpoint("192.0.2.2:7"));
    assert_eq!(
        table.upsert_peer(&moved, now),
        Some(DeviceChange::new().peer(expected))
    );
    assert_eq!(
        table.remove_peer(&ONE),
        Some(DeviceChange::new().peer(change(ONE).remove()))
    );
    assert_eq!(table.remove_peer(&ONE), None);
}

#[test]
fn removes_an_address_without_replacing_the_others() {
    let (mut table, now) = (empty_table(), Instant::now());
    table.upsert_peer(
        &peer_config(ONE, None, &["10.1.0.5/32", "10.1.0.6/32"]),
        now,
    );
    let device_change = table.upsert_peer(
        &peer_config(ONE, None, &["10.1.0.6/32", "10.1.0.7/32"]),
        now,
    );
    let expected = DeviceChange::new()
        .peer(change(PLACEHOLDER).allow(to_ip_nets([net("10.1.0.5/32")])))
        .peer(change(PLACEHOLDER).remove())
        .peer(
            change(ONE)
                .keepalive(25)
                .allow(to_ip_nets([net("10.1.0.7/32")])),
        );
    assert_eq!(device_change, Some(expected));
}

#[test]
fn keeps_a_moved_address_at_its_new_peer() {
    let (mut table, now) = (empty_table(), Instant::now());
    let addresses = ["10.1.0.5/32"];
    table.upsert_peer(&peer_config(ONE, None, &addresses), now);
    table.upsert_peer(&peer_config(TWO, None, &addresses), now);
    // The last configuration wins, so the address moves back.
    assert!(
        table
            .upsert_peer(&peer_config(ONE, None, &addresses), now)
            .is_some()
    );
    assert!(
        table
            .upsert_peer(&peer_config(TWO, None, &[]), now)
            .is_none()
    );
    assert!(
        table
            .upsert_peer(&peer_config(ONE, None, &addresses), now)
            .is_none()
    );
}

#[test]
fn keeps_the_port_of_an_adopted_peer_behind_nat() {
    for (current, is_updated) in [("192.0.2.1:51821", false), ("192.0.2.2:51821", true)] {
        let mut table = empty_table();
        let mut found = kernel_peer(ONE, 0);
        found.endpoint = Some(endpoint("192.0.2.1:4711"));
        found.allowed_ips = vec![net("10.1.0.5/32").into()];
        let mut device = WireGuardDevice::default();
        device.peers.push(found);
        table.load(&device);
        let config = peer_config(ONE, Some(current), &["10.1.0.5/32"]);
        assert_eq!(
            table.upsert_peer(&config, Instant::now()).is_some(),
            is_updated
        );
    }
}

#[test]
fn recreates_a_peer_to_start_a_handshake() {
    let (mut table, now) = (empty_table(), Instant::now());
    table.upsert_peer(
        &peer_config(HIGHER, Some("192.0.2.1:7"), &["10.1.0.5/32"]),
        now,
    );
    let mut restart = |after: u64| {
        table.restart_handshake(
            &kernel_peer(HIGHER, 0),
            false,
            now + Duration::from_millis(after),
        )
    };
    assert_eq!(restart(500), None, "the handshake started with the peer");
    let expected = DeviceChange::new().peer(change(HIGHER).remove()).peer(
        change(HIGHER)
            .keepalive(25)
            .allow(to_ip_nets([net("10.1.0.5/32")]))
            .endpoint(endpoint("192.0.2.1:7")),
    );
    assert_eq!(restart(1_000), Some(expected));
    assert_eq!(restart(1_500), None);
    assert!(restart(2_000).is_some());
    assert_eq!(
        table.restart_handshake(&kernel_peer(TWO, 0), false, now),
        None,
        "an unknown peer"
    );
}

#[test]
fn simultaneous_handshakes_do_not_collide_forever() {
    let now = Instant::now();
    let mut tables = [
        PeerTable::new(ONE, PLACEHOLDER),
        PeerTable::new(TWO, PLACEHOLDER),
    ];
    let peers = [TWO, ONE];
    for (side, other) in tables.iter_mut().zip(peers) {
        side.upsert_peer(&peer_config(other, Some("192.0.2.1:7"), &[]), now);
    }
    let started_alone = (1..20).any(|round| {
        let now = now + Duration::from_millis(500) * round;
        let starts = [0, 1].map(|side| {
            let peer = kernel_peer(peers[side], 0);
            tables[side].restart_handshake(&peer, false, now).is_some()
        });
        starts[0] != starts[1]
    });
    assert!(started_alone);
}

#[test]
fn drops_a_session_only_without_incoming_traffic() {
    let (mut table, now) = (empty_table(), Instant::now());
    let mut device = WireGuardDevice::default();
    device.peers.push(kernel_peer(ONE, 10));
    table.load(&device);
    let mut restart = |rx, after: u64| {
        let now = now + Duration::from_millis(after);
        table
            .restart_handshake(&kernel_peer(ONE, rx), true, now)
            .is_some()
    };
    assert!(!restart(10, 0), "first check");
    assert!(!restart(10, 500), "waiting for packets");
    assert!(!restart(20, 2_000), "packets were received");
    assert!(!restart(20, 2_900));
    assert!(restart(20, 3_000));
}

#[test]
fn adopts_a_complete_device_of_the_same_owner() {
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
    let mut device = WireGuardDevice::default();
    device.private_key = Some(arpanet_netlink::WireGuardPrivateKey::from_bytes(&[1; 32]));
    let mut peer = kernel_peer(ONE, 0);
    peer.last_handshake = Some(now - Duration::from_secs(5));
    device.peers.push(peer);
    assert!(can_adopt(&device, Some("me"), "me", now));
    assert!(!can_adopt(&device, Some("another"), "me", now));
    assert!(!can_adopt(&device, None, "me", now));
    let earlier = now - Duration::from_secs(3_600);
    assert!(!can_adopt(&device, Some("me"), "me", earlier));
    device.private_key = None;
    assert!(!can_adopt(&device, Some("me"), "me", now));
}

#[test]
fn sessions_expire_after_180_seconds() {
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
    let age = |seconds| session_age(Some(now - Duration::from_secs(seconds)), now);
    assert_eq!(age(179), Some(Duration::from_secs(179)));
    assert_eq!(age(180), None);
    assert_eq!(session_age(None, now), None);
    assert_eq!(
        session_age(Some(now + MAX_CLOCK_SKEW), now),
        Some(Duration::ZERO)
    );
}

/// The kernel's interpretation of a change (drivers/net/wireguard/netlink.c).
#[derive(Debug, Default)]
struct SimulatedKernel(BTreeMap<[u8; 32], BTreeSet<IpNet>>);

impl SimulatedKernel {
    fn apply(&mut self, change: &DeviceChange) {
        for peer in change.peers() {
            if peer.removes_peer() {
                self.0.remove(peer.public_key());
                continue;
            }
            for net in peer.allowed_ips() {
                for nets in self.0.values_mut() {
                    nets.remove(net);
                }
            }
            let nets = self.0.entry(*peer.public_key()).or_default();
            nets.extend(peer.allowed_ips());
        }
    }
}

proptest! {
    /// The kernel has the latest configuration after any sequence of changes. Addresses that stay are never removed in
    /// between.
    #[test]
    fn kernel_matches_the_latest_configuration(
        steps in proptest::collection::vec((0_u8..4, proptest::collection::btree_set(0_u8..6, 0..5), any::<bool>()), 1..30)
    ) {
        let (mut table, mut kernel, now) = (empty_table(), SimulatedKernel::default(), Instant::now());
        let mut owners: BTreeMap<IpNet, [u8; 32]> = BTreeMap::new();
        for (key, addresses, is_removal) in steps {
            let key = PublicKey::from_bytes([key; 32]);
            let addresses: Vec<Ipv4Net> = addresses.iter().map(|last| net(&format!("10.1.0.{last}/32"))).collect();
            owners.retain(|_, owner| owner != key.as_bytes());
            let change = if is_removal {
                table.remove_peer(&key)
            } else {
                owners.extend(to_ip_nets(addresses.clone()).map(|net| (net, *key.as_bytes())));
                table.upsert_peer(&PeerConfig::new(key, None, addresses), now)
            };
            change.iter().for_each(|change| kernel.apply(change));
            let installed: BTreeMap<IpNet, [u8; 32]> = kernel.0.iter()
                .flat_map(|(key, nets)| nets.iter().map(|net| (*net, *key)))
                .collect();
            prop_assert_eq!(&installed, &owners);
            prop_assert!(!kernel.0.contains_key(PLACEHOLDER.as_bytes()));
        }
    }
}
