//! The facts that concern all containers of a node, for a pass of the [`Deputies`](super::deputies::Deputies).

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::NodeAddr;

use super::survey;
use crate::decisions::deputies::DeputyLoads;
use crate::decisions::fit::Host;
use crate::decisions::portability::Neighbour;
use crate::docker::labels;
use crate::error::Result;
use crate::model::{AnyContainer, ContainerSummary};
use crate::services::Services;
use crate::services::recipe::{self, SentImages};
use crate::transport::Nodes;

/// The node of each running container of a service.
pub(super) type Siblings = Arc<Vec<NodeAddr>>;

/// Facts that are read at their first use in a pass. Reading them for each container would take quadratic time.
#[derive(Debug)]
pub(super) struct SharedFacts {
    nodes: Arc<Nodes>,
    local: NodeAddr,
    neighbours: Option<Arc<[Neighbour]>>,
    hosts: Option<Arc<[Host]>>,
    siblings: Option<BTreeMap<String, Siblings>>,
    loads: Option<DeputyLoads>,
    pub(super) sent_images: SentImages,
}

impl SharedFacts {
    pub(super) const fn new(nodes: Arc<Nodes>, local: NodeAddr) -> Self {
        Self {
            nodes,
            local,
            neighbours: None,
            hosts: None,
            siblings: None,
            loads: None,
            sent_images: SentImages::new(),
        }
    }

    pub(super) async fn neighbours(&mut self, services: &Services) -> Result<Arc<[Neighbour]>> {
        let neighbours = match self.neighbours.take() {
            Some(neighbours) => neighbours,
            None => recipe::neighbours(services).await?.into(),
        };
        Ok(Arc::clone(self.neighbours.insert(neighbours)))
    }

    /// Makes the next call of [`neighbours`](Self::neighbours) ask the engine.
    pub(super) fn discard_neighbours(&mut self) {
        self.neighbours = None;
    }

    pub(super) async fn hosts(&mut self, services: &Services) -> Result<Arc<[Host]>> {
        let hosts = match self.hosts.take() {
            Some(hosts) => hosts,
            None => survey::hosts(&services.inventories).await?.into(),
        };
        Ok(Arc::clone(self.hosts.insert(hosts)))
    }

    pub(super) fn siblings(&mut self, known: &ContainerSummary) -> Siblings {
        let by_group = self.siblings.get_or_insert_with(|| {
            let mut by_group = BTreeMap::<_, Siblings>::new();
            let all = self.nodes.containers_with_nodes();
            for (node, other) in all.filter(|(_, other)| other.is_serving()) {
                let group = other.labels().get(labels::GROUP).to_owned();
                Arc::make_mut(by_group.entry(group).or_default()).push(node.address);
            }
            by_group
        });
        let siblings = by_group.get(known.labels().get(labels::GROUP));
        siblings.cloned().unwrap_or_default()
    }

    pub(super) fn loads(&mut self) -> &mut DeputyLoads {
        (self.loads).get_or_insert_with(|| DeputyLoads::new(&self.nodes, self.local))
    }
}
