//! Runs the conformance suite of [`Discovery`], on a network in memory and with a paused clock.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};

use arpanet_core::admission::Membership;
use arpanet_core::roster::{NodePublicKey, Role, Roster, RosterEntry};
use arpanet_core::{DatagramTransport, Discovery, Error, ErrorKind, NodeAddr, Result};
use arpanet_gossip::{GossipConfig, GossipDiscovery};
use arpanet_testkit::conformance::{self, DiscoveryHarness};
use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::mpsc;

const NODES: usize = 3;

type Datagram = (Bytes, SocketAddr);

/// A network switch in memory.
#[derive(Debug, Default)]
struct MemorySwitch {
    ports: Mutex<HashMap<SocketAddr, mpsc::UnboundedSender<Datagram>>>,
    cut: Mutex<HashSet<SocketAddr>>,
    /// If this is `Some`, the switch drops each batch and notes its length.
    dropped_batches: Mutex<Option<Vec<usize>>>,
}

#[derive(Debug)]
struct SwitchPort {
    switch: Arc<MemorySwitch>,
    address: SocketAddr,
    queue: tokio::sync::Mutex<mpsc::UnboundedReceiver<Datagram>>,
}

impl MemorySwitch {
    fn connect(self: &Arc<Self>, at: SocketAddr) -> SwitchPort {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.ports.lock().unwrap().insert(at, sender);
        SwitchPort {
            switch: Arc::clone(self),
            address: at,
            queue: tokio::sync::Mutex::new(receiver),
        }
    }
}

#[async_trait]
impl DatagramTransport for SwitchPort {
    async fn send(&self, datagram: &[u8], to: SocketAddr) -> Result<()> {
        let cut = self.switch.cut.lock().unwrap();
        if !cut.contains(&self.address)
            && !cut.contains(&to)
            && let Some(queue) = self.switch.ports.lock().unwrap().get(&to)
        {
            // The receiver may have stopped.
            let _ = queue.send((Bytes::copy_from_slice(datagram), self.address));
        }
        Ok(())
    }

    async fn send_batch(&self, datagrams: &[Vec<u8>], to: SocketAddr) -> Result<()> {
        if let Some(dropped) = &mut *self.switch.dropped_batches.lock().unwrap() {
            dropped.push(datagrams.len());
            return Ok(());
        }
        for datagram in datagrams {
            self.send(datagram, to).await?;
        }
        Ok(())
    }

    async fn recv(&self) -> Result<Datagram> {
        let received = self.queue.lock().await.recv().await;
        received.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the port is disconnected"))
    }
}

struct GossipHarness {
    switch: Arc<MemorySwitch>,
    memberships: Vec<Membership>,
    discoveries: Mutex<Vec<Arc<GossipDiscovery>>>,
    state_dir: tempfile::TempDir,
    joining_count: AtomicU8,
}

fn at(node: usize) -> SocketAddr {
    let last = u8::try_from(120 + node).unwrap();
    ([192, 168, 8, last], 51_820).into()
}

fn index(node: usize) -> u16 {
    u16::try_from(node + 1).unwrap()
}

impl GossipHarness {
    async fn new() -> Self {
        let roster: Roster = (0..NODES).map(entry).collect();
        let memberships =
            (0..NODES).map(|node| crate::nodes::membership(entry(node), roster.clone()));
        let harness = Self {
            switch: Arc::default(),
            memberships: memberships.collect(),
            discoveries: Mutex::default(),
            state_dir: tempfile::tempdir().unwrap(),
            joining_count: AtomicU8::new(0),
        };
        let discoveries = (0..NODES).map(|node| harness.create_discovery(node));
        let discoveries = discoveries.collect();
        *harness.discoveries.lock().unwrap() = discoveries;
        harness
    }

    fn create_discovery(&self, node: usize) -> Arc<GossipDiscovery> {
        let port = Arc::new(self.switch.connect(at(node)));
        let key = crate::nodes::signing_key(index(node));
        let gossip = GossipDiscovery::new(GossipConfig::default(), key, port).unwrap();
        Arc::new(gossip.with_state_file(self.state_dir.path().join(format!("{node}.json"))))
    }
}

fn entry(node: usize) -> RosterEntry {
    let role = if node == 0 { Role::Boot } else { Role::Server };
    crate::nodes::roster_entry(index(node), role, at(node))
}

#[async_trait]
impl DiscoveryHarness for GossipHarness {
    fn memberships(&self) -> &[Membership] {
        &self.memberships
    }

    fn discovery(&self, node: usize) -> Arc<dyn Discovery> {
        self.discoveries.lock().unwrap()[node].clone()
    }

    async fn kill(&self, node: usize) {
        self.switch.ports.lock().unwrap().remove(&at(node));
    }

    async fn restart(&self, node: usize) {
        let discovery = self.create_discovery(node);
        self.discoveries.lock().unwrap()[node] = discovery;
    }

    fn can_cut(&self) -> bool {
        true
    }

    async fn cut(&self, node: usize) {
        self.switch.cut.lock().unwrap().insert(at(node));
    }

    async fn heal(&self, node: usize) {
        self.switch.cut.lock().unwrap().remove(&at(node));
    }

    fn joining_node(&self, node: NodeAddr, name: &str) -> Option<RosterEntry> {
        let number = self.joining_count.fetch_add(1, Ordering::Relaxed);
        let identity = NodePublicKey::from_bytes([200 + number; 32]);
        let name = name.parse().unwrap();
        Some(RosterEntry::new(node, name, Role::Server, identity, 1))
    }
}

#[tokio::test(start_paused = true)]
async fn gossip_passes_the_conformance_suite() {
    let report = conformance::discovery(GossipHarness::new).await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|test| test.name()).collect();
    assert_eq!(skipped, ["missing_key_rotation_returns_unsupported"]);
}

#[tokio::test(start_paused = true)]
async fn a_long_record_is_sent_as_a_batch_and_repeated_in_single_datagrams() {
    let harness = GossipHarness::new().await;
    let discoveries = harness.discoveries.lock().unwrap().clone();
    for (discovery, membership) in discoveries.iter().zip(&harness.memberships) {
        discovery.start(membership).await.unwrap();
    }
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    *harness.switch.dropped_batches.lock().unwrap() = Some(Vec::new());

    let result = discoveries[0].publish("long", vec![0; 3_000].into()).await;
    assert!(result.unwrap().unacknowledged.is_empty());
    let dropped = harness
        .switch
        .dropped_batches
        .lock()
        .unwrap()
        .take()
        .unwrap();
    assert_eq!(
        dropped.iter().filter(|length| **length >= 3).count(),
        NODES - 1
    );
}
