//! Opens published ports on another node than their label names: for good after a handover, or while their home node is dead.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::runtime::PublishedPort;
use arpanet_core::{Cluster, NodeAddr, label};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::containers::home_ports;
use crate::context::Context;
use crate::error::ApiResult;
use crate::inventory::ContainerSummary;
use crate::json::Json;
use crate::labels;

/// The prefix of the records of handovers. The address of the earlier home node follows.
pub(super) const RECORD_PREFIX: &str = "arpanet/home/";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Handover {
    to: NodeAddr,
    /// In nanoseconds since 1970. Later projects can have their ports on the node again.
    time: u64,
}

pub(super) async fn hand_over(cluster: &Cluster, from: NodeAddr, to: NodeAddr) -> ApiResult<()> {
    let time = labels::time_of_id(&labels::new_id()).unwrap_or_default();
    let value = json!(Handover { to, time }).to_string();
    Ok(cluster
        .put_record(&format!("{RECORD_PREFIX}{from}"), &value)
        .await?)
}

/// Returns the home node of a container, given the one in its label, and its [`labels::ID`].
pub(crate) fn current(cluster: &Cluster, mut home: NodeAddr, id: &str) -> NodeAddr {
    let mut since = labels::time_of_id(id).unwrap_or_default();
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
    context: &Context,
    node: NodeAddr,
    with_volumes: bool,
) -> BTreeMap<String, BTreeSet<String>> {
    let (nodes, mut all) = (context.nodes(), BTreeMap::<_, BTreeSet<_>>::new());
    let ingress = context
        .cluster
        .ingress()
        .into_iter()
        .filter(|it| it.home.is_none());
    let on_all_nodes = BTreeSet::from_iter(ingress.map(|it| it.port));
    for owner in nodes.iter() {
        for container in owner.inventory.iter().flat_map(|it| it.containers.values()) {
            let bound = container.labels[labels::PORTS].text();
            let (home, ports) = match home_ports(&container.labels).filter(|_| bound.is_empty()) {
                Some(ports) => (
                    current(&context.cluster, ports.home, container.key()),
                    Vec::from_iter(ports.ports.iter().map(PublishedPort::public)),
                ),
                None if container.data.is_some() && !with_volumes => continue,
                None => (
                    owner.address,
                    bound.split(',').flat_map(str::parse).collect(),
                ),
            };
            let name = container.labels[labels::PROJECT]
                .as_str()
                .unwrap_or(&container.name);
            for port in ports
                .iter()
                .filter(|it| home == node && !on_all_nodes.contains(it))
            {
                all.entry(name.to_owned())
                    .or_default()
                    .insert(port.to_string());
            }
        }
    }
    all
}

/// The home nodes that the cluster logic has for this node's containers, by their ids.
#[derive(Debug, Default)]
pub(super) struct Forwarding {
    applied: BTreeMap<String, NodeAddr>,
}

impl Forwarding {
    /// `dead` are the nodes whose grace period has ended, or `None` without a majority. Ports then stay where they are.
    pub(super) async fn update(&mut self, context: &Context, dead: Option<&BTreeSet<NodeAddr>>) {
        let nodes = context.nodes();
        let local = nodes
            .0
            .get(&context.local.node)
            .and_then(|it| it.inventory.as_ref());
        let Some((inventory, dead)) = local.zip(dead) else {
            return;
        };
        self.applied
            .retain(|id, _| inventory.containers.contains_key(id));
        let mut live = nodes
            .iter()
            .filter(|it| it.engine.is_some() && it.info().is_some_and(|it| it.forwards_ports));
        let substitute = live
            .find(|it| !context.cluster.is_drained(it.address))
            .map(|it| it.address);
        for container in inventory.containers.values().filter(|it| it.is_running) {
            let Some(ports) = home_ports(&container.labels).filter(|it| it.bound.is_empty()) else {
                continue;
            };
            let home = current(&context.cluster, ports.home, container.key());
            let is_protected = container.protection().is_some();
            let home = match substitute.filter(|_| is_protected && dead.contains(&home)) {
                Some(substitute) => substitute,
                // This process can have started after the node has died.
                None if is_protected
                    && nodes.0.get(&home).is_some_and(|it| it.engine.is_none()) =>
                {
                    continue;
                }
                None => home,
            };
            if self.applied.get(&container.id) != Some(&home)
                && set_home(context, container, home).await.is_ok()
            {
                self.applied.insert(container.id.clone(), home);
            }
        }
    }
}

async fn set_home(
    context: &Context,
    container: &ContainerSummary,
    home: NodeAddr,
) -> arpanet_core::Result<()> {
    let (runtime, name) = (context.cluster.runtime()?, container.name.parse()?);
    let text = runtime
        .inspect(&name)
        .await?
        .spec
        .labels
        .remove(label::PUBLISHED);
    let mut ports: serde_json::Value =
        serde_json::from_str(&text.unwrap_or_default()).unwrap_or_default();
    if ports.is_object() && ports["home"] != json!(home) {
        tracing::info!(container = %name, %home, "the published ports of a container open on another node");
        ports["home"] = json!(home);
        runtime
            .set_label(&name, label::PUBLISHED, Some(ports.to_string()))
            .await?;
    }
    Ok(())
}
