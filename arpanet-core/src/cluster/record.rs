//! Keys and encoding of the records that nodes publish through discovery.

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
pub(super) const ANNOUNCEMENT_KEY: &str = "overlay";

/// Key of the [`NodeRecord`].
pub(super) const NODE_KEY: &str = "node";

/// Key of the [`RoleRecord`].
pub(super) const ROLE_KEY: &str = "role";

pub(super) const CLAIM_PREFIX: &str = "claim/";

/// Prefix of the records with the table of networks. A bucket and a number follow.
pub(super) const NETWORKS_PREFIX: &str = "networks/";

/// Prefix of the second release's records for named networks.
pub(super) const NETWORK_PREFIX: &str = "network/";

/// Prefix of the second release's records for Docker's networks.
pub(super) const DOCKER_NETWORK_PREFIX: &str = "docker-network/";

/// Key of the record by which a program requests the records of the second release.
pub(super) const LEGACY_REQUEST_KEY: &str = "docker-network/wanted";

/// Key of the addresses that a host uses without arpanet2.
pub(super) const HOST_PREFIXES_KEY: &str = "host-prefixes";

/// Key of the IPv4 addresses of a host outside of the overlay.
pub(super) const HOST_ADDRESSES_KEY: &str = "host-addresses";
/// Key of the networks in which a host's engine differs from the cluster.
pub(super) const ENGINE_NETWORKS_KEY: &str = "engine-networks";

/// Prefix of the records with the public ports of a container. Its name follows.
pub(super) const INGRESS_PREFIX: &str = "ingress/";

/// Key of the public ports that a host does not forward.
pub(super) const INGRESS_PROBLEMS_KEY: &str = "ingress-problems";

/// The limit of a record's value.
pub(super) const MAX_VALUE_BYTES: usize = 16 * 1024;

pub(super) const DRAIN_PREFIX: &str = "drain/";

/// Prefix of the durable records of applications.
pub(super) const APP_PREFIX: &str = "app/";

/// Prefix of the join tokens. The id follows.
pub(super) const TOKEN_PREFIX: &str = "token/";

/// Prefix of the keys for owned addresses. The /16 follows.
pub(super) const RANGE_PREFIX: &str = "range/";

/// Key of a node's requests for addresses.
pub(super) const RANGE_REQUESTS_KEY: &str = "range-requests";

/// Prefix of the keys for addresses that a node has granted to others.
pub(super) const RANGE_GRANTS_PREFIX: &str = "range-grants/";

/// Receivers whose grants share a record. This keeps each record below its size limit.
const RECEIVERS_PER_RECORD: u16 = 64;

/// Information that a node publishes about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeRecord {
    pub(super) version: String,
    /// Name of the discovery backend, which must be the same on all nodes.
    #[serde(default)]
    pub(super) discovery: Option<String>,
    /// Name of the overlay backend, which must be the same on all nodes.
    #[serde(default)]
    pub(super) overlay: Option<String>,
    /// The plugin subnets in which the node has a container. Missing in the records of older versions.
    #[serde(default)]
    pub(super) plugins: Option<BTreeSet<PluginBlock>>,
    /// Whether the node reads the records with the table of networks.
    #[serde(default)]
    pub(super) has_network_table: bool,
    /// Whether the node follows changes of roles while it runs.
    #[serde(default)]
    pub(super) has_role_changes: bool,
    /// Whether the node accepts calls of other nodes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) serves_calls: bool,
    /// The name and the features of its runtime, if it accepts calls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) runtime: Option<(String, RuntimeCapabilities)>,
}

/// The stored state of a node's role. Nodes publish no such record while they have their first role and confirm no recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RoleRecord {
    /// The generation of the node's stored roster entry.
    pub(super) generation: u32,
    /// Whether the node has a password verifier.
    pub(super) has_password: bool,
    pub(super) recovery: Option<RecoveryConfirmation>,
}

/// Returns the key of a claim, which is unique for an address and a container.
pub(super) fn claim_key(ip: Ipv4Addr, container: impl Display) -> String {
    format!("{CLAIM_PREFIX}{ip}/{container}")
}

/// Returns the key of a node's owned addresses in a /16.
pub(super) fn range_key(block: AppNet) -> String {
    format!("{RANGE_PREFIX}{block}")
}

/// Returns the key of the record that has the grant to `receiver`.
pub(super) fn grants_key(receiver: NodeAddr) -> String {
    format!(
        "{RANGE_GRANTS_PREFIX}{}",
        receiver.index() / RECEIVERS_PER_RECORD
    )
}

pub(super) fn encode<T: Serialize>(value: &T) -> Result<Bytes> {
    serde_json::to_vec(value)
        .map(Bytes::from)
        .map_err(|source| {
            Error::new(ErrorKind::Internal, "could not encode a record").with_source(source)
        })
}

/// Returns a JSON text that stays the same if a store parses it and writes it again.
pub(super) fn to_canonical_json<T: Serialize>(value: &T) -> String {
    // Serialization fails only for maps whose keys are no strings.
    serde_json::to_value(value).unwrap_or_default().to_string()
}

/// Returns the logical time after `last`. It saturates: an overflow would give new records a lower precedence than all
/// others.
pub(super) fn next_logical_time(last: Option<u64>) -> u64 {
    last.unwrap_or(0).saturating_add(1)
}

/// Returns `None` for malformed records, or those of a newer version.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}
