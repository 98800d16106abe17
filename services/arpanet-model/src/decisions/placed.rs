//! The containers that affect the placement of another one. Clients create several at once, before any engine lists them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use arpanet_core::application::ServingState;
use arpanet_core::ingress::PublicPort;
use arpanet_core::runtime::PublishedPort;
use arpanet_core::{NodeAddr, label};

use super::request::ContainerRequest;
use super::survey::Survey;
use crate::docker::{ContainerId, ContainerKey, ContainerKeyBuf, Labels, labels};
use crate::model::{AnyContainer, DataKind, Link, NetworkNames, Nodes, Removals};

/// Time until the inventories have a new container.
const INVENTORY_DELAY: Duration = Duration::from_secs(1);

/// A container that occupies a place on a node.
#[derive(Debug, Clone)]
pub struct PlacedContainer {
    /// See [`AnyContainer::key`].
    pub key: ContainerKeyBuf,
    pub(super) name: String,
    pub node: NodeAddr,
    pub group: String,
    pub project: String,
    /// The name of its service within the project.
    pub(super) service: String,
    /// See [`Labels::led_group`].
    pub led_group: Option<String>,
    /// See [`ContainerRequest::config_hash`].
    pub(super) config_hash: String,
    /// Whether it runs, or waits for its first start.
    pub is_active: bool,
    /// Whether the new container replaces it.
    pub is_replaced: bool,
    /// The names of its named volumes.
    pub volumes: BTreeSet<String>,
    /// The id of its image, if Compose has created it.
    pub(super) image_id: String,
    /// Its limit or reservation, in bytes.
    pub(super) memory: u64,
    pub project_home: Option<NodeAddr>,
    /// The node on which its ports open.
    pub port_home: Option<NodeAddr>,
    pub(super) has_home_label: bool,
    pub(super) ports: BTreeSet<PublicPort>,
    /// Whether the home node can forward its ports to further containers.
    pub(super) shares_ports: bool,
}

impl PlacedContainer {
    /// Returns an active container without a volume.
    pub fn new(node: NodeAddr, key: &ContainerKey, name: &str, labels: Labels<'_>) -> Self {
        let published = labels.home_ports();
        let forwarded = published.iter().flat_map(|home| &home.ports);
        let forwarded = forwarded.map(PublishedPort::public);
        let ports = BTreeSet::from_iter(labels.bound_ports().chain(forwarded));
        let home = published.as_ref().map_or(node, |ports| ports.home);
        Self {
            key: key.to_owned(),
            name: name.to_owned(),
            node,
            group: labels.get(labels::GROUP).to_owned(),
            project: labels.get(labels::PROJECT).to_owned(),
            service: labels.get(labels::SERVICE).to_owned(),
            led_group: labels.led_group().map(str::to_owned),
            config_hash: labels.get(labels::CONFIG_HASH).to_owned(),
            is_active: true,
            is_replaced: false,
            volumes: BTreeSet::new(),
            image_id: labels.get(labels::IMAGE).to_owned(),
            memory: labels.parse(labels::MEMORY).unwrap_or_default(),
            project_home: labels.parse(labels::HOME),
            port_home: (!ports.is_empty()).then_some(home),
            has_home_label: labels.is_set(label::HOME),
            shares_ports: published.is_some(),
            ports,
        }
    }

    /// Returns the containers of all inventories. `is_replaced` gets the id of each.
    pub fn all<L: Link>(
        nodes: &Nodes<L>,
        removals: &Removals,
        is_replaced: impl Fn(&ContainerId) -> bool,
    ) -> Vec<Self> {
        let mut all = Vec::new();
        for node in nodes.iter() {
            for known in node.containers().filter(|known| !removals.covers(*known)) {
                let volumes = known.data_of_kind(DataKind::Volume);
                all.push(Self {
                    is_active: known.is_running || known.state() == ServingState::Created,
                    is_replaced: is_replaced(&known.id),
                    volumes: volumes.map(str::to_owned).collect(),
                    ..Self::new(node.address, known.key(), &known.name, known.labels())
                });
            }
        }
        all
    }

    /// Whether it can be a member of the same replicated store: another service of the project, with the same image and other volumes.
    pub(super) fn resembles(&self, other: &Self) -> bool {
        let has_own_volumes = !self.volumes.is_empty()
            && !other.volumes.is_empty()
            && self.volumes.is_disjoint(&other.volumes);
        !self.image_id.is_empty()
            && (&self.project, &self.image_id) == (&other.project, &other.image_id)
            && self.group != other.group
            && has_own_volumes
    }

    /// Whether it belongs to the service of a new container that does not replace it. The same image alone does not count.
    pub(super) fn is_replica_of(&self, request: &ContainerRequest) -> bool {
        !self.is_replaced
            && self.group == request.group
            && request.group != request.settings.image()
    }
}

/// A container that this endpoint is creating, or has just created.
#[derive(Debug)]
pub struct Creation {
    pub placed: PlacedContainer,
    /// See [`aliases_of`](crate::model::aliases_of).
    pub aliases: NetworkNames,
    /// `None` while it is under way.
    pub completed: Option<Instant>,
}

/// Returns the containers of a survey, and the creations that were too late for it.
pub(super) fn with_creations(survey: &Survey, creations: &[Creation]) -> Vec<PlacedContainer> {
    // The survey for a container with ports asks the engines, which have no delay.
    let delay = INVENTORY_DELAY * u32::from(survey.request.ports.is_empty());
    let mut all = BTreeMap::from_iter(&survey.placed_containers);
    for creation in creations {
        let (placed, completed) = (&creation.placed, creation.completed);
        let is_replaced = (all.get(&placed.key)).is_some_and(|found| found.is_replaced);
        if !is_replaced && completed.is_none_or(|time| time + delay >= survey.started) {
            all.insert(&placed.key, placed);
        }
    }
    all.into_values().cloned().collect()
}
