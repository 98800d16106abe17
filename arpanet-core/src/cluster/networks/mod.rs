//! Named networks, which all nodes know and store.
//!
//! [`table`] has all networks, and [`bindings`] keeps those with overlapping subnets apart. This file creates and removes them.

mod bindings;
mod host_reports;
mod legacy;
mod listing;
mod table;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;

pub(super) use self::bindings::{BindingState, HeldSubnets};
pub(super) use self::host_reports::HostReports;
pub(super) use self::legacy::{is_legacy_key, legacy_keys};
use self::table::{NetworkEntry, Origin};
pub(super) use self::table::{NetworkTable, find_overlapping};
use crate::addr::OVERLAY;
use crate::cluster::Cluster;
use crate::cluster::ipam::is_reservation;
use crate::cluster::node_view::NodeView;
use crate::network::{Network, NetworkId, NetworkSettings};
use crate::runtime::NetRequest;
use crate::{AppAddr, AppNet, Claim, Error, ErrorKind, NodeAddr, Result, ServiceName};

/// The limit for the name and the settings of a network, as JSON.
const MAX_NETWORK_BYTES: usize = 12 * 1024;

/// A named application network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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

pub(crate) fn unknown_network_error(name: &ServiceName) -> Error {
    Error::new(
        ErrorKind::NotFound,
        format!("there is no network named {name}"),
    )
    .with_hint(format!(
        "create it with: arpanet2 networks create {name}, or specify a CIDR"
    ))
}

impl NodeView {
    /// Replaces the name of a network by its CIDR.
    pub(crate) fn resolve_net(&self, request: &NetRequest) -> Result<NetRequest> {
        let NetRequest::Named(name) = request else {
            return Ok(request.clone());
        };
        let network = self.requested_network(name);
        let network = network.ok_or_else(|| unknown_network_error(name))?;
        Ok(NetRequest::Net(network.net))
    }

    /// Returns the network with this name, or else the only one whose name differs just in letter case.
    ///
    /// Requests have names in lower case, while Docker allows capital letters.
    fn requested_network(&self, name: &ServiceName) -> Option<&NetworkEntry> {
        let table = &self.records.networks;
        table.find(name.as_str()).or_else(|| {
            let names = table.names();
            let names = names.filter(|other| other.eq_ignore_ascii_case(name.as_str()));
            let mut networks = names.filter_map(|other| table.find(other));
            networks.next().filter(|_| networks.next().is_none())
        })
    }

    pub(crate) fn networks(&self) -> Vec<NamedNetwork> {
        let names = self.records.networks.names();
        let named = |name: &String| {
            let name = legacy::service_name(name)?;
            let net = self.find_network(&name)?;
            Some(NamedNetwork { name, net })
        };
        names.filter_map(named).collect()
    }

    /// Returns the subnet of a named network.
    pub(crate) fn find_network(&self, name: &ServiceName) -> Option<AppNet> {
        Some(self.records.networks.find(name.as_str())?.net)
    }

    /// Fails if a container of this host cannot get an address of `net`, because it overlaps another subnet.
    ///
    /// A named network stays usable in spite of an overlap, on hosts without containers in the other one.
    pub(crate) fn check_no_overlap(&self, net: AppNet) -> Result<()> {
        if self.records.networks.default_at(net).is_some() {
            return self.check_no_local_overlap(net);
        }
        let mut named = self.records.networks.overlapping(net);
        let other = named.next();
        let other = other.map(|other| format!("the network {} ({})", other.name, other.net));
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

    fn claims_of<'a>(&'a self, entry: &'a NetworkEntry) -> impl Iterator<Item = &'a Claim> {
        let (name, net) = (&entry.name, entry.net);
        self.records.claims_in(net.cidr()).filter(move |claim| {
            claim.net() == Some(net) && claim.network.as_ref().is_none_or(|other| other == name)
        })
    }

    /// Fails if a container uses the network. The error names the container.
    fn check_unused(&self, entry: &NetworkEntry) -> Result<()> {
        let (name, claims) = (&entry.name, self.claims_of(entry));
        // Docker's containers also have a reservation, which lacks their name.
        let Some(claim) = claims.min_by_key(|claim| is_reservation(claim.node, claim)) else {
            return Ok(());
        };
        let (container, node) = (&claim.container, claim.node);
        let message = format!("the network {name} is used by {container} on node {node}");
        Err(Error::new(ErrorKind::Conflict, message).with_hint("remove that container first"))
    }

    /// Returns a /16 that overlaps no network in use, and none in `taken`.
    pub(crate) fn find_free_network(&self, taken: &[AppNet]) -> Result<AppNet> {
        // Skips 10.0.0.0/16, which many hosts use for their own network.
        let blocks = OVERLAY.subnets(16).into_iter().flatten().skip(1);
        blocks
            .filter_map(|cidr| AppNet::new(cidr).ok())
            .find(|net| self.is_free_subnet(*net) && !taken.iter().any(|used| used.overlaps(*net)))
            .ok_or_else(|| {
                let message = "all /16 networks of the application range are in use";
                Error::new(ErrorKind::Exhausted, message)
            })
    }
}

impl Cluster {
    /// Returns the networks whose name is a DNS label, sorted by name. [`network_list`](Self::network_list) has all networks.
    #[must_use]
    pub fn networks(&self) -> Vec<NamedNetwork> {
        self.node.view().networks()
    }

