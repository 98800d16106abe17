//! What each node publishes about its engine, so that the others know what is lost when it fails.
//!
//! [`publisher`] follows the local engine, and [`tracker`] the other nodes. Each node stores all inventories, because a volume must
//! stay known after a restart of the whole cluster.

mod local;
mod publisher;
mod records;
#[cfg(test)]
mod released_state;
mod summary;
mod tracker;
pub(crate) mod vanished;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use arpanet_core::blocking::PersistedValue;
use arpanet_core::cluster::CallTransport;
use arpanet_core::roster::NodePublicKey;
use arpanet_core::{NodeAddr, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::local::LocalInventory;
pub(crate) use self::publisher::{
    REFRESH_PATH, change_removals, change_transfers, publish_kept_networks, refresh_containers,
    refresh_now, set_protection,
};
use self::records::Records;
pub(crate) use self::records::{PREFIX, published_by, stable_hash};
pub(crate) use self::summary::ContainerSummary;
use self::vanished::Vanished;
use crate::context::Context;
use crate::data::DataKind;
use crate::paths::UsedPath;
use crate::relocation::transfer::Transfer;
use crate::version::ApiVersions;
use crate::{duplicates, state_file};

/// The last known state of a node's engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Inventory {
    /// `None` for a node without the endpoint.
    pub(crate) info: Option<EngineInfo>,
    /// By their ids, the containers that an endpoint has created, that belong to a service, or that have data and a cluster network.
    pub(crate) containers: BTreeMap<String, ContainerSummary>,
    /// All named volumes.
    pub(crate) volumes: BTreeMap<String, VolumeSummary>,
    /// Containers of other nodes that clients of this one have removed.
    pub(crate) removals: BTreeSet<Removal>,
    pub(crate) paths: BTreeMap<String, UsedPath>,
    /// Those that leave this node, and the receipts of those that have arrived.
    pub(crate) transfers: BTreeSet<Transfer>,
    /// The networks in which this node will start a container, and which no prune may remove.
    pub(crate) kept_networks: BTreeSet<String>,
    /// The containers of any node whose disappearance this one has noticed, by the id of that.
    pub(crate) vanished: BTreeMap<String, Vanished>,
    /// The ids of the latest disappearances that need no attention.
    pub(crate) settled: BTreeSet<String>,
}

impl Inventory {
    /// Whether a container mounts this path as writable.
    pub(crate) fn is_mounted(&self, path: &str) -> bool {
        (self.containers.values()).any(|it| it.has_data(DataKind::Path, path))
    }

    /// Describes the data that no other node has.
    pub(crate) fn local_data(&self) -> Vec<String> {
        let volumes = self.volumes.values().filter(|volume| !volume.is_shared);
        let mut data = BTreeSet::from_iter(volumes.map(|it| format!("the volume {}", it.name)));
        data.extend(self.paths.keys().map(|path| format!("the path {path}")));
        for container in self.containers.values() {
            let anonymous = container
                .all_data()
                .iter()
                .filter(|it| it.kind == DataKind::Anonymous);
            data.extend(anonymous.map(|it| format!("{it} of {}", container.name)));
            data.extend(
                container
                    .data
                    .clone()
                    .filter(|_| container.details.is_none()),
            );
        }
        data.into_iter().collect()
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EngineInfo {
    pub(crate) version: String,
    pub(crate) api: ApiVersions,
    /// In Go's spelling.
    pub(crate) architecture: String,
    pub(crate) is_podman: bool,
    /// The socket of the endpoint on that host.
    pub(crate) socket: PathBuf,
    /// When the node has joined, joined again or lost its state, in milliseconds since 1970. Zero if that was with version 0.1.2.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) joined: i64,
    /// Whether the engine does not respond to its agent.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_stopped: bool,
    /// Whether the node rejects the requests of others, after `arpanet2 hide docker`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_hidden: bool,
    /// Whether the node forwards published ports, and its containers can receive them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) forwards_ports: bool,
    /// Whether the node takes part in replacements that start first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) replaces_containers: bool,
    /// The directory for the copies of mounted files on that host. `None` from a node of version 0.1.2.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) files: Option<PathBuf>,
    /// Whether the node has the routes that [protect from prunes](crate::pruning). Version 0.1.3 lacks them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) keeps_objects: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeSummary {
    pub(crate) name: String,
    pub(crate) is_shared: bool,
    /// Whether containers use it that have nothing to do with the cluster. Other hosts can have their own volume of this name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_private: bool,
    pub(crate) labels: Value,
}

/// A container to remove when its node returns.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Removal {
    pub(crate) node: NodeAddr,
    /// The container's [key](crate::labels::key), which is known even if the response to its creation was lost.
    pub(crate) placement: String,
    pub(crate) with_volumes: bool,
    /// Whether the container stays if it turns out to be running.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) only_if_stopped: bool,
}

/// The content of `endpoint.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct StoredState {
    /// The nodes that this one has seen, including itself.
    nodes: Vec<StoredNode>,
    /// The last inventories with data of the nodes that were removed, or have lost their state.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    former: Vec<StoredNode>,
    removals: BTreeSet<Removal>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    transfers: BTreeSet<Transfer>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    vanished: BTreeMap<String, Vanished>,
    /// From the oldest.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    settled: Vec<String>,
}

