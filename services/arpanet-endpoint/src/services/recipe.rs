//! Describes the containers of this node, so that another node can plan their moves, or create their successors.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::ingress::HomePorts;
use arpanet_core::{AppAddr, NodeAddr};
use serde::{Deserialize, Serialize};

use super::builder::{StoredRequest, stored_request};
use super::hooks::{self, Hook};
use super::logs::excerpts::{self, PastLog};
use super::{Services, addresses};
use crate::decisions::fit::{Demands, lacks_restriction};
use crate::decisions::moves::MoveCandidate;
use crate::decisions::overlap::{is_public, requested_order};
use crate::decisions::portability::{Neighbour, PortabilityFacts};
use crate::docker::{
    ApiVersion, Container, ContainerId, ContainerIdBuf, ContainerNameBuf, Endpoints, Mount,
    Settings, Status, Volume, labels,
};
use crate::error::{Error, Fault, Optional, Result};
use crate::files::FileBundle;
use crate::files::uploads::{self, Upload};
use crate::images::ImageCatalog;
use crate::model::{AnyContainer, Condition, Dependencies};
use crate::transport::{Engine, Selection, Site, peer_requests};

peer_requests! {
    /// Returns the node's containers for a move, which can be one with `volumes`.
    POST "relocation/list" since BASE: ListMoveCandidates(volumes: bool) -> Vec<MoveCandidate>;
}

/// The ids of images on other nodes, by that node, and the name and the id of the image on this one.
pub(super) type SentImages = BTreeMap<(NodeAddr, String, String), String>;

/// Everything that a successor needs, except for the content of its images and volumes. Deputies store it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Recipe {
    pub(super) id: ContainerIdBuf,
    pub(super) name: ContainerNameBuf,
    pub(super) settings: Settings,
    /// The version of Docker's API in which the settings were requested. `None` for those of an inspection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) version: Option<ApiVersion>,
    pub(super) networks: Endpoints,
    /// Its published ports, all of them forwarded.
    pub(super) ports: Option<HomePorts>,
    pub(super) files: FileBundle,
    pub(super) uploads: Vec<Upload>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) hooks: Vec<Hook>,
    pub(super) addresses: Vec<AppAddr>,
    /// The id of its image on the node that has the recipe.
    pub(super) image: String,
    /// The same for the images that it mounts, by their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) mounted_images: BTreeMap<String, String>,
    /// The volumes that arrive before it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) volumes: Vec<Mount>,
    /// Its sidecars. In a transfer, each has its own arrival instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) sidecars: Vec<Recipe>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) crash: Option<Box<Crash>>,
}

/// What the successor of a crashed container takes over, so that a move hides neither the problem nor its cause.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Crash {
    pub(super) condition: Condition,
    pub(super) service: String,
    pub(super) log: Option<PastLog>,
}

impl Crash {
    /// Returns `None` unless this container of this node has crashed.
    pub(super) async fn of(services: &Services, id: &ContainerId) -> Option<Box<Self>> {
        let known = services.site.inventory().containers.get(id).cloned()?;
        Some(Box::new(Self {
            condition: known.crash()?,
            service: known.unit().to_string(),
            log: excerpts::of_crash(services, &known).await,
        }))
    }
}

/// The request for a successor.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Arrival {
    pub(super) recipe: Recipe,
    /// The name of the predecessor's node.
    pub(super) from: String,
}

impl Recipe {
    /// Returns the ids of its images, and of those of its sidecars.
    pub(super) fn images(&self) -> Vec<&String> {
        let own = self.mounted_images.values().chain([&self.image]);
        own.chain(self.sidecars.iter().flat_map(Self::images))
            .collect()
    }

    pub(super) fn network_names(&self) -> Vec<&String> {
        let of_sidecars = self.sidecars.iter().flat_map(Self::network_names);
        self.networks.keys().chain(of_sidecars).collect()
    }

