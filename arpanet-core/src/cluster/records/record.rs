//! Keys and encoding of the records that nodes publish through discovery.
//!
//! Other modules define further keys: `node/rebooted` exists after a reboot, until the node has removed its earlier containers from discovery.
//! `underlay-addresses` and `advertised-name` have the addresses and the host name of the node, and `endpoint/…` has its containers, volumes and unfinished operations.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::Ipv4Addr;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::addr::PluginBlock;
use crate::roster::RecoveryConfirmation;
use crate::runtime::RuntimeCapabilities;
use crate::{AppNet, Error, ErrorKind, NodeAddr, Result};

/// Key of the overlay's announcement, in the overlay's own format.
pub(crate) const ANNOUNCEMENT_KEY: &str = "overlay";

/// Key of the [`NodeRecord`].
pub(crate) const NODE_KEY: &str = crate::discovery::NODE_KEY;

/// Key of the [`RoleRecord`].
pub(crate) const ROLE_KEY: &str = "role";

/// Key of a node's labels.
pub(crate) const LABELS_KEY: &str = "labels";
/// Key of the capacity of a node's host, and its use.
pub(crate) const RESOURCES_KEY: &str = "resources";
pub(crate) const CLAIM_PREFIX: &str = "claim/";

/// Prefix of the records with the table of networks. A bucket and a number follow.
pub(crate) const NETWORKS_PREFIX: &str = "networks/";

/// Key of the addresses that a host uses without arpanet2.
pub(crate) const HOST_PREFIXES_KEY: &str = "host-prefixes";

/// Key of the IPv4 addresses of a host outside of the overlay.
pub(crate) const HOST_ADDRESSES_KEY: &str = "host-addresses";

/// Key of the networks in which a host's engine differs from the cluster.
pub(crate) const ENGINE_NETWORKS_KEY: &str = "engine-networks";

/// Prefix of the records with the public ports of a container. Its name follows.
pub(crate) const INGRESS_PREFIX: &str = "ingress/";

/// Key of the public ports that a host does not forward.
pub(crate) const INGRESS_PROBLEMS_KEY: &str = "ingress-problems";

/// Prefix of the records with the result of a container's leader check. Its lowest address follows.
pub(crate) const MEMBER_PREFIX: &str = "group-member/";

pub(crate) const DRAIN_PREFIX: &str = "drain/";

/// Prefix of the durable records of applications.
pub(crate) const APP_PREFIX: &str = "app/";

/// Prefix of the join tokens. The id follows.
pub(crate) const TOKEN_PREFIX: &str = "token/";

/// Prefix of the keys for owned addresses. The /16 follows.
pub(crate) const RANGE_PREFIX: &str = "range/";

/// Key of a node's requests for addresses.
pub(crate) const RANGE_REQUESTS_KEY: &str = "range-requests";

/// Prefix of the keys for addresses that a node has granted to others.
pub(crate) const RANGE_GRANTS_PREFIX: &str = "range-grants/";

/// Prefix of the keys for a node's fixed addresses. The /16 follows.
pub(crate) const FIXED_PREFIX: &str = "fixed/";

/// The starts of all keys above. The cluster logic ignores other records, so that those of other programs cost it no memory or time.
const KNOWN_PREFIXES: [&str; 19] = [
    ANNOUNCEMENT_KEY,
    NODE_KEY,
    ROLE_KEY,
    LABELS_KEY,
    RESOURCES_KEY,
    CLAIM_PREFIX,
    NETWORKS_PREFIX,
    HOST_PREFIXES_KEY,
    HOST_ADDRESSES_KEY,
    ENGINE_NETWORKS_KEY,
    INGRESS_PREFIX,
    INGRESS_PROBLEMS_KEY,
    MEMBER_PREFIX,
    DRAIN_PREFIX,
    APP_PREFIX,
    TOKEN_PREFIX,
    RANGE_PREFIX,
    "range-",
    FIXED_PREFIX,
];

/// The limit of a record's value.
pub(crate) const MAX_VALUE_BYTES: usize = 16 * 1024;

/// Receivers whose grants share a record. This keeps each record below its size limit.
const RECEIVERS_PER_RECORD: u16 = 64;

/// Information that a node publishes about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeRecord {
    pub(crate) version: String,
    /// Name of the discovery backend, which must be the same on all nodes.
    #[serde(default)]
    pub(crate) discovery: Option<String>,
    /// Name of the overlay backend, which must be the same on all nodes.
    #[serde(default)]
    pub(crate) overlay: Option<String>,
    /// The plugin subnets in which the node has a container.
    #[serde(default)]
    pub(crate) plugins: Option<BTreeSet<PluginBlock>>,
    /// Always true. Without it, a node of 0.1.6 does not accept this node as the publisher of shared records.
    #[serde(default)]
    pub(crate) has_network_table: bool,
    /// Always true. Without it, a node of 0.1.6 refuses to change roles.
    #[serde(default)]
    pub(crate) has_role_changes: bool,
    /// Whether the node accepts calls of other nodes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) serves_calls: bool,
    /// The name and the features of its runtime, if it accepts calls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) runtime: Option<(String, RuntimeCapabilities)>,
}

/// The stored state of a node's role. Nodes publish no such record while they have their first role and confirm no recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoleRecord {
    /// The generation of the node's stored roster entry.
    pub(crate) generation: u32,
    /// Whether the node has a password verifier.
    pub(crate) has_password: bool,
    pub(crate) recovery: Option<RecoveryConfirmation>,
}

/// Returns the key of a claim, which is unique for an address and a container.
pub(crate) fn claim_key(ip: Ipv4Addr, container: impl Display) -> String {
    format!("{CLAIM_PREFIX}{ip}/{container}")
}

/// Returns the key of a node's owned addresses in a /16.
pub(crate) fn range_key(block: AppNet) -> String {
    format!("{RANGE_PREFIX}{block}")
}

/// Returns the key of the record that has the grant to `receiver`.
pub(crate) fn grants_key(receiver: NodeAddr) -> String {
    format!(
        "{RANGE_GRANTS_PREFIX}{}",
        receiver.index() / RECEIVERS_PER_RECORD
    )
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes> {
    serde_json::to_vec(value)
        .map(Bytes::from)
        .map_err(|source| {
            Error::new(ErrorKind::Internal, "could not encode a record").with_source(source)
        })
}

/// Returns a JSON text that stays the same if a store parses it and writes it again.
pub(crate) fn to_canonical_json<T: Serialize>(value: &T) -> String {
    // Serialization fails only for maps whose keys are no strings.
    serde_json::to_value(value).unwrap_or_default().to_string()
}

/// Returns the logical time after `last`. It saturates: an overflow would give new records a lower precedence than all
/// others.
pub(crate) fn next_logical_time(last: Option<u64>) -> u64 {
    last.unwrap_or(0).saturating_add(1)
}

/// Returns `None` for malformed records, or those of a newer version.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}

/// Whether the cluster logic reads the records with this key.
pub(crate) fn is_known_key(key: &str) -> bool {
    KNOWN_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Whether nodes merge all published values of a key into one stored value.
pub(crate) fn is_merged_by_key(key: &str) -> bool {
    [DRAIN_PREFIX, APP_PREFIX, TOKEN_PREFIX]
        .iter()
        .any(|prefix| key.starts_with(prefix))
}