    /// Returns the network that container engines should have under this name.
    #[must_use]
    pub fn engine_network(&self, name: &str) -> Option<Network> {
        let view = self.node.view();
        Some(view.records.networks.for_engines(name)?.to_network())
    }

    /// Whether a network is known and not removed. Its name can stand for another network that was created at the same time.
    #[must_use]
    pub fn has_network(&self, id: NetworkId) -> bool {
        let view = self.node.view();
        view.records
            .networks
            .get(id)
            .is_some_and(NetworkEntry::is_live)
    }

    /// Whether a container of another node has an address in the network with this name, or the network is [kept](Self::set_kept_networks).
    #[must_use]
    pub fn is_network_used_elsewhere(&self, name: &str) -> bool {
        let nodes = self.nodes_in_network(name);
        nodes.iter().any(|node| *node != self.node.addr)
            || self.node.view().kept_networks.contains(name)
    }

    /// Returns the nodes on which a container has an address in the network with this name. The set is empty for an unknown name.
    #[must_use]
    pub fn nodes_in_network(&self, name: &str) -> BTreeSet<NodeAddr> {
        let view = self.node.view();
        let entry = view.records.networks.for_engines(name);
        let claims = entry.into_iter().flat_map(|entry| view.claims_of(entry));
        claims.map(|claim| claim.node).collect()
    }

    /// Returns the id of the latest network with this name and subnet, also if it was removed.
    #[must_use]
    pub fn network_id(&self, name: &str, net: AppNet) -> Option<NetworkId> {
        Some(self.node.view().records.networks.latest(name, net)?.id())
    }

    /// Subscribes to the names of networks that are created or removed. A subscriber that is 256 names behind loses the oldest.
    #[must_use]
    pub fn network_changes(&self) -> broadcast::Receiver<String> {
        self.node.network_changes.subscribe()
    }

    /// Creates a named network with this subnet, or with a [free one](Self::choose_subnet). If it exists with the same subnet, nothing
    /// changes.
    ///
    /// A removed network that an engine [retains](Self::retained_subnet) gets its subnet again, unless another one is given.
    /// The network is stored when this returns. If the call is cancelled, the network may exist. If two nodes create the same name at
    /// the same time, it ends as one network, with the subnet of one of them.
    ///
    /// # Errors
    /// - [`ErrorKind::AlreadyExists`] if the name has another subnet
    /// - those of [`check_new_subnet`](Self::check_new_subnet), [`choose_subnet`](Self::choose_subnet) and
    ///   [`add_network`](Self::add_network)
    pub async fn create_network(
        &self,
        name: ServiceName,
        net: Option<AppNet>,
    ) -> Result<NamedNetwork> {
        let existing = self.node.view().find_network(&name);
        let subnet = match existing
            .or(net)
            .or_else(|| self.retained_subnet(name.as_str()))
        {
            Some(net) => self.hold_subnet(net),
            None => self.choose_subnet().await?,
        };
        let created = {
            let mut view = self.node.view();
            match (view.find_network(&name), net) {
                (Some(existing), Some(net)) if existing != net => {
                    let message = format!("the network {name} exists with the CIDR {existing}");
                    return Err(Error::new(ErrorKind::AlreadyExists, message));
                }
                (Some(_), _) => None,
                (None, _) => {
                    let net = subnet.net();
                    if let Some(other) = view.records.networks.default_at(net) {
                        let message =
                            format!("{net} is already used by the network {}", other.name);
                        return Err(Error::new(ErrorKind::Conflict, message));
                    }
                    view.check_no_overlap(net)?;
                    view.records.reports.check_no_host_overlap(net)?;
                    let settings = NetworkSettings::permanent();
                    self.insert_network(&mut view, name.as_str(), net, settings)?
                }
            }
        };
        self.commit_creation(created).await?;
        let net = self.node.view().find_network(&name);
        let net = net.unwrap_or(subnet.net());
        Ok(NamedNetwork { name, net })
    }

    /// Checks that a new network can have this subnet. A network with the same subnet is no obstacle, because it may have the same name.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if the subnet overlaps another network, or addresses that a [host](Self::set_host_prefixes) uses.
    pub fn check_new_subnet(&self, net: AppNet) -> Result<()> {
        let view = self.node.view();
        view.check_no_overlap(net)?;
        view.records.reports.check_no_host_overlap(net)
    }

