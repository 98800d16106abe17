//! Combines members, their records and the stored inventories into the current [`Nodes`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::cluster::CallTransport;
use arpanet_core::discovery::{Member, MemberState, Record, RecordKey};
use arpanet_core::roster::NodePublicKey;
use arpanet_core::watch::Watch;
use arpanet_core::{NodeAddr, Result};
use tokio::time::sleep;

use super::records::{self, PREFIX, Records};
use super::vanished::{self, Vanished};
use super::{Inventory, StoredNode};
use crate::context::Context;
use crate::engine::Engine;
use crate::nodes::{Node, Nodes};
use crate::pool::Route;

/// How often the roster is read while a node is away. Discovery reports no change when a stopped node is forgotten.
const ROSTER_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Tracker {
    context: Arc<Context>,
    peers: Arc<dyn CallTransport>,
    member_changes: Watch<NodeAddr, Member>,
    record_changes: Watch<(NodeAddr, RecordKey), Record>,
    members: BTreeMap<NodeAddr, Member>,
    records: BTreeMap<(NodeAddr, RecordKey), Record>,
    /// The last inventory of each node. The state file has the same content, unless the disk is
    /// full.
    seen: BTreeMap<NodeAddr, SeenNode>,
    former: BTreeMap<NodeAddr, SeenNode>,
}

/// The stored records of a node, and the inventory that they encode.
#[derive(Debug)]
struct SeenNode {
    stored: StoredNode,
    inventory: Arc<Inventory>,
}

impl SeenNode {
    fn new(stored: StoredNode) -> Self {
        let inventory = Arc::new(records::decode(&stored.records));
        Self { stored, inventory }
    }
}

impl Tracker {
    pub(super) async fn start(
        context: Arc<Context>,
        peers: Arc<dyn CallTransport>,
    ) -> Result<Self> {
        let (discovery, stored) = (context.cluster.discovery(), context.inventory.stored.get());
        let decode = |node: &StoredNode| (node.address, SeenNode::new(node.clone()));
        let mut tracker = Self {
            member_changes: discovery.watch_members().await?,
            record_changes: discovery.watch_records(PREFIX).await?,
            members: BTreeMap::new(),
            records: BTreeMap::new(),
            seen: stored.nodes.iter().map(decode).collect(),
            former: stored.former.iter().map(decode).collect(),
            context,
            peers,
        };
        tokio::join!(
            tracker.member_changes.ready(),
            tracker.record_changes.ready()
        );
        tracker.update().await;
        Ok(tracker)
    }

    pub(super) async fn run(mut self) {
        while let Some(is_node_away) = self.update().await {
            let [nodes, former] = [&self.seen, &self.former]
                .map(|all| all.values().map(|node| node.stored.clone()).collect());
            let stored = &self.context.inventory.stored;
            let change = stored.change(|state| (state.nodes, state.former) = (nodes, former));
            if let Err(error) = change.await {
                tracing::warn!(%error, "could not store the volumes and containers of other nodes");
            }
            tokio::select! {
                () = self.member_changes.ready() => {}
                () = self.record_changes.ready() => {}
                () = sleep(ROSTER_INTERVAL), if is_node_away => {}
            }
        }
    }

