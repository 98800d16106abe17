//! Chooses the deputies for the containers of one node, so that a failure of that node spreads them evenly.

use std::collections::BTreeMap;

use arpanet_core::NodeAddr;

use super::fit::{Demands, Host};
use crate::docker::labels;
use crate::model::{AnyContainer, ContainerSummary, Link, Nodes};

/// The containers that each node would have after the failure of one node.
#[derive(Debug, Default)]
pub struct DeputyLoads {
    /// The number of containers of which a node is the first deputy.
    planned: BTreeMap<NodeAddr, usize>,
    /// The present and the planned running containers of each group on each node.
    instances: BTreeMap<(String, NodeAddr), usize>,
}

impl DeputyLoads {
    /// Counts the containers of all nodes, for the failure of the node `own`.
    pub fn new<L: Link>(nodes: &Nodes<L>, own: NodeAddr) -> Self {
        let mut loads = Self::default();
        for (node, container) in nodes.containers_with_nodes() {
            if node.address == own {
                loads.add(container, container.deputies());
            } else if container.is_running {
                *loads.instances_on(node.address, container) += 1;
            }
        }
        loads
    }

    /// Counts a container of the own node for the first of these deputies.
    pub fn add(&mut self, container: &ContainerSummary, deputies: &[NodeAddr]) {
        if let Some(&node) = deputies.first() {
            *self.planned.entry(node).or_default() += 1;
            *self.instances_on(node, container) += usize::from(container.is_running);
        }
    }

    /// Stops counting a container of the own node for its present deputies.
    pub fn remove(&mut self, container: &ContainerSummary) {
        if let Some(&node) = container.deputies().first() {
            let planned = self.planned.entry(node).or_default();
            *planned = planned.saturating_sub(1);
            let instances = self.instances_on(node, container);
            *instances = instances.saturating_sub(container.is_running.into());
        }
    }

    fn instances_on(&mut self, node: NodeAddr, container: &ContainerSummary) -> &mut usize {
        let key = (group(container), node);
        self.instances.entry(key).or_default()
    }

    /// Sorts hosts by how well they suit as the deputies of a container, which must have been [removed](Self::remove).
    ///
    /// The containers that a node would get in the same failure count like its own. Among nodes with as many replicas, the present deputies
    /// stay first, because a change copies the images.
    pub fn sort(&self, hosts: &mut [&Host], container: &ContainerSummary, demands: &Demands) {
        hosts.sort_by_cached_key(|Host { candidate, .. }| {
            let address = candidate.address;
            let instances = self.instances.get(&(group(container), address));
            let mut load = candidate.load(demands.memory);
            load.containers += self.planned.get(&address).copied().unwrap_or_default();
            load.instances = instances.copied().unwrap_or_default();
            let turn = (container.deputies().iter()).position(|node| *node == address);
            let turn = turn.unwrap_or(usize::MAX);
            (load.lack > 0, load.instances, turn, load)
        });
    }
}

fn group(container: &ContainerSummary) -> String {
    container.labels().get(labels::GROUP).to_owned()
}
