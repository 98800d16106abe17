//! The members of the cluster at one moment, as one node knows them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;

use super::{Capability, ContainerSummary, EngineInfo, Inventory, VolumeSummary};
use crate::docker::ContainerId;
use crate::error::{Error, Result};

/// The inventory of a node that has just come up can still be that from before.
const SYNC_TIME: Duration = Duration::from_secs(10);

/// A connection to the endpoint of a node that is up. Decisions need only its state.
pub trait Link: Clone {
    fn state(&self) -> LinkState;
}

#[derive(Debug, Clone, Copy)]
pub struct LinkState {
    pub node: NodeAddr,
    /// Whether the node has gone down since.
    pub is_down: bool,
    /// Whether the node has judged that its engine does not respond.
    pub hangs: bool,
    /// The time since the node has last come up.
    pub uptime: Duration,
}

impl Link for LinkState {
    fn state(&self) -> Self {
        *self
    }
}

/// A member of the cluster.
#[derive(Debug, Clone)]
pub struct Node<L = LinkState> {
    pub address: NodeAddr,
    pub name: String,
    /// `None` if the node is down, and this one has never received its records.
    pub inventory: Option<Arc<Inventory>>,
    /// `None` if the node is down, or has no endpoint.
    pub engine: Option<L>,
}

impl<L: Link> Node<L> {
    /// Returns the node without its connection.
    pub(crate) fn snapshot(&self) -> Node {
        Node {
            address: self.address,
            name: self.name.clone(),
            inventory: self.inventory.clone(),
            engine: self.engine.as_ref().map(Link::state),
        }
    }

    /// Returns `None` unless the node has published that it serves the endpoint.
    pub fn info(&self) -> Option<&EngineInfo> {
        self.inventory.as_ref()?.info.as_ref()
    }

    /// Whether the node has published that its engine has a property.
    pub fn is(&self, property: impl Fn(&EngineInfo) -> bool) -> bool {
        self.info().is_some_and(property)
    }

    /// Iterates over its last known containers.
    pub fn containers(&self) -> impl Iterator<Item = &ContainerSummary> + Clone {
        (self.inventory.iter()).flat_map(|inventory| inventory.containers.values())
    }

    /// Iterates over its last known volumes.
    pub fn volumes(&self) -> impl Iterator<Item = &VolumeSummary> {
        (self.inventory.iter()).flat_map(|inventory| inventory.volumes.values())
    }

    /// Returns the last known state of its volume with this name.
    pub fn volume(&self, name: &str) -> Option<&VolumeSummary> {
        self.inventory.as_ref()?.volumes.get(name)
    }

    /// Whether a user means this node by a name or an address.
    pub fn is_named(&self, text: &str) -> bool {
        self.name.eq_ignore_ascii_case(text) || self.address.to_string() == text
    }

    /// Returns its endpoint, unless the node is hidden, or has gone down, also since this value was made. Its engine need not respond.
    pub fn reachable_agent(&self) -> Option<&L> {
        let is_reachable = |engine: &&L| !engine.state().is_down && self.is(|info| !info.is_hidden);
        self.engine.as_ref().filter(is_reachable)
    }

    /// Whether the node is up, and has judged that its engine hangs.
    pub fn hangs(&self) -> bool {
        self.reachable_agent()
            .is_some_and(|engine| engine.state().hangs)
    }

    /// Whether the node is down or hidden, or has reported that its engine hangs or is stopped.
    pub fn is_known_as_unreachable(&self) -> bool {
        self.reachable_agent().is_none() || self.hangs() || self.is(|info| info.is_stopped)
    }

    /// Whether its inventory has all changes that a command has announced.
    pub fn has_current_inventory(&self) -> bool {
        let has_synced = |engine: &L| engine.state().uptime >= SYNC_TIME;
        self.is(|info| !info.is_stopped) && self.engine.as_ref().is_some_and(has_synced)
    }

    /// Whether the node can have containers and volumes of the endpoint.
    pub fn takes_part(&self) -> bool {
        self.info().is_some() || self.engine.is_some() || self.inventory.is_none()
    }

