//! Named application networks, which all nodes know.
//!
//! A network is a shared record with a logical time, and the latest version wins. Removal is a later version, too. All nodes
//! store the latest versions and a few replica nodes publish them, so a network outlives the node that created it.

use serde::{Deserialize, Serialize};

use crate::addr::OVERLAY;
use crate::cluster::network_table::NetworkVersion;
use crate::cluster::node_view::NodeView;
use crate::cluster::{Cluster, record};
use crate::runtime::NetRequest;
use crate::{AppNet, Error, ErrorKind, Result, ServiceName};

/// A named application network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NamedNetwork {
    /// The name, which is a DNS label.
    pub name: ServiceName,
    /// The address range.
    pub net: AppNet,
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

    pub(crate) fn networks(&self) -> Vec<NamedNetwork> {
        self.records
            .networks
            .existing()
            .map(|(name, net)| NamedNetwork {
                name: name.clone(),
                net,
            })
            .collect()
    }

    /// Returns the address range of a named network.
    pub(crate) fn find_network(&self, name: &ServiceName) -> Option<AppNet> {
        self.records.networks.find(name)
    }

    /// Returns an error if `net` overlaps a different network that has a name or a container.
    pub(crate) fn check_no_overlap(&self, net: AppNet) -> Result<()> {
        let other = self
            .records
            .networks
            .overlapping(net)
            .map(|(name, other)| format!("the network {name} ({other})"));
        let claimed = || {
            let (other, claim) = self.records.overlapping_claim(net)?;
            Some(format!(
                "{other}, which {} on node {} uses",
                claim.container, claim.node
            ))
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
        let Some(claim) = self.records.claims_in(net.cidr()).next() else {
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
            if let Some(existing) = view.find_network(&name) {
                if net.is_none_or(|net| net == existing) {
                    return Ok(NamedNetwork {
                        name,
                        net: existing,
                    });
                }
                return Err(Error::new(
                    ErrorKind::AlreadyExists,
                    format!("the network {name} exists with the CIDR {existing}"),
                ));
            }
            let net = match net {
                Some(net) => net,
                None => view.find_free_network(&[])?,
            };
            if let Some(other) = view.records.networks.name_of(net) {
                return Err(Error::new(
                    ErrorKind::Conflict,
                    format!("{net} is already used by the network {other}"),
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
        let latest = self.node.view().records.networks.last_logical_time;
        let version = NetworkVersion {
            logical_time: record::next_logical_time(latest),
            removed,
            net,
        };
        let key = record::network_key(name);
        self.node.publish_shared(key, &version).await
    }
}
