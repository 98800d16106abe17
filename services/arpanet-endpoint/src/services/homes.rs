//! Opens published ports on another node than their label names: for good after a handover, or while their home node is dead.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::ingress::HomePorts;
use arpanet_core::runtime::PublishedPort;
use arpanet_core::{Cluster, NodeAddr, label};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::docker::{ContainerIdBuf, ContainerKey, labels};
use crate::error::Result;
use crate::model::{AnyContainer, ContainerSummary, published_label};
use crate::transport::Site;

/// The prefix of the records of handovers. The address of the earlier home node follows.
pub(super) const RECORD_PREFIX: &str = "arpanet/home/";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Handover {
    to: NodeAddr,
    /// In nanoseconds since 1970. Later projects can have their ports on the node again.
    time: u64,
}

pub(super) async fn hand_over(cluster: &Cluster, from: NodeAddr, to: NodeAddr) -> Result<()> {
    let time = labels::now();
    let key = format!("{RECORD_PREFIX}{from}");
    let value = json!(Handover { to, time });
    Ok(cluster.put_record(&key, &value.to_string()).await?)
}

/// Returns the home node of a container, given the one in its label, and its key.
pub(super) fn current(cluster: &Cluster, mut home: NodeAddr, key: &ContainerKey) -> NodeAddr {
    let mut since = labels::time_of_id(key).unwrap_or_default();
    while let Some(record) = cluster.record(&format!("{RECORD_PREFIX}{home}"))
        && let Ok(Handover { to, time }) = serde_json::from_str(&record)
        && since < time
    {
        (home, since) = (to, time);
    }
    home
}

/// Returns the published ports that open on a node, by their project or their other container.
///
/// Unless volumes move, this leaves out those that the engine binds for a container with data.
pub(super) fn ports_of(
    site: &Site,
    node: NodeAddr,
    with_volumes: bool,
) -> BTreeMap<String, BTreeSet<String>> {
    let ingress = site.cluster.ingress();
    let without_home = ingress.iter().filter(|entry| entry.home.is_none());
    let on_all_nodes = BTreeSet::from_iter(without_home.map(|entry| entry.port));
    let (nodes, mut all) = (site.nodes(), BTreeMap::<_, BTreeSet<_>>::new());
    let containers = nodes.containers_with_nodes();
    for (owner, container) in containers.filter(|(_, known)| !known.workload().serves_own_host()) {
        let labels = container.labels();
        let published = labels.home_ports();
        let (home, ports) = match published.filter(|_| !labels.is_set(labels::PORTS)) {
            Some(forwarded) => (
                current(&site.cluster, forwarded.home, container.key()),
                BTreeSet::from_iter(forwarded.ports.iter().map(PublishedPort::public)),
            ),
            None if container.data.is_some() && !with_volumes => continue,
            None => (owner.address, labels.bound_ports().collect()),
        };
        let name = match labels.is_set(labels::PROJECT) {
            true => labels.get(labels::PROJECT),
            false => container.name.as_str(),
        };
        for port in ports.difference(&on_all_nodes).filter(|_| home == node) {
            let of_name = all.entry(name.to_owned()).or_default();
            of_name.insert(port.to_string());
        }
    }
    all
}

/// The home nodes that the cluster logic has for this node's containers.
#[derive(Debug, Default)]
pub(super) struct Forwarding {
    /// By the ids of the containers.
    applied: BTreeMap<ContainerIdBuf, NodeAddr>,
}

impl Forwarding {
    /// `dead` are the nodes whose grace period has ended. Only a node with a majority may call this.
    ///
    /// Returns false if a change has failed, which the next call repeats.
    pub(super) async fn update(&mut self, site: &Site, dead: &BTreeSet<NodeAddr>) -> bool {
        let (nodes, inventory) = (site.nodes(), site.inventory());
        self.applied
            .retain(|id, _| inventory.containers.contains_key(id));
        let is_usable =
            |node: &NodeAddr| nodes.engine(*node).is_some() && !site.cluster.is_drained(*node);
        let forwarders = nodes.with(|info| info.forwards_ports);
        let substitute = forwarders.into_iter().find(is_usable);
        let mut is_complete = true;
        for container in inventory.containers.values() {
            let forwarded = container.labels().home_ports();
            let Some(ports) =
                forwarded.filter(|ports| ports.bound.is_empty() && container.is_running)
            else {
                continue;
            };
            let home = current(&site.cluster, ports.home, container.key());
            let is_protected = container.protection().is_some();
            let home = match substitute.filter(|_| is_protected && dead.contains(&home)) {
                Some(substitute) => substitute,
                // This process can have started after the node has died, and the ports then stay where they are.
                None if is_protected && nodes.has(home) && nodes.engine(home).is_none() => continue,
                None => home,
            };
            if self.applied.get(&container.id) != Some(&home) {
                match set_home(site, container, home).await {
                    Ok(()) => _ = self.applied.insert(container.id.clone(), home),
                    Err(_) => is_complete = false,
                }
            }
        }
        is_complete
    }
}

async fn set_home(site: &Site, container: &ContainerSummary, home: NodeAddr) -> Result<()> {
    let (runtime, name) = (site.cluster.runtime()?, container.name.parse()?);
    let mut labels = runtime.inspect(&name).await?.spec.labels;
    let published = labels.remove(label::PUBLISHED);
    let ports = published.and_then(|text| text.parse::<HomePorts>().ok());
    if let Some(mut ports) = ports.filter(|ports| ports.home != home) {
        tracing::info!(container = %name, %home, "the published ports of a container open on another node");
        ports.home = home;
        let value = published_label(&ports, container.key());
        runtime
            .set_label(&name, label::PUBLISHED, Some(value))
            .await?;
    }
    Ok(())
}