    /// Copies its images to another node, and takes their ids there. Skips its sidecars.
    async fn send_images(
        &mut self,
        catalog: &ImageCatalog,
        target: &Engine,
        sent: &mut SentImages,
    ) -> Result<()> {
        // The target can have changed since the plan.
        if let Some(info) = catalog.site.nodes().info(target.node)
            && let Some(cause) = lacks_restriction(info, &Demands::of(&self.settings))
        {
            return Err(Error::conflict(format!("{} {cause}", target.name)));
        }
        let mut images = vec![(self.settings.image(), &mut self.image)];
        for (name, id) in &mut self.mounted_images {
            images.push((name.as_str(), id));
        }
        for (name, id) in images {
            let key = (target.node, name.to_owned(), id.clone());
            if !sent.contains_key(&key) {
                let copy = catalog.replicate(name, id, target).await?;
                sent.insert(key.clone(), copy);
            }
            id.clone_from(&sent[&key]);
        }
        Ok(())
    }
}

impl Arrival {
    /// Packs a container without data, together with its sidecars.
    ///
    /// # Errors
    /// A conflict if the container cannot leave its node. Its message is a clause about the container.
    pub(super) async fn without_data(
        services: &Services,
        inspected: Container,
        neighbours: &[Neighbour],
    ) -> Result<Self> {
        let site = &services.site;
        let pack = async |inspected: Container| match data_obstacle(&inspected) {
            Some(obstacle) => Err(Error::conflict(obstacle)),
            None => Self::checked(services, inspected, neighbours).await,
        };
        let facts = describe(site, inspected.clone(), None);
        if let Some(owner) = facts.owner(neighbours) {
            return Err(Error::conflict(format!(
                "it needs the container {} on its node",
                owner.name()
            )));
        }
        let mut arrival = pack(inspected).await?;
        for listed in Vec::from_iter(facts.sidecars(neighbours)) {
            let name = listed.name();
            let explain = |mut error: Error| {
                error.message = format!("it shares a namespace with {name}, and {}", error.message);
                error
            };
            let sidecar = pack(site.local.inspect(listed.id()).await?).await;
            let recipe = sidecar.map_err(explain)?.recipe;
            arrival.recipe.sidecars.push(recipe);
        }
        Ok(arrival)
    }

    /// Packs a container for a transfer of its volumes. Its owner and its sidecars must be among the `party`, which has ids.
    pub(super) async fn for_transfer(
        services: &Services,
        inspected: Container,
        party: &[ContainerIdBuf],
    ) -> Result<Self> {
        let (site, neighbours) = (&services.site, neighbours(services).await?);
        let facts = describe(site, inspected.clone(), None);
        let mut companions = facts.sidecars(&neighbours).chain(facts.owner(&neighbours));
        if let Some(left) = companions.find(|other| !party.iter().any(|id| id == other.id())) {
            let message = format!("it shares a namespace with {}", left.name());
            return Err(Error::conflict(message));
        }
        Self::checked(services, inspected, &neighbours).await
    }

    /// Packs a container for those that are derived from it. They lack the labels by which Compose would find them.
    pub(super) async fn for_copies(site: &Site, inspected: Container) -> Result<Self> {
        let request = stored_request(site, &inspected).await;
        let files = FileBundle::find(site, &inspected)
            .await
            .map_err(Error::conflict)?;
        let ports = inspected.labels().home_ports();
        let mut facts = describe(site, inspected, request.as_ref());
        let settings = &mut facts.settings;
        settings.set_host_name(request.as_ref().map_or("", |own| own.settings.host_name()));
        for name in [labels::CONFIG_HASH, labels::ONE_OFF] {
            settings.remove_labels(name);
        }
        Self::new(site, facts, request, (files, ports)).await
    }

    async fn checked(
        services: &Services,
        inspected: Container,
        neighbours: &[Neighbour],
    ) -> Result<Self> {
        let site = &services.site;
        let request = stored_request(site, &inspected).await;
        let facts = describe(site, inspected, request.as_ref());
        let checked = check(site, &facts, neighbours).await;
        let mut arrival =
            Self::new(site, facts, request, checked.map_err(Error::conflict)?).await?;
        arrival.recipe.crash = Crash::of(services, &arrival.recipe.id).await;
        Ok(arrival)
    }

