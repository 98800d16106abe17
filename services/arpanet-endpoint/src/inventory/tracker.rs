//! Combines members, their records and the stored inventories into the current [`Nodes`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::INVENTORY_PREFIX;
use arpanet_core::cluster::CallTransport;
use arpanet_core::discovery::{Member, MemberState, Record, RecordKey};
use arpanet_core::roster::NodePublicKey;
use arpanet_core::watch::{Change, Watch};
use arpanet_core::{Cluster, NodeAddr, Result};
use tokio::time::{Instant, sleep, sleep_until};

use super::node_files::{self, NodeFiles};
use super::records::{self, ContainerLists, Records};
use super::{Inventories, StoredNode, vanished};
use crate::model::Inventory;
use crate::transport::{Engine, Node, Nodes, Route};

/// How often the roster is read while a node is away. Discovery reports no change when a stopped node is forgotten.
const ROSTER_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Tracker {
    inventories: Arc<Inventories>,
    peers: Arc<dyn CallTransport>,
    discovered: Discovered,
    /// The last inventory of each node.
    seen: BTreeMap<NodeAddr, SeenNode>,
    former: BTreeMap<NodeAddr, SeenNode>,
    files: NodeFiles,
    /// Whether `endpoint.json` has the inventory of this node, and the former ones.
    is_own_stored: bool,
    /// See [`Inventories::major_changes`].
    has_major_change: bool,
}

/// The members, and the records with their inventories, as discovery has last reported them.
#[derive(Debug)]
pub(super) struct Discovered {
    member_changes: Watch<NodeAddr, Member>,
    record_changes: Watch<(NodeAddr, RecordKey), Record>,
    members: BTreeMap<NodeAddr, Member>,
    pub(super) records: BTreeMap<(NodeAddr, RecordKey), Record>,
    /// The nodes whose records have changed since the tracker has read them.
    changed: BTreeSet<NodeAddr>,
}

impl Discovered {
    /// Returns when the first [`update`](Self::update) has the current state.
    pub(super) async fn watch(cluster: &Cluster) -> Result<Self> {
        let member_changes = cluster.discovery().watch_members().await?;
        let record_changes = cluster.discovery().watch_records(INVENTORY_PREFIX).await?;
        tokio::join!(member_changes.ready(), record_changes.ready());
        Ok(Self {
            member_changes,
            record_changes,
            members: BTreeMap::new(),
            records: BTreeMap::new(),
            changed: BTreeSet::new(),
        })
    }

    pub(super) async fn changed(&mut self) {
        tokio::select! {
            () = self.member_changes.ready() => {}
            () = self.record_changes.ready() => {}
        }
    }

    /// Applies all changes. Returns `None` after discovery has stopped.
    pub(super) fn update(&mut self) -> Option<()> {
        while let Some(change) = self.member_changes.try_next() {
            change?.apply_to(&mut self.members);
        }
        while let Some(change) = self.record_changes.try_next() {
            let change = change?;
            match &change {
                Change::Upsert((node, _), _) | Change::Removed((node, _)) => {
                    self.changed.extend([*node])
                }
                Change::Snapshot(all) => self.changed.extend(all.keys().map(|(node, _)| *node)),
                _ => {}
            }
            change.apply_to(&mut self.records);
        }
        Some(())
    }

    pub(super) fn is_up(&self, node: NodeAddr) -> bool {
        (self.members.get(&node)).is_some_and(|member| member.state != MemberState::Down)
    }
}

/// The stored records of a node, and the inventory that they encode.
#[derive(Debug)]
struct SeenNode {
    stored: StoredNode,
    inventory: Arc<Inventory>,
    lists: ContainerLists,
}

