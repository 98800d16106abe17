//! Containers with data that have disappeared without a command, or with their node. Their service would otherwise just leave `status`.
//!
//! Each node that notices a disappearance publishes it, because it must outlast any one node. It stays until a node publishes that it
//! is *settled*: a client has removed the container, or another one has its name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arpanet_core::NodeAddr;
use serde::{Deserialize, Serialize};

use super::publisher::change_stored;
use super::{ContainerSummary, Inventory};
use crate::context::Context;
use crate::duplicates::has_same_role;
use crate::error::ApiResult;
use crate::labels;
use crate::nodes::Node;

/// The number of settlements that a node keeps. A node that has missed more can report a settled container again.
const MAX_SETTLED: usize = 200;

/// The last known state of a container that has disappeared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Vanished {
    /// See [`id_of`].
    pub(crate) id: String,
    pub(crate) node: NodeAddr,
    pub(crate) node_name: String,
    /// Whether its node has left the cluster, or has lost its state.
    pub(crate) is_given_up: bool,
    pub(crate) container: ContainerSummary,
}

/// Identifies a disappearance. After its node has [`joined`](super::EngineInfo::joined) again, a container can disappear a second time.
fn id_of(container: &ContainerSummary, joined: i64) -> String {
    format!("{:.12}-{joined}", container.id)
}

/// Whether the disappearance of a container is a problem.
pub(super) fn matters(container: &ContainerSummary) -> bool {
    container.data.is_some() && container.is_in_cluster() && container.service().is_some()
}

impl Vanished {
    pub(super) fn from_local_engine(context: &Context, container: &ContainerSummary) -> Self {
        Self {
            id: id_of(container, context.inventory.joined),
            node: context.local.node,
            node_name: context.local.name.to_string(),
            is_given_up: false,
            container: container.clone(),
        }
    }

    /// Returns the containers of a node that has left, given its last inventory.
    pub(super) fn with_node(node: NodeAddr, name: &str, inventory: &Inventory) -> Vec<Self> {
        let joined = inventory.info.as_ref().map_or(0, |info| info.joined);
        let describe = |container: &ContainerSummary| Self {
            id: id_of(container, joined),
            node,
            node_name: name.to_owned(),
            is_given_up: true,
            container: container.clone(),
        };
        let containers = inventory.containers.values();
        containers.filter(|it| matters(it)).map(describe).collect()
    }

    /// A successor under Compose's temporary name does not count, because Compose removes its predecessor next.
    fn is_replaced_by(&self, other: &ContainerSummary) -> bool {
        other.name == self.container.name
            || (labels::predecessor(&other.name).is_none() && has_same_role(other, &self.container))
    }

    fn is_settled(&self, inventories: &[&Inventory]) -> bool {
        inventories.iter().any(|inventory| {
            // The report of a removal can arrive before the inventory that lacks the container.
            let containers = inventory.containers.values();
            let mut containers =
                containers.filter(|it| self.is_given_up || it.id != self.container.id);
            inventory.settled.contains(&self.id) || containers.any(|it| self.is_replaced_by(it))
        })
    }
}

/// Returns the disappearances that are not settled, given the inventories of all members.
pub(crate) fn unsettled_in<'a>(inventories: &[&'a Inventory]) -> Vec<&'a Vanished> {
    let all = inventories.iter().flat_map(|it| &it.vanished);
    let mut all = Vec::from_iter(BTreeMap::from_iter(all).into_values());
    all.retain(|vanished| !vanished.is_settled(inventories));
    all
}

/// Same as [`unsettled_in`], with the settlements that this node has only just stored.
pub(crate) fn unsettled(context: &Context) -> Vec<Vanished> {
    let (nodes, stored) = (context.nodes(), context.inventory.stored.get());
    let all = unsettled_in(&nodes.inventories()).into_iter();
    all.filter(|it| !stored.settled.contains(&it.id))
        .cloned()
        .collect()
}

pub(super) async fn report(context: &Context, all: Vec<Vanished>) -> ApiResult<()> {
    let all = all
        .into_iter()
        .map(|vanished| (vanished.id.clone(), vanished));
    change_stored(context, |state| state.vanished.extend(all)).await
}

pub(crate) async fn settle(
    context: &Context,
    ids: impl IntoIterator<Item = String>,
) -> ApiResult<()> {
    let ids = BTreeSet::from_iter(ids);
    change_stored(context, |state| {
        state.vanished.retain(|id, _| !ids.contains(id));
        state.settled.retain(|id| !ids.contains(id));
        state.settled.extend(ids);
        let surplus = state.settled.len().saturating_sub(MAX_SETTLED);
        state.settled.drain(..surplus);
    })
    .await
}

/// Records that a client has removed a container. Its node can fail, or be forgotten, before it has published that.
pub(crate) async fn settle_removed(
    context: &Context,
    node: &Node,
    container: &ContainerSummary,
) -> ApiResult<()> {
    match node.info().filter(|_| matters(container)) {
        Some(info) => settle(context, [id_of(container, info.joined)]).await,
        None => Ok(()),
    }
}

/// Records that a container of this node has disappeared, although it should run.
pub(crate) async fn note_loss(context: &Context, container: &ContainerSummary) -> ApiResult<()> {
    let vanished = Vanished::from_local_engine(context, container);
    report(
        context,
        Vec::from_iter(matters(container).then_some(vanished)),
    )
    .await
}

/// Withdraws the reports of this node that have been settled.
pub(super) async fn follow(context: Arc<Context>) {
    let mut changes = context.nodes.subscribe();
    loop {
        let (nodes, stored) = (context.nodes(), context.inventory.stored.get());
        let reported = stored.vanished.values();
        let settled = reported.filter(|vanished| vanished.is_settled(&nodes.inventories()));
        let ids = Vec::from_iter(settled.map(|vanished| vanished.id.clone()));
        if !ids.is_empty() {
            let _ = settle(&context, ids).await;
        }
        let _ = changes.changed().await;
    }
}