    async fn new(
        site: &Site,
        facts: PortabilityFacts,
        request: Option<StoredRequest>,
        (mut files, ports): (FileBundle, Option<HomePorts>),
    ) -> Result<Self> {
        files.read(site).await?;
        let (inspected, settings) = (facts.inspected, facts.settings);
        let mut mounted_images = BTreeMap::new();
        for name in settings.mounted_images() {
            let id = match request.as_ref().and_then(|own| own.images.get(&name)) {
                Some(id) => id.clone(),
                None => site.local.image_id(&name).await?,
            };
            mounted_images.insert(name, id);
        }
        let recipe = Recipe {
            id: inspected.id().to_owned(),
            name: inspected.replica().to_owned(),
            version: request.and_then(|own| own.version),
            networks: settings.endpoints(),
            settings,
            ports,
            files,
            uploads: uploads::of_container(site, &inspected).await?,
            hooks: hooks::of_container(site, inspected.key()).await?,
            addresses: addresses::of_predecessor(site, &inspected),
            image: inspected.image_id().to_owned(),
            mounted_images,
            volumes: inspected.data_volumes(),
            sidecars: Vec::new(),
            crash: None,
        };
        let from = site.local.name.to_string();
        Ok(Self { recipe, from })
    }

    /// Copies the images from this node to the `target`, and returns the request with their ids there.
    ///
    /// Skips the images in `sent`, and adds the others, because the search for an image asks all nodes.
    pub(super) async fn with_images_on(
        mut self,
        services: &Services,
        target: &Engine,
        sent: &mut SentImages,
    ) -> Result<Self> {
        self.recipe
            .send_images(&services.images, target, sent)
            .await?;
        for sidecar in &mut self.recipe.sidecars {
            sidecar.send_images(&services.images, target, sent).await?;
        }
        Ok(self)
    }
}

/// Returns why an inspected container cannot leave without its data, as a clause.
fn data_obstacle(inspected: &Container) -> Option<String> {
    Some(format!("it uses {}", inspected.data().first()?))
}

/// Returns the settings of a container. The request that has created it is preferred to its inspection.
pub(super) fn requested_settings(
    inspected: &Container,
    request: Option<&StoredRequest>,
) -> Settings {
    let current = inspected.settings();
    let mut settings = request.map_or(&current, |own| &own.settings).clone();
    settings.normalize();
    settings.update_from(&current);
    settings
}

fn describe(
    site: &Site,
    inspected: Container,
    request: Option<&StoredRequest>,
) -> PortabilityFacts {
    let mut current = inspected.settings();
    let settings = requested_settings(&inspected, request);
    // The labels that a container has inherited from its image must not tie it to its node.
    current.json["Labels"] = settings.labels().0.clone();
    let refusal = request.map_or(&current, |own| &own.settings).refusal();
    PortabilityFacts {
        node: site.local.node,
        dependencies: Dependencies::of(&current),
        cluster_networks: site.cluster_networks(inspected.networks()),
        inspected,
        settings,
        refusal,
    }
}

/// Returns the files and the ports of a container that can leave with its volumes, or else why it cannot.
async fn check(
    site: &Site,
    facts: &PortabilityFacts,
    neighbours: &[Neighbour],
) -> Result<(FileBundle, Option<HomePorts>), String> {
    let ports = facts.check(neighbours)?;
    Ok((FileBundle::find(site, &facts.inspected).await?, ports))
}

/// Returns all containers of this node, except for keepers and those that count as removed.
pub(super) async fn neighbours(services: &Services) -> Result<Vec<Neighbour>> {
    let (engine, removals) = (&services.site.local, services.inventories.removals());
    let mut known = services.dependencies.lock().clone();
    let (mut started, mut all) = (BTreeMap::new(), Vec::new());
    for listed in engine.containers(Selection::All).await? {
        if listed.is_unlisted() || removals.covers(&listed) {
            continue;
        }
        let dependencies = match known.remove(listed.id()) {
            Some(dependencies) => dependencies,
            None => match engine.inspect(listed.id()).await.unless(Fault::NotFound)? {
                Some(inspected) => Arc::new(Dependencies::of(&inspected.settings())),
                None => continue,
            },
        };
        // A client can connect a container to further networks, with links, until its start.
        if listed.status() != Status::Created {
            started.insert(listed.id().to_owned(), Arc::clone(&dependencies));
        }
        all.push(Neighbour {
            listed,
            dependencies,
        });
    }
    *services.dependencies.lock() = started;
    let with_owner = |own: &Neighbour| {
        let mut others = all.iter().map(|other| &other.listed);
        let owner = others.find(|other| own.dependencies.is_sidecar_of(*other))?;
        Some((own.listed.id().to_owned(), owner.id().to_owned()))
    };
    *services.owners.lock() = all.iter().filter_map(with_owner).collect();
    Ok(all)
}

