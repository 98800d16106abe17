//! The stored state of the synchronization: the meaning of each network of the engine, and unfinished changes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use arpanet_core::blocking::PersistedValue;
use arpanet_core::network::{Network, NetworkId};
use arpanet_core::{AppNet, Result};
use arpanet_util::file::replace_file_durably;
use bollard::models::EndpointSettings;
use serde::{Deserialize, Serialize};

use crate::driver::state::read_json;
use crate::error::file_error;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SyncState {
    /// The networks of the driver, by the engine's id.
    pub(super) copies: BTreeMap<String, NetworkCopy>,
    /// Networks that a client of the engine has removed, until the cluster has stored that.
    pub(super) removals: BTreeSet<(String, NetworkId)>,
    /// Containers that were disconnected to replace a network, by the network's name and the container's id.
    pub(super) disconnected: BTreeMap<String, BTreeMap<String, EndpointSettings>>,
}

/// A network of this engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NetworkCopy {
    pub(super) net: AppNet,
    /// Empty until the agent has inspected the network. Docker sends no names to its drivers.
    pub(super) name: String,
    pub(super) is_internal: bool,
    pub(super) link: Link,
}

/// The relation of a network of the engine to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Link {
    /// A client has created it, and the cluster does not have it yet.
    New { has_automatic_subnet: bool },
    /// It has the subnet and settings of this network.
    CopyOf(NetworkId),
    /// A client has created it, but its name stands for this network with another subnet or other settings.
    LostTo(NetworkId),
    /// The synchronization is replacing it, so its removal is not that of a network.
    Leaving { moves_running_containers: bool },
}

impl Link {
    pub(super) const LEAVING_WITHOUT_MOVES: Self = Self::Leaving {
        moves_running_containers: false,
    };
}

impl NetworkCopy {
    pub(super) fn of(network: &Network) -> Self {
        Self {
            net: network.net,
            name: network.name.clone(),
            is_internal: network.settings.internal,
            link: Link::CopyOf(network.id),
        }
    }

    pub(super) const fn is_new(&self) -> bool {
        matches!(self.link, Link::New { .. })
    }
}

impl SyncState {
    /// Iterates over the engine's networks with a name. Docker before version 25 can have several.
    pub(super) fn copies_named(&self, name: &str) -> impl Iterator<Item = (&String, &NetworkCopy)> {
        self.copies
            .iter()
            .filter(move |(_, copy)| copy.name == name)
    }
}

/// Opens the state in this file. A damaged file counts as empty: the networks are then matched by name and subnet.
pub(super) fn open(path: PathBuf) -> Result<PersistedValue<SyncState>> {
    let (state, unknown_fields) = read_json(&path, "the list of the engine's networks is damaged")?;
    Ok(PersistedValue::new(state, move |state| {
        let write = || replace_file_durably(&path, &unknown_fields.encode(state)?, 0o600);
        write().map_err(|error| file_error(&path, "written", error))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_format_1_opens_whole() {
        for path in arpanet_testkit::state_fixtures::find("docker/engine-networks.json") {
            let stored: serde_json::Value =
                serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
            let decoded: SyncState = serde_json::from_value(stored.clone()).unwrap();
            assert!(!decoded.copies.is_empty());
            assert_eq!(serde_json::json!(decoded), stored);
        }
    }
}
