//! Decides whether an existing container can leave its node. A successor must be the same container, so each doubt refuses that.

use std::collections::BTreeSet;
use std::sync::Arc;

use arpanet_core::ingress::HomePorts;
use arpanet_core::network::Network;
use arpanet_core::{NodeAddr, label};
use serde_json::json;

use super::overlap::{Footprint, name_obstacle};
use super::ports;
use crate::docker::{Container, Settings, Status};
use crate::error::Result;
use crate::model::{AnyContainer, DataKind, Dependencies, Place};

/// A container on the node of the one that should leave.
#[derive(Debug)]
pub struct Neighbour {
    pub listed: Container,
    pub dependencies: Arc<Dependencies>,
}

/// A container that should leave its node.
#[derive(Debug)]
pub struct PortabilityFacts {
    pub node: NodeAddr,
    pub inspected: Container,
    /// What its successor would be created with.
    pub settings: Settings,
    /// See [`Settings::refusal`].
    pub refusal: Option<String>,
    pub dependencies: Dependencies,
    /// Those of its networks that all engines have.
    pub cluster_networks: Vec<Network>,
}

impl PortabilityFacts {
    /// Returns its owner, if both can only move together.
    pub fn owner<'a>(&self, neighbours: &'a [Neighbour]) -> Option<&'a Container> {
        let mut all = neighbours.iter();
        let owner = all.find(|other| self.dependencies.is_sidecar_of(&other.listed))?;
        let joins_nothing = owner.dependencies.joined.is_empty();
        joins_nothing.then_some(&owner.listed)
    }

    /// Iterates over the containers whose [owner](Self::owner) it is.
    pub fn sidecars<'a>(
        &'a self,
        neighbours: &'a [Neighbour],
    ) -> impl Iterator<Item = &'a Container> + Clone {
        let is_owner = self.dependencies.joined.is_empty();
        let is_sidecar =
            move |other: &&Neighbour| is_owner && other.dependencies.is_sidecar_of(&self.inspected);
        neighbours.iter().filter(is_sidecar).map(|own| &own.listed)
    }

    /// Returns the ports of its successor, or else why it cannot leave even with its volumes, its owner and its sidecars, as a clause.
    pub fn check(&self, neighbours: &[Neighbour]) -> Result<Option<HomePorts>, String> {
        if let Some(obstacle) = self.obstacle(neighbours) {
            return Err(obstacle);
        }
        (self.ports()).map_err(|feature| format!("it publishes a port {feature}"))
    }

    fn obstacle(&self, neighbours: &[Neighbour]) -> Option<String> {
        let (container, dependencies) = (&self.inspected, &self.dependencies);
        let owner = self.owner(neighbours);
        let replica = self.sidecars(neighbours).chain(owner).chain([container]);
        let is_other =
            |other: &&Neighbour| replica.clone().all(|own| own.id() != other.listed.id());
        let mut others = neighbours.iter().filter(is_other);
        let is_needed = |other: &&Neighbour| dependencies.needs_container(&other.listed);
        let is_dependent = |other: &&Neighbour| other.dependencies.needs_container(container);
        let shared = &self.cluster_networks;
        let is_shared = |name: &&String| shared.iter().any(|network| network.name == **name);
        let data = container.data();
        Some(if !container.is_placed() {
            "it was not created through the cluster endpoint".to_owned()
        } else if let Some(reason) = container.workload().reason_to_stay() {
            reason.to_owned()
        } else if let Some(path) = data.iter().find(|data| data.kind == DataKind::Path) {
            format!("it uses {path}")
        } else if container.labels().job().is_some() {
            "it is the run of a job, which must end first".to_owned()
        } else if container.labels().is_one_off() {
            "it runs only once".to_owned()
        } else if container.place() != Place::Current {
            "it is in the middle of a deploy or a move".to_owned()
        } else if container.status() == Status::Paused {
            "it is paused".to_owned()
        } else if let Some(feature) = dependencies.host_features.first() {
            format!("it uses {}", feature.name)
        } else if let Some(other) = others.clone().find(is_needed) {
            format!("it needs the container {} on its node", other.listed.name())
        } else if let Some(owner) =
            owner.filter(|owner| owner.is_running() != container.is_running())
        {
            // Nothing would repeat the work of a sidecar that has prepared the namespaces, and ended.
            format!("only one of {} and {} runs", owner.name(), container.name())
        } else if let Some(other) = dependencies.joined.first().filter(|_| owner.is_none()) {
            format!("it needs the container {other:.12} on its node")
        } else if let Some(other) = others.find(is_dependent) {
            format!("{} needs it on its node", other.listed.name())
        } else if let Some(network) = dependencies.networks.iter().find(|name| !is_shared(name)) {
            format!("it uses the network {network}, which not all nodes have")
        } else {
            return (self.refusal.clone()).or_else(|| name_obstacle(container.name()));
        })
    }

    /// The present node forwards the ports that its engine has bound. The error is the end of "it publishes a port …".
    fn ports(&self) -> Result<Option<HomePorts>, String> {
        let bindings = self.settings.bindings();
        let networks = &self.cluster_networks;
        if let Some(feature) = ports::engine_feature(&self.settings, &bindings, networks, &[]) {
            return Err(feature);
        }
        let none = || HomePorts::new(self.node, Vec::new(), BTreeSet::new());
        let mut all = self.inspected.labels().home_ports().unwrap_or_else(none);
        for binding in bindings {
            let assigned = || binding.with_number(self.inspected.assigned_port(&binding.port));
            let port = binding.fixed().or_else(assigned);
            let port = port.ok_or("that has no number while it is stopped")?;
            all.ports.retain(|other| *other != port);
            all.ports.push(port);
        }
        all.bound.clear();
        // The cluster logic would ignore a label that it cannot parse.
        let all = json!(all).to_string().parse::<HomePorts>();
        let all = all.map_err(|_| "at several addresses, or beside too many others")?;
        Ok(Some(all).filter(|all| !all.ports.is_empty()))
    }

    /// Whether its successor can run beside it, given the ports of that.
    pub fn can_overlap(&self, ports: Option<&HomePorts>) -> bool {
        let shared = self.inspected.labels().home_ports();
        let is_shared = |port| shared.iter().any(|own| own.ports.contains(port));
        let shares_all = ports.is_none_or(|all| all.ports.iter().all(is_shared));
        let footprint = Footprint {
            name: self.inspected.name(),
            settings: &self.settings,
            dependencies: &self.dependencies,
            data: &self.inspected.data(),
            has_cluster_network: !self.cluster_networks.is_empty(),
            exclusive_port: (!shares_all).then_some("that its engine does not share"),
        };
        footprint.collision().is_none()
    }

    /// Whether nothing but further replicas would show that it is a server. A move would make a job, such as a migration, begin again.
    pub fn can_be_job(&self) -> bool {
        let labels = self.inspected.labels();
        let port_labels = [label::PUBLISHED, label::INGRESS, label::PORT, label::URLS];
        let has_label = port_labels.iter().any(|name| labels.is_set(name));
        let has_ports = has_label || !self.settings.bindings().is_empty();
        let is_server =
            self.settings.has_restart_policy() || has_ports || self.settings.owner().is_some();
        self.inspected.is_running() && !is_server
    }
}