/// Handles [`ListMoveCandidates`]. It has the containers that an endpoint has created, and the others that run, or can hold a volume of those.
pub(crate) async fn move_candidates(
    services: &Services,
    with_volumes: bool,
) -> Result<Vec<MoveCandidate>> {
    let (site, neighbours) = (&services.site, neighbours(services).await?);
    let engine = &site.local;
    let (mut volumes, mut move_candidates) = (engine.volumes().await?, Vec::new());
    volumes.retain(|volume| !volume.is_shared());
    for Neighbour { listed, .. } in &neighbours {
        let has_volume = listed.mounts().iter().any(|mount| !mount.is_bind());
        let is_sidecar = services.owners.lock().contains_key(listed.id());
        if (listed.is_running() || listed.is_placed() || is_sidecar || (with_volumes && has_volume))
            && let Some(inspected) = engine.inspect(listed.id()).await.unless(Fault::NotFound)?
        {
            let data = data_obstacle(&inspected).filter(|_| !with_volumes);
            let mut movable = describe_candidate(site, inspected, &neighbours, &volumes).await;
            if let Some(data) = data.filter(|_| movable.obstacle.is_none()) {
                movable.obstacle = Some(format!("{data}, and moves only with --volumes"));
                movable.needs_volumes = true;
            }
            move_candidates.push(movable);
        }
    }
    Ok(move_candidates)
}

/// `volumes` are those that only this node has.
async fn describe_candidate(
    site: &Site,
    inspected: Container,
    neighbours: &[Neighbour],
    volumes: &[Volume],
) -> MoveCandidate {
    let request = stored_request(site, &inspected).await;
    let facts = describe(site, inspected, request.as_ref());
    let checked = check(site, &facts, neighbours).await;
    let ports = checked.as_ref().ok().and_then(|(_, ports)| ports.as_ref());
    let container = &facts.inspected;
    let (labels, mounts) = (container.labels(), container.data_volumes());
    let is_mounted = |volume: &&Volume| mounts.iter().any(|mount| mount.source == volume.name());
    let volumes = Vec::from_iter(volumes.iter().filter(is_mounted));
    let volume_obstacle = volumes.iter().find_map(|volume| {
        let (name, obstacle) = (volume.name(), volume.obstacle()?);
        Some(format!("it uses the volume {name}, which {obstacle}"))
    });
    let is_single = container.service().is_none();
    MoveCandidate {
        id: container.id().to_owned(),
        name: container.name().to_owned(),
        group: labels.get(labels::GROUP).to_owned(),
        demands: Demands::of(&container.settings()),
        is_running: container.is_running(),
        can_overlap: facts.can_overlap(ports),
        obstacle: checked.err().or(volume_obstacle),
        starts_first: requested_order(labels)
            .or((is_single || labels.membership().is_some()).then_some(false))
            .or((labels.has(labels::PROJECT) && is_public(labels)).then_some(true)),
        project: labels.get(labels::PROJECT).to_owned(),
        has_volumes: !mounts.is_empty(),
        volumes: Vec::from_iter(volumes.iter().map(|volume| volume.name().to_owned())),
        needs_volumes: false,
        is_single,
        can_be_job: facts.can_be_job(),
        owner: facts.owner(neighbours).map(|owner| owner.id().to_owned()),
        serves_own_host: container.workload().serves_own_host(),
        has_hook: hooks::can_be_lost(site, container.id(), container.key()).await == Ok(true),
    }
}
