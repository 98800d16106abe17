//! Connects gossip, which knows the members and their paths, to the relay of the overlay.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::cluster::{Subsystem, SubsystemContext};
use arpanet_core::discovery::Member;
use arpanet_core::task::JoinSetExt;
use arpanet_core::watch::{Change, Watch};
use arpanet_core::{Discovery, NodeAddr, Result};
use arpanet_gossip::GossipDiscovery;
use arpanet_macros::async_impl;
use arpanet_wireguard::Relay;
use parking_lot::Mutex;
use tokio::task::JoinSet;

#[derive(Debug)]
pub(crate) struct RelaySubsystem {
    local_node: NodeAddr,
    gossip: Arc<GossipDiscovery>,
    relay: Arc<Relay>,
    tasks: Mutex<JoinSet<()>>,
}

impl RelaySubsystem {
    pub(crate) fn new(
        local_node: NodeAddr,
        gossip: Arc<GossipDiscovery>,
        relay: Arc<Relay>,
    ) -> Self {
        Self {
            local_node,
            gossip,
            relay,
            tasks: Mutex::default(),
        }
    }
}

async fn follow(
    local_node: NodeAddr,
    gossip: Arc<GossipDiscovery>,
    relay: Arc<Relay>,
    mut watch: Watch<NodeAddr, Member>,
) {
    let mut members = BTreeMap::new();
    loop {
        let change = tokio::select! {
            change = watch.next() => change,
            peers = relay.silent_peers() => {
                peers.into_iter().for_each(|peer| gossip.probe(peer));
                continue;
            }
        };
        let Some(change) = change else { return };
        let changed = match &change {
            Change::Upsert(node, _) | Change::Removed(node) => vec![*node],
            Change::Snapshot(all) => Vec::from_iter(all.keys().chain(members.keys()).copied()),
            _ => continue,
        };
        change.apply_to(&mut members);
        for node in changed.into_iter().filter(|node| *node != local_node) {
            match members.get(&node) {
                Some(member) => relay.set_member(
                    member.clone(),
                    member.endpoint.and_then(|_| gossip.relay_key(node)),
                ),
                None => relay.remove_member(node),
            }
        }
    }
}

#[async_impl]
impl Subsystem for RelaySubsystem {
    fn name(&self) -> &'static str {
        "the relay"
    }

    async fn start(&self, _: &SubsystemContext) -> Result<()> {
        let (watch, mut tasks) = (self.gossip.watch_members().await?, JoinSet::new());
        tasks.spawn_boxed(follow(
            self.local_node,
            Arc::clone(&self.gossip),
            Arc::clone(&self.relay),
            watch,
        ));
        *self.tasks.lock() = tasks;
        self.gossip.enable_relays()
    }

    async fn stop(&self) -> Result<()> {
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        Ok(())
    }
}
