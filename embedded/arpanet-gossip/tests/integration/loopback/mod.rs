//! Nodes on loopback, each with its own UDP socket.

#![allow(dead_code, clippy::unwrap_used, missing_docs, unreachable_pub)]

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::admission::Membership;
use arpanet_core::discovery::{
    Discovery, Instance, Member, MemberState, Record, RecordKey, Selector,
};
use arpanet_core::roster::{Role, Roster, RosterEntry};
use arpanet_core::watch::{Change, Watch};
use arpanet_core::{InstanceId, NodeAddr, ServiceName};
use arpanet_gossip::{GossipConfig, GossipDiscovery, UdpTransport};

use crate::nodes::{addr, membership, roster_entry, signing_key};

/// Far above all expected durations, also on a busy machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn role(index: u16) -> Role {
    match index {
        1 => Role::Boot,
        3 => Role::Client,
        _ => Role::Server,
    }
}

pub fn entry(index: u16, at: SocketAddr) -> RosterEntry {
    roster_entry(index, role(index), at)
}

pub struct LoopbackNode {
    pub index: u16,
    pub at: SocketAddr,
    pub discovery: Arc<GossipDiscovery>,
}

impl LoopbackNode {
    /// Creates a stopped node with a socket.
    pub fn new(index: u16) -> Self {
        Self::with_state_file(index, None)
    }

    pub fn with_state_file(index: u16, file: Option<&Path>) -> Self {
        let transport = UdpTransport::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let at = transport.local_addr().unwrap();
        let config = GossipConfig::default();
        let mut discovery =
            GossipDiscovery::new(config, signing_key(index), Arc::new(transport)).unwrap();
        if let Some(file) = file {
            discovery = discovery.with_state_file(file);
        }
        Self {
            index,
            at,
            discovery: Arc::new(discovery),
        }
    }

    pub fn entry(&self) -> RosterEntry {
        entry(self.index, self.at)
    }

    pub fn membership(&self, roster: Roster) -> Membership {
        membership(self.entry(), roster)
    }

    pub async fn start(&self, roster: &Roster) {
        self.discovery
            .start(&self.membership(roster.clone()))
            .await
            .unwrap();
    }

    pub fn instance(&self, id: &str, service: &str) -> Instance {
        let ip = Ipv4Addr::new(10, 1, 0, u8::try_from(self.index).unwrap());
        let (id, service) = (id.parse().unwrap(), service.parse().unwrap());
        Instance::new(id, service, ip, 80, addr(self.index))
    }

    /// Returns the ids of a service's healthy instances.
    pub async fn passing_ids(&self, name: &str) -> Vec<String> {
        let found = self.discovery.lookup(&service(name)).await.unwrap();
        found
            .iter()
            .map(|instance| instance.id.to_string())
            .collect()
    }

    /// Waits until the instances of all services meet a condition.
    pub async fn wait_for_instances(&self, what: &str, condition: impl Fn(&InstanceMap) -> bool) {
        let watch = self.discovery.watch(Selector::All).await.unwrap();
        wait_for(watch, what, condition).await;
    }

    pub async fn wait_for_members(&self, what: &str, condition: impl Fn(&MemberMap) -> bool) {
        let watch = self.discovery.watch_members().await.unwrap();
        wait_for(watch, what, condition).await;
    }

    /// Waits until a member has a state, or is gone if `state` is `None`.
    pub async fn wait_for_state(&self, index: u16, state: Option<MemberState>) {
        let what = format!("node {index} is {state:?}");
        let has_state = |all: &MemberMap| all.get(&addr(index)).map(|member| member.state) == state;
        self.wait_for_members(&what, has_state).await;
    }

    pub async fn wait_for_records(&self, what: &str, condition: impl Fn(&RecordMap) -> bool) {
        let watch = self.discovery.watch_records("").await.unwrap();
        wait_for(watch, what, condition).await;
    }
}

pub type InstanceMap = BTreeMap<InstanceId, Instance>;
pub type MemberMap = BTreeMap<NodeAddr, Member>;
pub type RecordMap = BTreeMap<(NodeAddr, RecordKey), Record>;

/// Follows a watch until its data meet a condition.
pub async fn wait_for<K: Ord + Clone + Debug, V: Clone + Debug>(
    mut watch: Watch<K, V>,
    what: &str,
    condition: impl Fn(&BTreeMap<K, V>) -> bool,
) {
    let mut seen = BTreeMap::new();
    let follow = async {
        while let Some(change) = watch.next().await {
            match change {
                Change::Snapshot(snapshot) => seen = snapshot,
                Change::Upsert(key, value) => {
                    seen.insert(key, value);
                }
                Change::Removed(key) => {
                    seen.remove(&key);
                }
                _ => {}
            }
            if condition(&seen) {
                return;
            }
        }
        panic!("the watch ended");
    };
    let result = tokio::time::timeout(TEST_TIMEOUT, follow).await;
    assert!(
        result.is_ok(),
        "timeout after {TEST_TIMEOUT:?}: {what}: {seen:#?}"
    );
}

pub async fn with_timeout<R>(what: &str, future: impl Future<Output = R>) -> R {
    tokio::time::timeout(TEST_TIMEOUT, future)
        .await
        .unwrap_or_else(|_| panic!("timeout after {TEST_TIMEOUT:?}: {what}"))
}

pub fn service(name: &str) -> ServiceName {
    name.parse().unwrap()
}

/// Starts three nodes that know each other.
pub async fn three_nodes() -> [LoopbackNode; 3] {
    let nodes = [1, 2, 3].map(LoopbackNode::new);
    let roster: Roster = nodes.iter().map(LoopbackNode::entry).collect();
    for node in &nodes {
        node.start(&roster).await;
    }
    for node in &nodes {
        node.wait_for_members("all alive", |members| {
            members.len() == 3
                && members
                    .values()
                    .all(|member| member.state == MemberState::Alive)
        })
        .await;
    }
    nodes
}
