//! Connects gossip, which knows the members and their paths, to the relay of the overlay.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::cluster::SubsystemContext;
use arpanet_core::discovery::Member;
use arpanet_core::task::JoinSetExt;
use arpanet_core::watch::{Change, Watch};
use arpanet_core::{Discovery, NodeAddr, Result};
use arpanet_gossip::GossipDiscovery;
use arpanet_macros::async_impl;
use arpanet_wireguard::Relay;
use tokio::task::JoinSet;

use crate::task_subsystem::TaskSubsystem;

#[derive(Debug, Clone, derive_more::Constructor)]
pub(crate) struct RelaySubsystem {
    local_node: NodeAddr,
    gossip: Arc<GossipDiscovery>,
    relay: Arc<Relay>,
}

impl RelaySubsystem {
    async fn follow(self, mut watch: Watch<NodeAddr, Member>) {
        let (gossip, relay) = (&self.gossip, &self.relay);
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
            for node in changed.into_iter().filter(|node| *node != self.local_node) {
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
}

#[async_impl]
impl TaskSubsystem for RelaySubsystem {
    fn name(&self) -> &'static str {
        "the relay"
    }

    async fn start(&self, _: &SubsystemContext, tasks: &mut JoinSet<()>) -> Result<()> {
        let watch = self.gossip.watch_members().await?;
        tasks.spawn_boxed(self.clone().follow(watch));
        self.gossip.enable_relays()
    }
}