impl SeenNode {
    /// Takes the unchanged lists from an `earlier` version.
    fn new(stored: StoredNode, earlier: Option<&mut Self>) -> Self {
        let mut lists = ContainerLists::new();
        if let Some(earlier) = earlier {
            lists = std::mem::take(&mut earlier.lists);
            lists.retain(|key, _| stored.records.get(key) == earlier.stored.records.get(key));
        }
        Self {
            inventory: Arc::new(records::decode_with(&stored.records, &mut lists)),
            stored,
            lists,
        }
    }
}

impl Tracker {
    pub(super) async fn start(
        inventories: Arc<Inventories>,
        peers: Arc<dyn CallTransport>,
    ) -> Result<Self> {
        let (stored, site) = (inventories.own(), &inventories.site);
        let (mut files, in_files) = NodeFiles::open(&site.config.state_dir).await?;
        for node in stored
            .nodes
            .iter()
            .filter(|node| node.address != site.local.node)
        {
            files.note_change(node.address, true);
        }
        let decode = |node: &StoredNode| (node.address, SeenNode::new(node.clone(), None));
        let mut tracker = Self {
            discovered: Discovered::watch(&site.cluster).await?,
            seen: in_files.iter().chain(&stored.nodes).map(decode).collect(),
            former: stored.former.iter().map(decode).collect(),
            files,
            is_own_stored: false,
            has_major_change: false,
            inventories,
            peers,
        };
        tracker.update().await;
        Ok(tracker)
    }

    pub(super) async fn run(mut self) {
        while let Some(is_node_away) = self.update().await {
            if let Err(error) = self.store().await {
                tracing::warn!(%error, "could not store the volumes and containers of other nodes");
            }
            let deadline = self.files.deadline();
            tokio::select! {
                () = self.discovered.changed() => {}
                () = sleep(ROSTER_INTERVAL), if is_node_away => {}
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
            }
        }
    }

    /// A file is replaced only after `endpoint.json` has its content as a former inventory, if it needs that.
    async fn store(&mut self) -> Result<()> {
        let mut result = match self.is_own_stored {
            true => Ok(()),
            false => self.store_own().await,
        };
        let due = self.files.due();
        for node in &due {
            let content = self.seen.get(node).map(|seen| seen.stored.clone());
            let written = self.files.write(*node, content).await;
            result = result.and(written);
        }
        match due.is_empty() {
            true => result,
            false => result.and(self.store_own().await),
        }
    }

    async fn store_own(&mut self) -> Result<()> {
        let local = self.inventories.site.local.node;
        let former = self
            .former
            .values()
            .map(|node| node.stored.clone())
            .collect();
        let own = self.seen.get(&local).map(|node| node.stored.clone());
        let change = self.inventories.stored.change(|state| {
            state
                .nodes
                .retain(|node| node.address != local && self.files.is_outdated(node.address));
            state.nodes.extend(own);
            state.former = former;
        });
        let result = change.await;
        self.is_own_stored = result.is_ok();
        result
    }

