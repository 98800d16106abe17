//! The containers that affect the placement of a new one. Clients create several at once, before any engine lists them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use arpanet_core::application::ServingState;
use arpanet_core::ingress::PublicPort;
use arpanet_core::{NodeAddr, label};
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tokio::time::Instant;

use super::ports::home_ports;
use super::request::ContainerRequest;
use crate::context::Context;
use crate::data::DataKind;
use crate::error::ApiResult;
use crate::json::Json;
use crate::labels;
use crate::relocation::homes;
use crate::removals::Removals;
use crate::request::ApiRequest;

/// Time until a node's reported memory includes a new container.
const SETTLING_TIME: Duration = Duration::from_secs(30);
/// Time until the inventories have a new container.
const INVENTORY_DELAY: Duration = Duration::from_secs(1);

/// A container that occupies a place on a node.
#[derive(Debug, Clone)]
pub(crate) struct Occupant {
    /// The value of the label `arpanet.placement.id`, or else the container's id.
    pub(super) id: String,
    pub(super) name: String,
    pub(super) node: NodeAddr,
    pub(super) group: String,
    pub(super) project: String,
    /// Compose replaces the containers of a service whose value is outdated.
    pub(super) config_hash: String,
    /// Whether it runs, or waits for its first start.
    pub(super) is_active: bool,
    /// Whether the new container replaces it.
    pub(super) is_replaced: bool,
    pub(super) has_volume: bool,
    /// Its limit or reservation, in bytes.
    pub(super) memory: u64,
    pub(super) project_home: Option<NodeAddr>,
    /// The node on which its ports open.
    pub(super) port_home: Option<NodeAddr>,
    pub(super) has_home_label: bool,
    pub(super) ports: BTreeSet<PublicPort>,
    /// Whether the home node can forward its ports to further containers.
    pub(super) shares_ports: bool,
}

impl Occupant {
    /// Returns an active container without a volume.
    pub(super) fn new(node: NodeAddr, id: &str, name: &str, all: &Value) -> Self {
        let (text, published) = (|name: &str| all[name].text(), home_ports(all));
        let bound = text(labels::PORTS).split(',').flat_map(str::parse);
        let forwarded = published.iter().flat_map(|it| &it.ports);
        let ports = BTreeSet::from_iter(bound.chain(forwarded.map(|it| it.public())));
        Self {
            id: labels::key(all, id).to_owned(),
            name: name.to_owned(),
            node,
            group: text(labels::GROUP).to_owned(),
            project: text(labels::PROJECT).to_owned(),
            config_hash: text(labels::CONFIG_HASH).to_owned(),
            is_active: true,
            is_replaced: false,
            has_volume: false,
            memory: text(labels::MEMORY).parse().unwrap_or_default(),
            project_home: text(labels::HOME).parse().ok(),
            port_home: (!ports.is_empty()).then(|| published.as_ref().map_or(node, |it| it.home)),
            has_home_label: !text(label::HOME).is_empty(),
            shares_ports: published.is_some(),
            ports,
        }
    }

    /// Whether it belongs to the service of a new container that does not replace it. The same image alone does not count.
    pub(super) fn is_replica_of(&self, container: &ContainerRequest) -> bool {
        !self.is_replaced && self.group == container.group && container.group != container.image
    }
}

/// Returns the containers of all nodes, by [their ids](Occupant::id), with the home nodes after all handovers.
pub(super) async fn find(
    context: &Context,
    container: &ContainerRequest,
) -> ApiResult<BTreeMap<String, Occupant>> {
    let mut all = list(context, container).await?;
    for it in all
        .values_mut()
        .filter(|it| it.project == container.project)
    {
        for home in [&mut it.project_home, &mut it.port_home]
            .into_iter()
            .flatten()
        {
            *home = homes::current(&context.cluster, *home, &it.id);
        }
    }
    Ok(all)
}

