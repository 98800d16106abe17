//! Combines members, their records and the stored inventories into the current [`Nodes`].
//!
//! A command ends when discovery on each node has its records. On a busy node, the tracker's task runs only later, so each
//! reader first applies what has arrived.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use arpanet_core::cluster::CallTransport;
use arpanet_core::roster::{NodePublicKey, Roster};
use arpanet_core::{NodeAddr, Result};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::discovered::Discovered;
use super::node_files::{self, Backlog, Contents, NodeFiles};
use super::records::{self, Parsed, Records};
use super::{Inventories, StoredNode, vanished};
use crate::model::{self, DesiredState, Inventory};
use crate::transport::{Engine, Node, NodeSource, Nodes, Route};

/// How often the roster is read while a node is away. Discovery reports no change when a stopped node is forgotten.
const ROSTER_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Tracker {
    inventories: Arc<Inventories>,
    peers: Arc<dyn CallTransport>,
    discovered: Discovered,
    /// The last inventory of each node.
    seen: BTreeMap<NodeAddr, SeenNode>,
    former: BTreeMap<NodeAddr, SeenNode>,
    backlog: Backlog,
    is_node_away: bool,
    /// See [`Inventories::major_changes`].
    has_major_change: bool,
}

/// The stored records of a node, and the inventory that they encode.
#[derive(Debug)]
struct SeenNode {
    stored: StoredNode,
    inventory: Arc<Inventory>,
    parsed: Parsed,
}

impl SeenNode {
    /// Takes the unchanged lists from an `earlier` version.
    fn new(stored: StoredNode, earlier: Option<&mut Self>) -> Self {
        let mut parsed = Parsed::default();
        if let Some(earlier) = earlier {
            parsed = std::mem::take(&mut earlier.parsed);
            parsed.forget_changes(&earlier.stored.records, &stored.records);
        }
        Self {
            inventory: Arc::new(records::decode_with(&stored.records, &mut parsed)),
            stored,
            parsed,
        }
    }
}

/// Starts to follow all nodes, and to store their inventories. The site has the current nodes when this returns.
pub(super) async fn start(
    inventories: Arc<Inventories>,
    peers: Arc<dyn CallTransport>,
) -> Result<()> {
    let (stored, site) = (inventories.own(), Arc::clone(&inventories.site));
    let (files, backlog, in_files) = NodeFiles::open(Arc::clone(&inventories)).await?;
    let decode = |node: &StoredNode| (node.address, SeenNode::new(node.clone(), None));
    let mut tracker = Tracker {
        discovered: Discovered::watch(&site.cluster).await?,
        seen: in_files.iter().chain(&stored.nodes).map(decode).collect(),
        former: stored.former.iter().map(decode).collect(),
        backlog,
        is_node_away: false,
        has_major_change: false,
        inventories,
        peers,
    };
    if tracker.discovered.update(None).is_some() {
        tracker.update(&site.cluster.discovery().roster().await.unwrap_or_default());
    }
    let tracker = Arc::new(Mutex::new(tracker));
    let source = Arc::downgrade(&tracker);
    site.node_source.get_or_init(|| source);
    let shared = Arc::clone(&tracker);
    site.spawn(files.run(move || shared.lock().take_due_contents()));
    site.spawn(follow(tracker));
    Ok(())
}

/// Applies each change without a reader, so that the subscribers of the nodes are woken. Ends after discovery has stopped.
async fn follow(tracker: Arc<Mutex<Tracker>>) -> Option<()> {
    let site = Arc::clone(&tracker.lock().inventories.site);
    loop {
        let is_node_away = tracker.lock().is_node_away;
        let change = poll_fn(|context| {
            let mut tracker = tracker.lock();
            match tracker.discovered.poll_change(context) {
                // A reader has already applied a change that starts or ends the polling of the roster.
                Poll::Pending if tracker.is_node_away != is_node_away => Poll::Ready(Some(())),
                result => result,
            }
        });
        tokio::select! {
            change = change => change?,
            () = sleep(ROSTER_INTERVAL), if is_node_away => {}
        }
        // While this task awaits a roster, a reader can apply records that are newer than it. So awaiting is only the fallback.
        if !tracker.lock().try_update() {
            let roster = site.cluster.discovery().roster().await;
            tracker.lock().update(&roster.unwrap_or_default());
        }
    }
}

impl NodeSource for Mutex<Tracker> {
    fn catch_up(&self) {
        let mut tracker = self.lock();
        if tracker.discovered.update(None).is_some() && !tracker.discovered.changed.is_empty() {
            tracker.try_update();
        }
    }
}

impl Tracker {
    /// Calls [`update`](Self::update) with the current roster.
    ///
    /// Returns false and does nothing if the roster is not available at once. This project's backends always have it.
    fn try_update(&mut self) -> bool {
        let discovery = self.inventories.site.cluster.discovery();
        let Some(roster) = discovery.roster().now_or_never() else {
            return false;
        };
        self.update(&roster.unwrap_or_default());
        true
    }

