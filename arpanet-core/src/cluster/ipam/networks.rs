//! Named application networks, which all nodes know.
//!
//! A network is a shared record with a logical time, and the latest version wins. Removal is a later version, too. All nodes
//! store the latest versions and a few replica nodes publish them, so a network outlives the node that created it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::addr::OVERLAY;
use crate::cluster::node_view::NodeView;
use crate::cluster::{Cluster, record};
use crate::runtime::NetRequest;
use crate::{AppNet, Error, ErrorKind, Result, ServiceName};

/// Removed networks to remember. If more are removed while a node is away, that node can restore an older one.
const MAX_REMOVED: usize = 500;

/// A named application network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NamedNetwork {
    /// The name, which is a DNS label.
    pub name: ServiceName,
    /// The address range.
    pub net: AppNet,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct NetworkVersion {
    logical_time: u64,
    removed: bool,
    net: AppNet,
}

/// Returns the network of a request. Flat (/8) addresses and named networks have none.
pub(crate) fn requested_net(request: &NetRequest) -> Option<AppNet> {
    match request {
        NetRequest::Net(net) => Some(*net),
        NetRequest::Addr(addr) => addr.net(),
        NetRequest::Named(_) => None,
    }
}

pub(super) fn unknown_network_error(name: &ServiceName) -> Error {
    Error::new(
        ErrorKind::NotFound,
        format!("there is no network named {name}"),
    )
    .with_hint(format!(
        "create it with: arpanet2 networks create {name} 10.1.0.0/16, or specify a CIDR"
    ))
}

impl NodeView {
    /// Replaces the name of a network by its CIDR.
    pub(crate) fn resolve_net(&self, request: &NetRequest) -> Result<NetRequest> {
        let NetRequest::Named(name) = request else {
            return Ok(request.clone());
        };
        let net = self
            .find_network(name)
            .ok_or_else(|| unknown_network_error(name))?;
        Ok(NetRequest::Net(net))
    }

    /// Returns the latest version of each network, including removed ones.
    fn network_versions(&self) -> BTreeMap<&str, (NetworkVersion, &Bytes)> {
        self.latest_shared(record::NETWORK_PREFIX)
    }

    /// Returns the latest records of all networks. The number of removed ones is limited.
    pub(crate) fn network_records(&self) -> BTreeMap<String, Bytes> {
        let versions = self.network_versions();
        let removed = versions.values().filter(|(version, _)| version.removed);
        let mut removed: Vec<u64> = removed.map(|(version, _)| version.logical_time).collect();
        removed.sort_unstable_by_key(|logical_time| Reverse(*logical_time));
        let oldest = removed.get(MAX_REMOVED).copied();
        versions
            .into_iter()
            .filter(|(_, (version, _))| {
                !version.removed || oldest.is_none_or(|oldest| version.logical_time > oldest)
            })
            .map(|(name, (_, value))| (format!("{}{name}", record::NETWORK_PREFIX), value.clone()))
            .collect()
    }

    pub(crate) fn networks(&self) -> Vec<NamedNetwork> {
        self.network_versions()
            .into_iter()
            .filter(|(_, (version, _))| !version.removed)
            .filter_map(|(name, (version, _))| {
                Some(NamedNetwork {
                    name: name.parse().ok()?,
                    net: version.net,
                })
            })
            .collect()
    }

    /// Returns the address range of a named network.
    pub(crate) fn find_network(&self, name: &ServiceName) -> Option<AppNet> {
        let versions = self.network_versions();
        let (version, _) = versions.get(name.as_str())?;
        (!version.removed).then_some(version.net)
    }

