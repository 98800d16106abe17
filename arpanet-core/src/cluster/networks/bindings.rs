//! Decides which network a subnet stands for on this host.
//!
//! Two networks can have overlapping subnets: after a partition, or while an engine retains a removed one. A host has containers in
//! only one of them, to which the subnet is *bound*. Claims carry the name of that network, and hosts route no claims of the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use super::table::{NetworkEntry, Origin, find_overlapping};
use crate::cluster::NodeInner;
use crate::cluster::node_view::NodeView;
use crate::network::NetworkSettings;
use crate::runtime::NetRequest;
use crate::{AppAddr, AppNet, Claim, Error, ErrorKind, NodeAddr, Result};

/// Subnets that are held by tokens. Dropping the last token of a subnet releases it.
#[derive(Debug, Default)]
pub(crate) struct HeldSubnets(BTreeMap<AppNet, Weak<()>>);

impl HeldSubnets {
    pub(crate) fn hold(&mut self, net: AppNet) -> Arc<()> {
        self.0.retain(|_, token| token.strong_count() > 0);
        let token = self.0.get(&net).and_then(Weak::upgrade).unwrap_or_default();
        self.0.insert(net, Arc::downgrade(&token));
        token
    }

    pub(crate) fn overlaps(&self, net: AppNet) -> bool {
        self.nets().any(|held| held.overlaps(net))
    }

    fn nets(&self) -> impl Iterator<Item = AppNet> {
        let held = self.0.iter().filter(|(_, token)| token.strong_count() > 0);
        held.map(|(net, _)| *net)
    }
}

/// The state of the bindings that is not stored.
#[derive(Debug, Default)]
pub(crate) struct BindingState {
    /// Subnets in which a container is about to get an address.
    starting: HeldSubnets,
    /// Bound subnets that may have no network. Their binding ends with their last container.
    pub(crate) unnamed: BTreeSet<AppNet>,
}

/// Returns the name for claims. The second release let its names share a subnet with other networks, so they have none.
fn claim_name(entry: &NetworkEntry) -> Option<String> {
    (entry.origin != Origin::NameRecord).then(|| entry.name.clone())
}

impl NodeView {
    /// Whether a container of this host has an address of the subnet, or is about to get one.
    pub(crate) fn is_used_locally(&self, net: AppNet) -> bool {
        let bounds = AppAddr::bounds(net.cidr());
        let stored = self.ipam.container_addrs.range(bounds.clone());
        let mut addrs = (self
            .containers
            .addresses_in(net.cidr())
            .map(|(addr, _)| addr))
        .chain(self.ipam.reserved.range(bounds).map(|(addr, _)| addr))
        .chain(stored.filter(|_| !self.containers_known));
        addrs.any(|addr| addr.net() == Some(net))
            || self.bindings.starting.nets().any(|held| held == net)
    }

    /// Iterates over the bound subnets that overlap `net` and differ from it.
    fn overlapping_bindings(&self, net: AppNet) -> impl Iterator<Item = AppNet> {
        let bound = &self.ipam.bound_networks;
        let candidates = find_overlapping(bound, net).map(|_| bound.keys().copied());
        let candidates = candidates.into_iter().flatten();
        candidates.filter(move |other| *other != net && other.overlaps(net))
    }

    /// Fails if containers of this host use a different subnet that overlaps `net`.
    pub(crate) fn check_no_local_overlap(&self, net: AppNet) -> Result<()> {
        let mut others = self.overlapping_bindings(net);
        match others.find(|other| self.is_used_locally(*other)) {
            Some(other) => Err(self.subnet_in_use_error(net, other)),
            None => Ok(()),
        }
    }

    fn subnet_in_use_error(&self, net: AppNet, other: AppNet) -> Error {
        let network = match self.bound_name(other) {
            Some(name) => format!("the network {name} ({other})"),
            None => other.to_string(),
        };
        let message = format!("{net} overlaps {network}, which containers of this host use");
        Error::new(ErrorKind::Conflict, message)
            .with_hint("remove these containers, or use another host")
    }

    fn bound_name(&self, net: AppNet) -> Option<&String> {
        self.ipam.bound_networks.get(&net)?.as_ref()
    }

    fn set_binding(&mut self, net: AppNet, name: Option<String>) {
        if self.ipam.bound_networks.get(&net) == Some(&name) {
            return;
        }
        let others = self.overlapping_bindings(net);
        let unused: Vec<AppNet> = others.filter(|net| !self.is_used_locally(*net)).collect();
        for other in unused {
            self.ipam.bound_networks.remove(&other);
            self.records.mark_claims_changed(other);
        }
        self.ipam.bound_networks.insert(net, name);
        self.bindings.unnamed.insert(net);
        self.records.mark_claims_changed(net);
    }

    /// Binds a subnet to a network, at least until the result is dropped.
    pub(crate) fn bind(&mut self, net: AppNet, name: &str) -> Result<Arc<()>> {
        self.check_no_local_overlap(net)?;
        let name = match self.records.networks.latest(name, net) {
            Some(entry) => claim_name(entry),
            None => Some(name.to_owned()),
        };
        if let Some(name) = name {
            if self.bound_name(net).is_some_and(|bound| *bound != name) && self.is_used_locally(net)
            {
                return Err(self.subnet_in_use_error(net, net));
            }
            self.set_binding(net, Some(name));
        }
        Ok(self.bindings.starting.hold(net))
    }

