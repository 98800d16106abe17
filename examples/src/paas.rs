//! The core of a small PaaS: it maintains the number of replicas of each service while nodes fail and return.
//!
//! [`plan`] is a pure function that decides what to do. [`Paas`] reads the state of the cluster and executes the plan.
//! Addresses, service discovery and isolation are provided by arpanet2.

use std::collections::BTreeMap;
use std::fmt;

use arpanet_core::runtime::{ContainerSpec, ContainerState};
use arpanet_core::{Cluster, ContainerName, NodeAddr, Result, ServiceName};
use parking_lot::Mutex;

/// The label that assigns a container to a service.
const SERVICE_LABEL: &str = "paas.service";

/// An action on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeploymentStep {
    /// Starts a missing replica.
    Start(NodeAddr, ContainerName),
    /// Removes a surplus replica.
    Remove(NodeAddr, ContainerName),
}

impl fmt::Display for DeploymentStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start(node, name) => write!(f, "start {name} on {node}"),
            Self::Remove(node, name) => write!(f, "remove {name} from {node}"),
        }
    }
}

/// Plans the steps that give a service the requested number of replicas.
///
/// `placed` contains the service's containers on each alive node, and `load` the number of its other containers. New
/// replicas start on the node with the fewest containers, and surplus ones are removed from the node with the most.
///
/// # Errors
/// If the service's name is too long for container names.
pub fn plan(
    service: &ServiceName,
    replicas: usize,
    mut placed: BTreeMap<NodeAddr, Vec<ContainerName>>,
    load: &BTreeMap<NodeAddr, usize>,
) -> Result<Vec<DeploymentStep>> {
    let mut steps = Vec::new();
    let weight = |placed: &Vec<ContainerName>, node: &NodeAddr| {
        (placed.len(), load.get(node).copied().unwrap_or_default())
    };
    loop {
        let count: usize = placed.values().map(Vec::len).sum();
        if count == replicas {
            return Ok(steps);
        }
        let by_weight =
            |(node, placed): &(&NodeAddr, &mut Vec<ContainerName>)| weight(placed, node);
        if count > replicas {
            let fullest = placed.iter_mut().rev().max_by_key(by_weight);
            let Some((node, name)) = fullest.and_then(|(node, names)| Some((*node, names.pop()?)))
            else {
                return Ok(steps);
            };
            steps.push(DeploymentStep::Remove(node, name));
        } else {
            let name = (1..)
                .map(|number| format!("{service}-{number}"))
                .find(|name| {
                    placed
                        .values()
                        .flatten()
                        .all(|taken| taken.as_str() != name)
                });
            let name: ContainerName = name.unwrap_or_default().parse()?;
            let Some((node, names)) = placed.iter_mut().min_by_key(by_weight) else {
                // No node is alive.
                return Ok(steps);
            };
            steps.push(DeploymentStep::Start(*node, name.clone()));
            names.push(name);
        }
    }
}

/// The requested state of a service.
#[derive(Debug, Clone)]
struct Deployment {
    spec: ContainerSpec,
    replicas: usize,
}

/// A small PaaS on the nodes of a cluster.
#[derive(Debug)]
pub struct Paas {
    workers: BTreeMap<NodeAddr, Cluster>,
    deployments: Mutex<BTreeMap<ServiceName, Deployment>>,
}

impl Paas {
    /// Creates a PaaS that uses these running nodes.
    #[must_use]
    pub fn new(workers: impl IntoIterator<Item = Cluster>) -> Self {
        Self {
            workers: workers
                .into_iter()
                .map(|node| (node.local_node(), node))
                .collect(),
            deployments: Mutex::default(),
        }
    }

    /// Deploys a service and returns the executed steps. A second call with another spec applies it only to new
    /// replicas.
    ///
    /// # Errors
    /// The errors of [`reconcile`](Self::reconcile).
    pub async fn deploy(
        &self,
        service: &ServiceName,
        port: u16,
        spec: ContainerSpec,
        replicas: usize,
    ) -> Result<Vec<DeploymentStep>> {
        let spec = spec
            .service(service.clone(), port)
            .label(SERVICE_LABEL, service.as_str());
        let deployment = Deployment { spec, replicas };
        self.deployments.lock().insert(service.clone(), deployment);
        self.reconcile().await
    }