    /// Returns an error if `net` overlaps a different network that has a name or a container.
    pub(crate) fn check_no_overlap(&self, net: AppNet) -> Result<()> {
        let is_overlapping = |other: AppNet| other != net && other.overlaps(net);
        let other = self
            .networks()
            .into_iter()
            .find(|network| is_overlapping(network.net))
            .map(|network| format!("the network {} ({})", network.name, network.net));
        let claimed = || {
            self.records.claims().find_map(|claim| {
                let other = claim.addr.net().filter(|other| is_overlapping(*other))?;
                Some(format!(
                    "{other}, which {} on node {} uses",
                    claim.container, claim.node
                ))
            })
        };
        match other.or_else(claimed) {
            None => Ok(()),
            Some(other) => Err(
                Error::new(ErrorKind::Conflict, format!("{net} overlaps {other}"))
                    .with_hint("use the same network, or one that does not overlap it"),
            ),
        }
    }

    /// Fails if a container uses the network. The error names the container.
    fn check_unused(&self, name: &ServiceName, net: AppNet) -> Result<()> {
        let Some(claim) = self
            .records
            .claims()
            .find(|claim| net.contains(claim.addr.ip()))
        else {
            return Ok(());
        };
        let (container, node) = (&claim.container, claim.node);
        let message = format!("the network {name} is used by {container} on node {node}");
        Err(Error::new(ErrorKind::Conflict, message).with_hint("remove that container first"))
    }

    /// Returns a /16 that overlaps no network in use, and none in `taken`.
    pub(crate) fn find_free_network(&self, taken: &[AppNet]) -> Result<AppNet> {
        let named = self.networks().into_iter().map(|network| network.net);
        let used: Vec<AppNet> = named.chain(self.records.claimed_nets()).collect();
        // Skips 10.0.0.0/16, which many hosts use for their own network.
        let blocks = OVERLAY.subnets(16).into_iter().flatten().skip(1);
        blocks
            .filter_map(|cidr| AppNet::new(cidr).ok())
            .find(|net| used.iter().chain(taken).all(|used| !used.overlaps(*net)))
            .ok_or_else(|| {
                let message = "all /16 networks of the application range are in use";
                Error::new(ErrorKind::Exhausted, message)
            })
    }
}

impl Cluster {
    /// Returns all named networks, sorted by name.
    #[must_use]
    pub fn networks(&self) -> Vec<NamedNetwork> {
        self.node.view().networks()
    }

    /// Creates a named network with this CIDR, or with any free /16. If it exists with the same CIDR, nothing changes.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`] if the name has another CIDR, and [`ErrorKind::Conflict`] if the CIDR overlaps another
    /// network.
    pub async fn create_network(
        &self,
        name: ServiceName,
        net: Option<AppNet>,
    ) -> Result<NamedNetwork> {
        let net = {
            let view = self.node.view();
            let networks = view.networks();
            if let Some(existing) = networks.iter().find(|network| network.name == name) {
                if net.is_none_or(|net| net == existing.net) {
                    return Ok(existing.clone());
                }
                return Err(Error::new(
                    ErrorKind::AlreadyExists,
                    format!("the network {name} exists with the CIDR {}", existing.net),
                ));
            }
            let net = match net {
                Some(net) => net,
                None => view.find_free_network(&[])?,
            };
            if let Some(other) = networks.iter().find(|network| network.net == net) {
                return Err(Error::new(
                    ErrorKind::Conflict,
                    format!("{net} is already used by the network {}", other.name),
                ));
            }
            view.check_no_overlap(net)?;
            net
        };
        self.publish_network(&name, net, false).await?;
        Ok(NamedNetwork { name, net })
    }

    /// Removes a named network. A second call does nothing.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] while a container uses the network.
    pub async fn remove_network(&self, name: &ServiceName) -> Result<()> {
        let Some(net) = self.node.view().find_network(name) else {
            return Ok(());
        };
        self.node.view().check_unused(name, net)?;
        self.publish_network(name, net, true).await
    }

    async fn publish_network(&self, name: &ServiceName, net: AppNet, removed: bool) -> Result<()> {
        let latest = {
            let view = self.node.view();
            let versions = view.network_versions().into_values();
            versions.map(|(version, _)| version.logical_time).max()
        };
        let version = NetworkVersion {
            logical_time: record::next_logical_time(latest),
            removed,
            net,
        };
        let key = format!("{}{name}", record::NETWORK_PREFIX);
        self.node.publish_shared(key, &version).await
    }
}