impl StoredState {
    /// Sets the parts of this node's inventory that do not come from its engine.
    fn apply_to(&self, inventory: &mut Inventory) {
        inventory.removals.clone_from(&self.removals);
        inventory.transfers.clone_from(&self.transfers);
        inventory.vanished.clone_from(&self.vanished);
        inventory.settled = self.settled.iter().cloned().collect();
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct StoredNode {
    address: NodeAddr,
    /// Distinguishes the node from a later one with its address.
    key: Option<NodePublicKey>,
    records: Records,
}

/// The inventories' part of an endpoint.
#[derive(Debug)]
pub(crate) struct InventoryState {
    stored: PersistedValue<StoredState>,
    local: tokio::sync::Mutex<LocalInventory>,
    /// The key of this node. After its removal, the roster has none, or already that with which it joins again.
    key: Option<NodePublicKey>,
    /// See [`EngineInfo::joined`].
    pub(crate) joined: i64,
    /// See [`StoredState::former`].
    former: parking_lot::Mutex<BTreeMap<NodeAddr, Arc<Inventory>>>,
}

impl InventoryState {
    /// A damaged file counts as empty: no volume is then created while a node is down.
    pub(crate) async fn open(
        state_dir: &Path,
        local: NodeAddr,
        key: Option<NodePublicKey>,
    ) -> Result<Self> {
        let stored = state_file::open::<StoredState>(state_dir.join("endpoint.json")).await?;
        let state = stored.get();
        let own = state.nodes.iter().find(|node| node.address == local);
        let mut inventory =
            own.map_or_else(Inventory::default, |own| records::decode(&own.records));
        state.apply_to(&mut inventory);
        if own.is_some_and(|own| own.key.zip(key).is_some_and(|(old, new)| old != new)) {
            // Nothing is published until the engine has confirmed it.
            inventory.info = None;
            let containers = inventory.containers.values_mut();
            containers.for_each(|container| container.set_rank(duplicates::UNRANKED));
        }
        let now = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_millis();
        Ok(Self {
            joined: (inventory.info.as_ref())
                .map_or(now.try_into().unwrap_or_default(), |info| info.joined),
            local: LocalInventory::new(inventory).into(),
            former: Default::default(),
            // A removed node keeps its key, so that it notices the next one.
            key: key.or(own.and_then(|own| own.key)),
            stored,
        })
    }

    /// Returns [the data](Inventory::local_data) of this host, or `None` before its engine has responded.
    pub(crate) async fn local_data(&self) -> Option<Vec<String>> {
        let inventory = &self.local.lock().await.inventory;
        inventory.info.as_ref().map(|_| inventory.local_data())
    }

    pub(crate) fn former(&self) -> BTreeMap<NodeAddr, Arc<Inventory>> {
        self.former.lock().clone()
    }

    /// Returns the removals of this node's clients.
    pub(crate) fn removals(&self) -> BTreeSet<Removal> {
        self.stored.get().removals.clone()
    }

    /// See [`Inventory::transfers`].
    pub(crate) fn transfers(&self) -> BTreeSet<Transfer> {
        self.stored.get().transfers.clone()
    }
}

/// Starts both tasks. The context has the current nodes when this returns.
pub(crate) async fn start(context: &Arc<Context>, peers: Arc<dyn CallTransport>) -> Result<()> {
    let tracker = tracker::Tracker::start(Arc::clone(context), peers).await?;
    context.spawn(tracker.run());
    context.spawn(vanished::follow(Arc::clone(context)));
    context.spawn(publisher::run(Arc::clone(context)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::state_fixtures;
    use serde_json::json;

    use super::*;
    use crate::labels;
    use arpanet_core::label;

    fn read_json(path: &Path) -> Value {
        serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
    }

    /// Parses the texts, because the order of keys is not part of the format.
    fn parse(records: &Records) -> BTreeMap<&String, Value> {
        let parse = |text| serde_json::from_str(text).unwrap();
        records
            .iter()
            .map(|(key, text)| (key, parse(text)))
            .collect()
    }

    /// Opens the `endpoint.json` of node 0.1, and checks that no value is lost.
    pub(super) async fn open_whole(path: &Path) -> InventoryState {
        let state = InventoryState::open(path.parent().unwrap(), "0.1".parse().unwrap(), None);
        let state = state.await.unwrap();
        let stored = state.stored.get();
        assert_eq!(json!(*stored), read_json(path));
        for node in stored.nodes.iter().chain(&stored.former) {
            let inventory = records::decode(&node.records);
            assert_eq!(parse(&records::encode(&inventory)), parse(&node.records));
        }
        state
    }

    #[tokio::test]
    async fn state_format_1_opens_whole() {
        for path in state_fixtures::find("docker/endpoint.json") {
            let state = open_whole(&path).await;
            assert_eq!(state.removals().len(), 1);

            let mut data = BTreeSet::new();
            for node in &state.stored.get().nodes {
                let inventory = records::decode(&node.records);
                data.extend(inventory.volumes.into_keys());
                data.extend(inventory.containers.into_values().filter_map(|it| it.data));
            }
            let expected = ["data", "files", "the volume data", "the volume files"];
            assert_eq!(Vec::from_iter(data), expected);
        }
    }

    #[test]
    fn state_format_1_has_the_labels_of_a_placed_container() {
        let names = [
            label::PLACEMENT,
            labels::ID,
            labels::NODE,
            labels::GROUP,
            labels::PORTS,
        ];
        for path in state_fixtures::find("web-labels.json") {
            let stored = read_json(&path);
            for name in names {
                assert!(stored[name].is_string(), "{name}: {stored}");
            }
        }
    }
}