    /// Applies all changes, and returns whether a node is away. Returns `None` after discovery has stopped.
    async fn update(&mut self) -> Option<bool> {
        while let Some(change) = self.member_changes.try_next() {
            change?.apply_to(&mut self.members);
        }
        while let Some(change) = self.record_changes.try_next() {
            change?.apply_to(&mut self.records);
        }
        let roster = self.context.cluster.discovery().roster().await;
        let roster = roster.unwrap_or_default();
        let members = self.members.values();
        let members = members.map(|member| (member.node, member.name.to_string()));
        let holders = roster.holders();
        let holders = holders.map(|holder| (holder.node, holder.name.to_string()));
        let names: BTreeMap<NodeAddr, String> = holders.chain(members).collect();
        // An empty roster means that discovery is stopping, and not that all nodes were removed.
        if roster.holders().next().is_some() {
            let removed = self
                .seen
                .extract_if(.., |address, _| !names.contains_key(address));
            for (_, node) in Vec::from_iter(removed) {
                self.retire(node);
            }
        }
        let earlier = self.context.nodes();
        let (mut nodes, mut is_node_away) = (Nodes::default(), false);
        for (address, name) in names {
            let member = self.members.get(&address);
            let is_up = member.is_some_and(|member| member.state != MemberState::Down);
            is_node_away |= !is_up;
            let key = match address == self.context.local.node {
                true => self.context.inventory.key,
                false => roster.holder(address).map(|holder| holder.public_key),
            };
            let inventory = self.update_inventory(address, key, is_up);
            let info = inventory.as_ref().and_then(|known| known.info.as_ref());
            let engine = match info {
                _ if address == self.context.local.node => Some(self.context.local.clone()),
                Some(info) if is_up => {
                    let engine = earlier.engine(address).cloned();
                    let mut engine = engine.unwrap_or_else(|| self.connect(address));
                    (engine.name, engine.versions) = (name.as_str().into(), Some(info.api));
                    engine.keeps_objects = info.keeps_objects;
                    Some(engine)
                }
                _ => None,
            };
            let node = Node {
                address,
                name,
                inventory,
                engine,
            };
            nodes.0.insert(address, node);
        }
        let nodes = Arc::new(nodes);
        let former = self.former.iter();
        let former = former.map(|(address, node)| (*address, Arc::clone(&node.inventory)));
        *self.context.inventory.former.lock() = former.collect();
        self.context.nodes.send_replace(Arc::clone(&nodes));
        for engine in earlier.engines() {
            if nodes.engine(engine.node).is_none() && engine.node != self.context.local.node {
                engine.down.cancel();
            }
        }
        Some(is_node_away)
    }

    fn update_inventory(
        &mut self,
        address: NodeAddr,
        key: Option<NodePublicKey>,
        is_up: bool,
    ) -> Option<Arc<Inventory>> {
        let published = records::of_node(address, &self.records);
        let mut seen = self.seen.remove(&address);
        if let Some(earlier) = seen.take_if(|node| key.is_some() && node.stored.key != key) {
            self.retire(earlier);
        }
        let stored = seen.as_ref().map(|node| node.stored.records.clone());
        let merged = records::merge(stored.as_ref().unwrap_or(&Records::new()), &published);
        let records = merged.or(stored).or_else(|| is_up.then(Records::new))?;
        let unchanged = seen.take_if(|node| node.stored.records == records);
        let stored = StoredNode {
            address,
            key,
            records,
        };
        let entry = unchanged.unwrap_or_else(|| SeenNode::new(stored));
        let joined = |node: &SeenNode| node.inventory.info.as_ref().map(|info| info.joined);
        if let Some(earlier) = seen.filter(|earlier| joined(earlier) != joined(&entry)) {
            self.retire(earlier);
        }
        let node = self.seen.entry(address).or_insert(entry);
        Some(Arc::clone(&node.inventory))
    }

    /// Keeps the last inventory of a node that was removed, or has lost its state.
    fn retire(&mut self, node: SeenNode) {
        let (address, inventory) = (node.stored.address, &node.inventory);
        let shared = Arc::clone(&self.context);
        let given_up = Vanished::with_node(address, &shared.nodes().name(address), inventory);
        if address != shared.local.node && !given_up.is_empty() {
            // A report waits for the lock of the local inventory. That must not delay the tracker,
            // so the report runs in its own task.
            (self.context).spawn(async move { vanished::report(&shared, given_up).await });
        }
        let mut containers = inventory.containers.values();
        if containers.any(|summary| summary.data.is_some()) || !inventory.local_data().is_empty() {
            self.former.insert(address, node);
        } else if inventory.info.is_some() {
            self.former.remove(&address);
        }
    }

    fn connect(&self, node: NodeAddr) -> Engine {
        let routes = [Route::RemoteEngine, Route::RemoteEndpoint];
        let routes = routes.map(|route| route(Arc::clone(&self.peers), node));
        Engine::new(node, "", routes, self.context.stopped.child_token())
    }
}