/// Engines are slow to list many containers, so only ports need their current state. The inventories are enough for everything else.
async fn list(
    context: &Context,
    container: &ContainerRequest,
) -> ApiResult<BTreeMap<String, Occupant>> {
    let (nodes, removals, mut all) = (context.nodes(), Removals::of(context), BTreeMap::new());
    let is_replaced = |id: &str| {
        container
            .predecessor()
            .is_some_and(|old| id.starts_with(old))
    };
    for node in nodes.iter() {
        let known = node.inventory.iter().flat_map(|it| it.containers.values());
        for known in known.filter(|it| !removals.covers(it.key(), it.is_running)) {
            let state = known.details.as_ref().map(|it| it.state);
            let occupant = Occupant {
                is_active: known.is_running || state == Some(ServingState::Created),
                is_replaced: is_replaced(&known.id),
                has_volume: known
                    .all_data()
                    .iter()
                    .any(|it| it.kind == DataKind::Volume),
                ..Occupant::new(node.address, &known.id, &known.name, &known.labels)
            };
            all.insert(occupant.id.clone(), occupant);
        }
    }
    if container.ports.is_empty() {
        return Ok(all);
    }
    let list = ApiRequest::get("/containers/json").param("all", true);
    for (engine, list) in nodes.ask_all(&list).await?.found {
        let known = BTreeMap::from_iter(all.extract_if(.., |_, it| it.node == engine.node));
        for listed in list.items().iter().filter(|it| !removals.covers_live(it)) {
            let (id, name) = (listed["Id"].text(), labels::container_name(listed));
            let mut occupant = Occupant::new(engine.node, id, name, &listed["Labels"]);
            occupant.is_replaced = is_replaced(id);
            occupant.is_active = listed["State"] != "exited";
            occupant.has_volume = known.get(&occupant.id).is_some_and(|it| it.has_volume);
            if !occupant.group.is_empty() || known.contains_key(&occupant.id) {
                all.insert(occupant.id.clone(), occupant);
            }
        }
    }
    Ok(all)
}

/// Adds the creations that were too late for a survey.
pub(super) fn with_creations(
    found: &BTreeMap<String, Occupant>,
    creations: &[Creation],
    (container, started): (&ContainerRequest, Instant),
) -> Vec<Occupant> {
    let delay = INVENTORY_DELAY * u32::from(container.ports.is_empty());
    let mut unlisted = Vec::from_iter(
        creations
            .iter()
            .filter(|creation| creation.completed.is_none_or(|at| at + delay >= started)),
    );
    let is_replaced = |it: &Occupant| found.get(&it.id).is_some_and(|it| it.is_replaced);
    unlisted.retain(|it| !is_replaced(&it.occupant));
    let all = found.values().chain(unlisted.iter().map(|it| &it.occupant));
    let all = BTreeMap::from_iter(all.map(|it| (&it.id, it)));
    all.into_values().cloned().collect()
}

#[derive(Debug)]
pub(super) struct Creation {
    pub(super) occupant: Occupant,
    /// `None` while it is under way.
    pub(super) completed: Option<Instant>,
}

/// The containers that this endpoint is creating.
#[derive(Debug, Default)]
pub(crate) struct Creations(Mutex<Vec<Creation>>);

impl Creations {
    /// Returns the creations that are under way or recent. The caller adds its own before it releases the lock.
    pub(super) fn lock(&self) -> MutexGuard<'_, Vec<Creation>> {
        let mut creations = self.0.lock();
        creations.retain(|it| it.completed.is_none_or(|at| at.elapsed() < SETTLING_TIME));
        creations
    }

    pub(super) fn finish(&self, id: &str, has_succeeded: bool) {
        self.0.lock().retain_mut(|creation| {
            if creation.occupant.id == id {
                creation.completed = Some(Instant::now());
            }
            has_succeeded || creation.occupant.id != id
        });
    }
}