    /// Applies all changes, and returns whether a node is away. Returns `None` after discovery has stopped.
    async fn update(&mut self) -> Option<bool> {
        self.discovered.update()?;
        let site = Arc::clone(&self.inventories.site);
        let roster = site.cluster.discovery().roster().await.unwrap_or_default();
        let members = self.discovered.members.values();
        let members = members.map(|member| (member.node, member.name.to_string()));
        let holders = roster.holders();
        let holders = holders.map(|holder| (holder.node, holder.name.to_string()));
        let names: BTreeMap<NodeAddr, String> = holders.chain(members).collect();
        // An empty roster means that discovery is stopping, and not that all nodes were removed.
        if roster.holders().next().is_some() {
            let is_removed = |address: &NodeAddr, _: &mut SeenNode| !names.contains_key(address);
            for (address, node) in Vec::from_iter(self.seen.extract_if(.., is_removed)) {
                self.note_change(address, true);
                self.retire(node);
            }
        }
        let earlier = site.nodes();
        let (mut nodes, mut is_node_away) = (Nodes::default(), false);
        for (address, name) in names {
            let is_up = self.discovered.is_up(address);
            is_node_away |= !is_up;
            let key = match address == site.local.node {
                true => self.inventories.key,
                false => roster.holder(address).map(|holder| holder.public_key),
            };
            let inventory = self.update_inventory(address, key, is_up);
            let info = inventory.as_ref().and_then(|known| known.info.as_ref());
            let engine = match info {
                _ if address == site.local.node => Some(site.local.clone()),
                Some(info) if is_up => {
                    let engine = earlier.engine(address).cloned();
                    let mut engine = engine.unwrap_or_else(|| self.connect(address));
                    (engine.name, engine.versions) = (name.as_str().into(), Some(info.api));
                    engine.capability = info.capability();
                    engine.set_fault(info.probed_fault);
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
            let is_same =
                |old: &Node| old.name == node.name && old.engine.is_some() == node.engine.is_some();
            self.has_major_change |= !earlier.get(address).is_some_and(is_same);
            nodes.by_address.insert(address, node);
        }
        self.has_major_change |= nodes.by_address.len() != earlier.by_address.len();
        let nodes = Arc::new(nodes);
        let former = self.former.iter();
        let former = former.map(|(address, node)| (*address, Arc::clone(&node.inventory)));
        *self.inventories.former.lock() = former.collect();
        site.nodes.send_replace(Arc::clone(&nodes));
        if std::mem::take(&mut self.has_major_change) || is_node_away {
            self.inventories.major_changes.send_replace(());
        }
        for engine in earlier.engines() {
            if nodes.engine(engine.node).is_none() && engine.node != site.local.node {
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
        let earlier = self
            .seen
            .get(&address)
            .filter(|node| key.is_none() || node.stored.key == key);
        let earlier = earlier.map(|node| Arc::clone(&node.inventory));
        if !self.discovered.changed.remove(&address) && earlier.is_some() {
            return earlier;
        }
        let current = self.read_inventory(address, key, is_up);
        match (&earlier, &current) {
            (Some(old), Some(new)) if Arc::ptr_eq(old, new) => {}
            (Some(old), Some(new)) => self.note_change(address, node_files::is_urgent(old, new)),
            (_, Some(_)) => self.note_change(address, true),
            _ => {}
        }
        current
    }

    fn note_change(&mut self, node: NodeAddr, is_urgent: bool) {
        let is_local = node == self.inventories.site.local.node;
        self.has_major_change |= is_urgent || is_local;
        match is_local {
            true => self.is_own_stored = false,
            false => self.files.note_change(node, is_urgent),
        }
    }

    fn read_inventory(
        &mut self,
        address: NodeAddr,
        key: Option<NodePublicKey>,
        is_up: bool,
    ) -> Option<Arc<Inventory>> {
        let mut seen = self.seen.remove(&address);
        if let Some(earlier) = seen.take_if(|node| key.is_some() && node.stored.key != key) {
            self.note_change(address, true);
            self.retire(earlier);
        }
        let (stored, none) = (
            seen.as_ref().map(|node| &node.stored.records),
            Records::new(),
        );
        let merged = records::of_node(address, &self.discovered.records, stored.unwrap_or(&none));
        let records = merged
            .or_else(|| stored.cloned())
            .or(is_up.then_some(none))?;
        let unchanged = seen.take_if(|node| node.stored.records == records);
        let stored = StoredNode::new(address, key, records);
        let entry = unchanged.unwrap_or_else(|| SeenNode::new(stored, seen.as_mut()));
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
        let shared = Arc::clone(&self.inventories);
        let given_up = vanished::with_node(address, &shared.site.nodes().name(address), inventory);
        if address != shared.site.local.node && !given_up.is_empty() {
            // A report waits for the lock of the local inventory. That must not delay the tracker,
            // so the report runs in its own task.
            let report = async move { shared.report(given_up).await };
            self.inventories.site.spawn(report);
        }
        self.is_own_stored = false;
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
        let down = self.inventories.site.stopped.child_token();
        Engine::new(node, "", routes, down)
    }
}