    /// Changes the number of replicas and returns the executed steps. Ignores unknown services.
    ///
    /// # Errors
    /// The errors of [`reconcile`](Self::reconcile).
    pub async fn scale(
        &self,
        service: &ServiceName,
        replicas: usize,
    ) -> Result<Vec<DeploymentStep>> {
        if let Some(deployment) = self.deployments.lock().get_mut(service) {
            deployment.replicas = replicas;
        }
        self.reconcile().await
    }

    /// Starts missing replicas and removes surplus ones. Returns the executed steps. Call it whenever a node fails or
    /// returns.
    ///
    /// # Errors
    /// The errors of the cluster. Executed steps are not undone, and the next call continues.
    pub async fn reconcile(&self) -> Result<Vec<DeploymentStep>> {
        let expected = self.deployments.lock().clone();
        let mut steps = Vec::new();
        for (service, deployment) in expected {
            let (placed, load) = self.current_state(&service).await?;
            for step in plan(&service, deployment.replicas, placed, &load)? {
                match &step {
                    DeploymentStep::Start(node, name) => {
                        let spec = deployment.spec.clone().named(name.clone());
                        self.workers[node].run(&spec).await?;
                    }
                    DeploymentStep::Remove(node, name) => self.workers[node].remove(name).await?,
                }
                steps.push(step);
            }
        }
        Ok(steps)
    }

    /// Returns the service's containers on each alive node, and the number of its other containers.
    async fn current_state(
        &self,
        service: &ServiceName,
    ) -> Result<(
        BTreeMap<NodeAddr, Vec<ContainerName>>,
        BTreeMap<NodeAddr, usize>,
    )> {
        let (mut placed, mut load) = (BTreeMap::new(), BTreeMap::new());
        for node in self.largest_partition() {
            let Some(worker) = self.workers.get(&node) else {
                continue;
            };
            let mut running = worker.runtime()?.list().await?;
            running.retain(|container| container.state == ContainerState::Running);
            let own = running.iter().filter(|container| {
                container.spec.labels.get(SERVICE_LABEL).map(String::as_str)
                    == Some(service.as_str())
            });
            let own: Vec<ContainerName> = own.map(|container| container.name.clone()).collect();
            load.insert(node, running.len() - own.len());
            placed.insert(node, own);
        }
        Ok((placed, load))
    }

    /// Returns the largest group of nodes that see each other. After a network partition, the PaaS continues there.
    fn largest_partition(&self) -> Vec<NodeAddr> {
        let groups = self.workers.values().map(Cluster::live_nodes);
        groups.max_by_key(Vec::len).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn containers_by_node(nodes: &[(&str, &[&str])]) -> BTreeMap<NodeAddr, Vec<ContainerName>> {
        let parsed = nodes.iter().map(|(node, names)| {
            let names = names.iter().map(|name| name.parse().unwrap()).collect();
            (node.parse().unwrap(), names)
        });
        parsed.collect()
    }

    fn planned_steps(replicas: usize, nodes: &[(&str, &[&str])]) -> Vec<String> {
        let web = "web".parse().unwrap();
        let steps = plan(&web, replicas, containers_by_node(nodes), &BTreeMap::new()).unwrap();
        steps.iter().map(DeploymentStep::to_string).collect()
    }

    #[test]
    fn starts_on_the_node_with_the_fewest_replicas() {
        assert_eq!(
            planned_steps(3, &[("0.1", &["web-1"]), ("0.2", &[])]),
            ["start web-2 on 0.2", "start web-3 on 0.1"]
        );
    }

    #[test]
    fn removes_from_the_node_with_the_most_replicas() {
        assert_eq!(
            planned_steps(1, &[("0.1", &["web-1"]), ("0.2", &["web-2", "web-3"])]),
            ["remove web-3 from 0.2", "remove web-1 from 0.1"]
        );
    }

    #[test]
    fn plans_nothing_without_a_difference_or_without_nodes() {
        assert!(planned_steps(1, &[("0.1", &["web-1"]), ("0.2", &[])]).is_empty());
        assert!(planned_steps(5, &[]).is_empty());
    }
}