    fn take_due_contents(&mut self) -> Contents {
        let stored = |node| self.seen.get(&node).map(|seen| seen.stored.clone());
        let former = self.former.values().map(|node| node.stored.clone());
        self.backlog.take_due(stored, former)
    }

    /// Gives the site the nodes as they were last discovered.
    fn update(&mut self, roster: &Roster) {
        let site = Arc::clone(&self.inventories.site);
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
        let earlier = Arc::clone(&site.nodes.borrow());
        let (mut nodes, mut is_node_away) = (model::Nodes::default(), false);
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
                Some(info) if self.discovered.is_confirmed(address) => {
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
        let nodes = Arc::new(Nodes::new(nodes));
        let former = self.former.iter();
        let former = former.map(|(address, node)| (*address, Arc::clone(&node.inventory)));
        *self.inventories.former.lock() = former.collect();
        self.is_node_away = is_node_away;
        site.nodes.send_replace(Arc::clone(&nodes));
        if std::mem::take(&mut self.has_major_change) || is_node_away {
            self.inventories.major_changes.send_replace(());
        }
        self.discovered.changed.clear();
        for engine in earlier.engines() {
            if nodes.engine(engine.node).is_none() && engine.node != site.local.node {
                engine.down.cancel();
            }
        }
    }

    fn update_inventory(
        &mut self,
        address: NodeAddr,
        key: Option<NodePublicKey>,
        is_up: bool,
    ) -> Option<Arc<Inventory>> {
        let seen = self.seen.get(&address);
        let earlier = seen.filter(|node| key.is_none() || node.stored.key == key);
        let earlier = earlier.map(|node| Arc::clone(&node.inventory));
        if !self.discovered.changed.contains(&address) && earlier.is_some() {
            return earlier;
        }
        let current = self.read_inventory(address, key, is_up);
        match (&earlier, &current) {
            (Some(old), Some(new)) if Arc::ptr_eq(old, new) => {}
            (Some(old), Some(new)) => {
                self.keep_desired_states(address, old, new);
                self.note_change(address, node_files::is_urgent(old, new));
            }
            (_, Some(_)) => self.note_change(address, true),
            _ => {}
        }
        current
    }

    /// Makes sure that the desired states of another node outlast a change of its inventory.
    fn keep_desired_states(&self, node: NodeAddr, old: &Inventory, new: &Inventory) {
        if Arc::ptr_eq(&old.desired, &new.desired) {
            return;
        }
        let is_kept = |copy: &&DesiredState| {
            let later = new.desired.get(copy.name());
            later.is_some_and(|later| later == *copy || later.includes(copy))
        };
        let dropped = Vec::from_iter(old.desired.values().filter(|copy| !is_kept(copy)).cloned());
        if !dropped.is_empty() && node != self.inventories.site.local.node {
            let adoption = Arc::clone(&self.inventories).adopt_lost(dropped);
            self.inventories.site.spawn(adoption);
        }
    }

    fn note_change(&mut self, node: NodeAddr, is_urgent: bool) {
        let is_local = node == self.inventories.site.local.node;
        self.has_major_change |= is_urgent || is_local;
        match is_local {
            true => self.backlog.note_own_change(),
            false => self.backlog.note_change(node, is_urgent),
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
        let stored = seen.as_ref().map(|node| &node.stored.records);
        let none = Records::new();
        let merged = records::of_node(address, &self.discovered.records, stored.unwrap_or(&none));
        let records = merged
            .or_else(|| stored.cloned())
            .or(is_up.then_some(none))?;
        let unchanged = seen.take_if(|node| node.stored.records == records);
        let stored = StoredNode::new(address, key, records);
        let entry = unchanged.unwrap_or_else(|| SeenNode::new(stored, seen.as_mut()));
        let joined = |node: &SeenNode| node.inventory.info.as_ref().map(|info| info.joined);
        let earlier = seen.filter(|earlier| joined(earlier) != joined(&entry));
        let inventory = Arc::clone(&entry.inventory);
        self.seen.insert(address, entry);
        if let Some(earlier) = earlier {
            self.retire(earlier);
        }
        Some(inventory)
    }

    /// Keeps the last inventory of a node that was removed, or has lost its state.
    fn retire(&mut self, node: SeenNode) {
        let (address, inventory) = (node.stored.address, &node.inventory);
        let shared = Arc::clone(&self.inventories);
        let name = shared.site.nodes.borrow().name(address);
        let given_up = vanished::with_node(address, &name, inventory);
        self.keep_desired_states(address, inventory, &Inventory::default());
        if address != shared.site.local.node {
            let members = Vec::from_iter(self.seen.values().map(|member| &*member.inventory));
            shared.note_lost_data(address, inventory, &members);
            shared.note_lost_urls(inventory);
        }
        if address != shared.site.local.node && !given_up.is_empty() {
            // A report waits for the lock of the local inventory. That must not delay the tracker,
            // so the report runs in its own task.
            let report = async move { shared.report(given_up).await };
            self.inventories.site.spawn(report);
        }
        self.backlog.note_own_change();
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
