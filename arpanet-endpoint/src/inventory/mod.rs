//! What each node publishes about its engine, so that the others know what is lost when it fails.
//!
//! [`publisher`] follows the local engine, and [`tracker`] the other nodes. Each node stores all inventories, because a volume must
//! stay known after a restart of the whole cluster.

mod publisher;
mod records;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arpanet_core::blocking::PersistedValue;
use arpanet_core::cluster::CallTransport;
use arpanet_core::roster::NodePublicKey;
use arpanet_core::{NodeAddr, Result, label};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) use self::publisher::{REFRESH_PATH, change_removals, refresh_volumes};
use self::records::Records;
pub(crate) use self::records::stable_hash;
use crate::context::Context;
use crate::json::Json;
use crate::state_file;
use crate::version::ApiVersions;

/// The limits of the labels in a summary, so that it fits into a record.
const MAX_LABELS: usize = 20;
const MAX_LABEL_BYTES: usize = 600;

/// The last known state of a node's engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Inventory {
    /// `None` for a node without the endpoint.
    pub(crate) info: Option<EngineInfo>,
    /// The containers that an endpoint has created, by their ids.
    pub(crate) containers: BTreeMap<String, ContainerSummary>,
    /// All named volumes.
    pub(crate) volumes: BTreeMap<String, VolumeSummary>,
    /// Containers of other nodes that clients of this one have removed.
    pub(crate) removals: BTreeSet<Removal>,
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
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContainerSummary {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) image: String,
    /// Seconds since 1970.
    pub(crate) created: i64,
    pub(crate) is_running: bool,
    pub(crate) labels: Value,
    /// A volume or directory that only its node has. `None` for a stateless container.
    pub(crate) data: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeSummary {
    pub(crate) name: String,
    pub(crate) is_shared: bool,
    pub(crate) labels: Value,
}

/// A container to remove when its node returns.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Removal {
    pub(crate) node: NodeAddr,
    /// The value of its label `arpanet.placement.id`, which is known even if the response to its creation was lost.
    pub(crate) placement: String,
    pub(crate) with_volumes: bool,
}

/// Selects the labels that Compose and the endpoint need. Others can be large or secret.
fn summary_labels(labels: &Value) -> Value {
    let selected = labels.entries().filter(|(name, value)| {
        (name.starts_with("com.docker.compose.") || name.starts_with("arpanet."))
            && *name != label::PLACEMENT
            && name.len() + value.to_string().len() <= MAX_LABEL_BYTES
    });
    let mut selected: Vec<_> = selected.collect();
    selected.sort_by_key(|(name, _)| (!name.starts_with(label::PLACEMENT), name.starts_with('a')));
    let selected = selected.into_iter().take(MAX_LABELS);
    selected
        .map(|(name, value)| (name, value.clone()))
        .collect()
}

/// The content of `endpoint.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct StoredState {
    /// The nodes that this one has seen, including itself.
    nodes: Vec<StoredNode>,
    removals: BTreeSet<Removal>,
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
    /// This node's inventory, and its records as they are published.
    local: tokio::sync::Mutex<(Inventory, Records)>,
}

impl InventoryState {
    /// A damaged file counts as empty: no volume is then created while a node is down.
    pub(crate) async fn open(state_dir: &Path, local: NodeAddr) -> Result<Self> {
        let stored = state_file::open::<StoredState>(state_dir.join("endpoint.json")).await?;
        let state = stored.get();
        let own = state.nodes.iter().find(|node| node.address == local);
        let mut inventory =
            own.map_or_else(Inventory::default, |own| records::decode(&own.records));
        inventory.removals.clone_from(&state.removals);
        Ok(Self {
            local: (inventory, Records::new()).into(),
            stored,
        })
    }

    /// Returns the removals of this node's clients.
    pub(crate) fn removals(&self) -> BTreeSet<Removal> {
        self.stored.get().removals.clone()
    }
}

/// Starts both tasks. The context has the current nodes when this returns.
pub(crate) async fn start(context: &Arc<Context>, peers: Arc<dyn CallTransport>) -> Result<()> {
    let tracker = tracker::Tracker::start(Arc::clone(context), peers).await?;
    context.spawn(tracker.run());
    context.spawn(publisher::run(Arc::clone(context)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::state_fixtures;
    use serde_json::json;

    use super::*;
    use crate::labels;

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

    #[tokio::test]
    async fn state_format_1_opens_whole() {
        for path in state_fixtures::find("docker/endpoint.json") {
            let state = InventoryState::open(path.parent().unwrap(), "0.1".parse().unwrap());
            let state = state.await.unwrap();
            let stored = state.stored.get();
            assert_eq!(json!(*stored), read_json(&path));
            assert_eq!(state.removals().len(), 1);

            let mut data = BTreeSet::new();
            for node in &stored.nodes {
                let inventory = records::decode(&node.records);
                assert_eq!(parse(&records::encode(&inventory)), parse(&node.records));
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
