//! The part of a membership that describes container addresses. `cluster/addresses/ranges.rs` has the rules that change it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::address_set::AddressSet;
use crate::{AppAddr, AppNet, NodeAddr};

/// The container addresses that a node assigned or owns. They are stored with its membership, so that they survive a
/// restart without other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct IpamState {
    /// Addresses that are reserved for containers without an attachment, with the logical time of each claim.
    pub reserved: BTreeMap<AppAddr, u64>,
    /// Addresses of this host's containers, including stopped ones that can start again.
    pub container_addrs: BTreeSet<AppAddr>,
    /// The logical time of the claim to each address of a running container.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub claim_times: BTreeMap<AppAddr, u64>,
    /// Addresses in this node's ranges that containers of other nodes have, by node and /16.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub fixed_addresses: BTreeMap<NodeAddr, BTreeMap<AppNet, AddressSet>>,
    /// The address ranges that this node owns, and its unfinished transfers.
    pub ranges: OwnedRanges,
    /// The name of the network that each subnet stands for on this host. `None` for a subnet without a name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub bound_networks: BTreeMap<AppNet, Option<String>>,
    /// The ranges that came from a backup, until they have been compared with those of all members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) restored_ranges: Option<OwnedRanges>,
}

impl IpamState {
    /// Marks this state as older than the node's last one. Call it before a node resumes with a membership from a backup.
    ///
    /// The node then gives up the addresses that it has granted to others since the backup, as soon as it has their records.
    pub fn mark_restored(&mut self) {
        self.restored_ranges = Some(self.ranges.clone());
    }
}

/// The addresses that a node owns, and its transfers in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct OwnedRanges {
    /// Owned addresses by /16. A missing /16 belongs to the node that created the cluster.
    pub owned: BTreeMap<AppNet, AddressSet>,
    /// This node's requests to other nodes.
    pub requests: RangeRequests,
    /// This node's grants by receiver. They are deleted when the receiver has accepted them.
    pub grants: BTreeMap<NodeAddr, RangeGrant>,
}

/// All requests of a node, published as one record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RangeRequests {
    /// The highest id in use so far.
    pub last_id: u64,
    /// Open requests by the requested owner.
    pub open: BTreeMap<NodeAddr, RangeRequest>,
}

/// Requests addresses from their owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RangeRequest {
    /// The generation of the requested owner. A node that replaces it owns other addresses.
    pub generation: u32,
    /// Unique among all requests of the sender.
    pub request_id: u64,
    /// The network of the requested addresses.
    pub net: AppNet,
    /// The number of requested addresses.
    pub count: u32,
    /// Requests whole free subnets with this prefix length, instead of addresses for containers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet_len: Option<u8>,
}

/// The answer to a [`RangeRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RangeGrant {
    /// The generation of the receiver.
    pub generation: u32,
    /// The id of the request.
    pub request_id: u64,
    /// First and last granted address. `None` if the owner has no free address.
    pub range: Option<(Ipv4Addr, Ipv4Addr)>,
}