    /// Returns why the node's engine has not responded, as the end of a sentence about the node.
    pub fn absence(&self) -> &'static str {
        match &self.engine {
            Some(engine) if !engine.state().is_down => "has an engine that does not respond",
            _ if self.takes_part() => "is down",
            _ => "has no Docker engine",
        }
    }

    /// Returns the error for something on this node while it is unreachable. `subject` starts the sentence: "the volume data is".
    pub fn unreachable(&self, subject: &str) -> Error {
        let name = &self.name;
        if self.hangs() {
            let message = format!("{subject} on {name}, which {}", self.absence());
            return Error::unavailable(message)
                .with_hint(format!("restart the Docker engine of {name}"));
        }
        let hint = format!(
            "start {name} and its Docker engine, or give up its data with arpanet2 forget {name}; add --restore if its services have backups"
        );
        Error::unavailable(format!("{subject} on {name}, which is unreachable")).with_hint(hint)
    }
}

/// All members.
#[derive(Debug, Clone)]
pub struct Nodes<L = LinkState> {
    pub by_address: BTreeMap<NodeAddr, Node<L>>,
}

impl<L> Default for Nodes<L> {
    fn default() -> Self {
        Self {
            by_address: BTreeMap::new(),
        }
    }
}

impl<L: Link> Nodes<L> {
    /// Returns the nodes without their connections.
    pub fn snapshot(&self) -> Nodes {
        let all = self.iter().map(|node| (node.address, node.snapshot()));
        let by_address = all.collect();
        Nodes { by_address }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Node<L>> + Clone {
        self.by_address.values()
    }

    pub fn get(&self, node: NodeAddr) -> Option<&Node<L>> {
        self.by_address.get(&node)
    }

    pub fn has(&self, node: NodeAddr) -> bool {
        self.get(node).is_some()
    }

    /// Returns the name of a node, or the address of an unknown one.
    pub fn name(&self, node: NodeAddr) -> String {
        (self.get(node)).map_or_else(|| node.to_string(), |node| node.name.clone())
    }

    pub fn info(&self, node: NodeAddr) -> Option<&EngineInfo> {
        self.get(node)?.info()
    }

    /// Returns the architecture of a node's engine, which is empty if it is unknown.
    pub fn architecture(&self, node: NodeAddr) -> &str {
        self.info(node).map_or("", |info| &info.architecture)
    }

    /// Returns the addresses of the nodes that have published that their engine has a property.
    pub fn with(&self, property: fn(&EngineInfo) -> bool) -> BTreeSet<NodeAddr> {
        let nodes = self.iter().filter(|node| node.is(property));
        nodes.map(|node| node.address).collect()
    }

    /// Whether no node has published a lower capability.
    pub fn all_have(&self, capability: Capability) -> bool {
        self.iter()
            .filter_map(Node::info)
            .all(|info| info.capability() >= capability)
    }

    pub fn inventories(&self) -> Vec<&Inventory> {
        Vec::from_iter(self.iter().filter_map(|node| node.inventory.as_deref()))
    }

    /// Iterates over the last known containers of all nodes.
    pub fn containers(&self) -> impl Iterator<Item = &ContainerSummary> + Clone {
        self.iter().flat_map(Node::containers)
    }

    /// Same as [`containers`](Self::containers), with the node of each.
    pub fn containers_with_nodes(&self) -> impl Iterator<Item = (&Node<L>, &ContainerSummary)> {
        self.iter()
            .flat_map(|node| node.containers().map(move |known| (node, known)))
    }

    /// Iterates over the last known containers of one node.
    pub fn containers_on(&self, node: NodeAddr) -> impl Iterator<Item = &ContainerSummary> {
        self.get(node).into_iter().flat_map(Node::containers)
    }

    /// Returns the last known state of the container with this id, and its node.
    pub fn container(&self, id: &ContainerId) -> Option<(&Node<L>, &ContainerSummary)> {
        (self.iter()).find_map(|node| Some((node, node.inventory.as_ref()?.containers.get(id)?)))
    }

    pub fn engines(&self) -> impl Iterator<Item = &L> {
        self.iter().filter_map(|node| node.engine.as_ref())
    }

    pub fn engine(&self, node: NodeAddr) -> Option<&L> {
        self.get(node)?.engine.as_ref()
    }

    /// Same as [`engine`](Self::engine), with an error for a node that is down.
    pub fn live_engine(&self, node: NodeAddr) -> Result<&L> {
        let down = || Error::unavailable(format!("{} is down", self.name(node)));
        self.engine(node).ok_or_else(down)
    }
}