    /// Returns a claim of this node with the name of its network. Binds the subnet if the container has named no network.
    pub(crate) fn with_network(&mut self, claim: &Claim) -> Claim {
        let mut claim = claim.clone();
        if let Some(net) = claim.net() {
            self.bind_to_default(net);
            claim.network = self.bound_name(net).cloned();
        }
        claim
    }

    fn bind_to_default(&mut self, net: AppNet) {
        if self.bound_name(net).is_none() {
            let name = self.records.networks.default_at(net).and_then(claim_name);
            self.set_binding(net, name);
        }
    }

    /// Updates the bindings after the networks at these subnets have changed, and ends those that nothing needs.
    pub(crate) fn update_bindings(&mut self, changed: &BTreeSet<AppNet>) {
        for net in changed {
            if self.ipam.bound_networks.contains_key(net) {
                self.bind_to_default(*net);
                self.bindings.unnamed.insert(*net);
            }
        }
        for net in std::mem::take(&mut self.bindings.unnamed) {
            let has_network = |name: &String| {
                let mut networks = self.records.networks.current_at(net);
                networks.any(|entry| entry.name == *name)
            };
            if self.bound_name(net).is_some_and(has_network) {
                continue;
            }
            if self.is_used_locally(net) {
                self.bindings.unnamed.insert(net);
            } else if self.ipam.bound_networks.remove(&net).is_some() {
                self.records.mark_claims_changed(net);
            }
        }
    }

    /// Whether a claim overlaps a subnet that is bound to another network.
    pub(crate) fn is_foreign(&self, claim: &Claim) -> bool {
        let bound = &self.ipam.bound_networks;
        claim.net().is_some_and(|net| match bound.get(&net) {
            Some(Some(name)) => claim.network.as_ref().is_some_and(|other| other != name),
            Some(None) => false,
            None => find_overlapping(bound, net).is_some(),
        })
    }

    /// Returns the addresses that this host routes to a node.
    pub(crate) fn routed_addresses(&self, node: NodeAddr) -> Vec<AppAddr> {
        let claims = self.records.held_claims(node);
        let routed = claims.filter(|claim| !self.is_foreign(claim));
        routed.map(|claim| claim.addr).collect()
    }

    /// Returns the settings that apply to the addresses of a subnet on this host.
    pub(crate) fn settings_of(&self, net: AppNet) -> Option<&NetworkSettings> {
        let table = &self.records.networks;
        let bound = self
            .bound_name(net)
            .and_then(|name| table.latest(name, net));
        Some(&bound.or_else(|| table.default_at(net))?.settings)
    }
}

impl NodeInner {
    /// Stores the networks to which subnets are bound, in the background. Returns whether a container can rely on them.
    ///
    /// A container has only its subnet. After a power cut, an unstored binding would put it into another network with that subnet.
    fn save_bindings(&self) -> bool {
        let view = self.view();
        let saved = self.membership.update(
            |membership| membership.ipam.bound_networks == view.ipam.bound_networks,
            |membership| membership.ipam = view.ipam.clone(),
        );
        // Containers also start while the disk is full, or the node is starting.
        saved.unwrap_or(true) || self.membership.current().is_none()
    }

    /// Waits until the subnets of `bindings` keep their networks after a power cut.
    pub(crate) async fn flush_bindings(&self, bindings: &[Arc<()>]) {
        if !bindings.is_empty()
            && !self.save_bindings()
            && let Err(error) = self.membership.flush().await
        {
            tracing::warn!(%error, "could not store the networks of this host's containers");
        }
    }

    /// Updates the subnets that these nodes use for another network than this host.
    pub(crate) fn update_foreign_subnets(&self, nodes: &BTreeSet<NodeAddr>) {
        let view = self.view();
        let others = nodes.iter().filter(|node| **node != self.addr);
        let claims = others.flat_map(|node| view.records.claims_of(*node));
        let foreign = claims.filter(|(_, claim)| view.is_foreign(claim));
        let mut subnets: BTreeSet<_> = foreign
            .filter_map(|(_, claim)| Some((claim.node, claim.net()?)))
            .collect();
        self.foreign_subnets.send_if_modified(|current| {
            subnets.extend(current.iter().filter(|(node, _)| !nodes.contains(node)));
            std::mem::swap(current, &mut subnets);
            *current != subnets
        });
    }

    /// Binds the subnets of the requested networks, at least until the result is dropped.
    pub(crate) fn bind_requested<'a>(
        &self,
        requests: impl IntoIterator<Item = &'a NetRequest>,
    ) -> Result<Vec<Arc<()>>> {
        let mut view = self.view();
        let mut tokens = Vec::new();
        for request in requests {
            if let NetRequest::Named(name) = request
                && let Some(network) = view.requested_network(name)
            {
                let (net, name) = (network.net, network.name.clone());
                tokens.push(view.bind(net, &name)?);
            }
        }
        Ok(tokens)
    }
}
