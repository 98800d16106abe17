//! Selects the latest revision of each network.
//!
//! A network is identified by its subnet. Each change creates a revision with the next number. Every node publishes the latest
//! one, so that it survives the node that created it. If two revisions have the same number, a removal has precedence, and then
//! the lower node address.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use arpanet_core::{AppNet, NodeAddr};
use serde::{Deserialize, Serialize};

use crate::driver::engine_networks::NetworkSpec;

/// Prefix of the keys of network records; the subnet follows.
pub(super) const RECORD_PREFIX: &str = "docker-network/";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NetworkRevision {
    pub(super) number: u64,
    /// `None` if the network was removed.
    pub(super) spec: Option<NetworkSpec>,
}

impl NetworkRevision {
    /// Whether an engine's network with this name is obsolete: it was removed, and possibly created again with another name.
    pub(super) fn replaces(&self, name: &str) -> bool {
        // First revisions have different names if two hosts created the subnet at the same time.
        self.spec
            .as_ref()
            .is_none_or(|spec| self.number > 1 && spec.name != name)
    }
}

/// The record that a node publishes about a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DockerNetworkRecord {
    #[serde(flatten)]
    pub(super) revision: NetworkRevision,
    /// The name of a removed network that the node's engine keeps for its containers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) retained_as: Option<String>,
}

pub(super) fn record_key(net: AppNet) -> String {
    format!("{RECORD_PREFIX}{net}")
}

pub(super) fn parse_record_key(key: &str) -> Option<AppNet> {
    key.strip_prefix(RECORD_PREFIX)?.parse().ok()
}

/// Returns the latest revision of each network.
pub(super) fn latest_revisions<'a>(
    published: impl IntoIterator<Item = (AppNet, NodeAddr, &'a NetworkRevision)>,
) -> BTreeMap<AppNet, NetworkRevision> {
    let mut latest: BTreeMap<AppNet, (NodeAddr, &NetworkRevision)> = BTreeMap::new();
    let precedence = |node: NodeAddr, revision: &NetworkRevision| {
        (revision.number, revision.spec.is_none(), Reverse(node))
    };
    for (net, node, revision) in published {
        let latest_so_far = latest.entry(net).or_insert((node, revision));
        if precedence(node, revision) > precedence(latest_so_far.0, latest_so_far.1) {
            *latest_so_far = (node, revision);
        }
    }
    latest
        .into_iter()
        .map(|(net, (_, revision))| (net, revision.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revision(number: u64, name: Option<&str>) -> NetworkRevision {
        let spec =
            name.map(|name| serde_json::from_value(serde_json::json!({ "name": name })).unwrap());
        NetworkRevision { number, spec }
    }

    #[test]
    fn selects_the_latest_revision_in_any_order() {
        let net: AppNet = "10.1.0.0/16".parse().unwrap();
        let node = |number| NodeAddr::new(0, number).unwrap();
        for (winner, loser) in [
            ((2, revision(2, Some("b"))), (1, revision(1, Some("a")))),
            ((2, revision(2, None)), (1, revision(2, Some("a")))),
            ((1, revision(3, Some("a"))), (2, revision(2, None))),
            ((1, revision(1, Some("a"))), (2, revision(1, Some("b")))),
        ] {
            for published in [[&winner, &loser], [&loser, &winner]] {
                let published = published.map(|(number, revision)| (net, node(*number), revision));
                let latest = latest_revisions(published);
                assert_eq!(latest, [(net, winner.1.clone())].into());
            }
        }
        assert_eq!(parse_record_key(&record_key(net)), Some(net));
    }
}