    /// Adds a network that a container engine has created, and returns the network that its name stands for.
    ///
    /// Unlike [`create_network`](Self::create_network), this accepts any subnet: an overlap becomes a problem in
    /// [`network_list`](Self::network_list). If the name exists, the older network stays, unless only the new one is internal. So a
    /// second call changes nothing. The network is stored when this returns.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] if the name and the settings have more than 12 KiB
    /// - [`ErrorKind::Unavailable`] until the node has started
    /// - errors of the store. The network does not exist then.
    pub async fn add_network(
        &self,
        name: &str,
        net: AppNet,
        settings: NetworkSettings,
    ) -> Result<Network> {
        let created = self.insert_network(&mut self.node.view(), name, net, settings)?;
        self.commit_creation(created).await?;
        let view = self.node.view();
        let network = view.records.networks.winner(name);
        network.map(NetworkEntry::to_network).ok_or_else(|| {
            let message = format!("the network {name} was removed during its creation");
            Error::new(ErrorKind::Conflict, message)
        })
    }

    /// Adds an entry to the table, unless its name stands for a network that would win.
    fn insert_network(
        &self,
        view: &mut NodeView,
        name: &str,
        net: AppNet,
        settings: NetworkSettings,
    ) -> Result<Option<NetworkId>> {
        view.check_can_share()?;
        let table = &mut view.records.networks;
        if let Some(existing) = table.for_engines(name)
            && (existing.settings.internal || !settings.internal)
        {
            return Ok(None);
        }
        let entry = NetworkEntry {
            name: name.to_owned(),
            net,
            created: table.next_time(self.node.addr),
            removed: None,
            origin: Origin::Table,
            settings,
        };
        if table::encode(&entry).len() > MAX_NETWORK_BYTES {
            let message = "the name, labels and options of the network have more than 12 KiB";
            return Err(Error::new(ErrorKind::InvalidInput, message)
                .with_hint("remove the network, and create it with shorter labels"));
        }
        let id = entry.id();
        table.merge(entry);
        Ok(Some(id))
    }

    /// Stores and publishes the table. Removes the new network if that fails.
    async fn commit_creation(&self, created: Option<NetworkId>) -> Result<()> {
        let result = self.node.commit_shared_records().await;
        if let (Err(_), Some(id)) = (&result, created) {
            let table = &mut self.node.view().records.networks;
            table.remove(id, table.next_time(self.node.addr));
            self.node.wake_reconciler.notify_one();
        }
        result
    }

    /// Removes a named network. A second call does nothing.
    ///
    /// # Errors
    /// Same as [`remove_unused_network`](Self::remove_unused_network).
    pub async fn remove_network(&self, name: &ServiceName) -> Result<()> {
        self.remove_unused_network(name.as_str()).await
    }

    /// Removes a network with any name. The removal is stored when this returns. A second call does nothing.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] while a container uses the network, and those of [`discard_network`](Self::discard_network).
    pub async fn remove_unused_network(&self, name: &str) -> Result<()> {
        let id = {
            let view = self.node.view();
            let entry = view.records.networks.find(name);
            entry.map(|entry| view.check_unused(entry).map(|()| entry.id()))
        };
        match id.transpose()? {
            Some(id) => self.discard_network(id).await,
            // An earlier call can have failed to store the removal.
            None => self.node.commit_shared_records().await,
        }
    }

    /// Removes a network, although containers may use it. They keep their addresses, and still reach each other.
    ///
    /// The removal is stored when this returns. A second call does nothing, also if the name has been given to a new network.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] until the node has started. After an error of the store, the network is removed, but a power
    /// failure can restore it.
    pub async fn discard_network(&self, id: NetworkId) -> Result<()> {
        {
            let mut view = self.node.view();
            view.check_can_share()?;
            let table = &mut view.records.networks;
            if let Some(entry) = table.get(id).filter(|entry| entry.is_live()) {
                // The other entries of the name would otherwise take its place.
                let is_separate = |other: &&NetworkEntry| {
                    other.net != entry.net && table.is_current(other) && table.is_current(entry)
                };
                let others = table.named(&entry.name).filter(|other| !is_separate(other));
                let ids: Vec<NetworkId> = others.map(NetworkEntry::id).collect();
                let time = table.next_time(self.node.addr);
                for id in ids {
                    table.remove(id, time);
                }
            }
        }
        self.node.commit_shared_records().await
    }

    /// Same as [`reserve`](Self::reserve), for a container of the network with this name and subnet. The network can be a removed one.
    ///
    /// The container will not reach containers of other networks with the same subnet.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if containers of this host use such a network, and those of [`reserve`](Self::reserve).
    pub async fn reserve_in(
        &self,
        name: &str,
        net: AppNet,
        ip: Option<Ipv4Addr>,
    ) -> Result<AppAddr> {
        let _binding = self.node.view().bind(net, name)?;
        self.reserve(net, ip).await
    }
}
