//! Asks all engines for the facts that the placement of a new container needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{join_all, try_join_all};
use tokio::time::Instant;

use super::replacement::groups;
use super::{Services, addresses, homes};
use crate::decisions::creation::{self, Plan};
use crate::decisions::placed::{Creation, PlacedContainer};
use crate::decisions::placement::Tie;
use crate::decisions::request::ContainerRequest;
use crate::decisions::survey::{ResolvedTie, Survey};
use crate::docker::{Container, ContainerKey, ContainerKeyBuf, Status};
use crate::error::{Fault, Optional, Result};
use crate::files::{self, FileBundle, paths};
use crate::images::{ClusterImage, missing_image, require, resolve};
use crate::inventory::{Found, Inventories};
use crate::model::{AnyContainer, Dependencies, aliases_of};
use crate::networks::LocalNetwork;
use crate::transport::{Node, Nodes, Selection};
use crate::volumes::{VolumeLocation, location};

/// A survey, with the connections that the creation of its container needs.
#[derive(Debug)]
pub(super) struct LiveSurvey {
    pub(super) facts: Survey,
    pub(super) nodes: Arc<Nodes>,
    pub(super) image: ClusterImage,
    pub(super) mounted_images: BTreeMap<String, ClusterImage>,
    pub(super) volumes: Vec<VolumeLocation>,
    pub(super) last_copies: Option<FileBundle>,
}

impl LiveSurvey {
    /// Calls [`creation::plan`], and adds the container to the `creations`. The result avoids the nodes that have failed in earlier attempts.
    pub(super) fn plan(&self, creations: &mut Vec<Creation>, key: &ContainerKey) -> Result<Plan> {
        let obstacle = |node: &Node| Some((node.address, self.image.obstacle(node)?));
        let obstacles = self.nodes.iter().filter_map(obstacle).collect();
        let plan = creation::plan(&self.facts, &obstacles, creations, key)?;
        creations.push(Creation {
            placed: plan.placed.clone(),
            aliases: aliases_of(&plan.settings, plan.replica(), ""),
            completed: None,
        });
        Ok(plan)
    }
}

/// `image` is the result of an earlier lookup of its image. The `last_copies` replace the files of this host.
///
/// # Errors
/// If the name is in use, an image is missing, or something that the container uses is on an unreachable node.
pub(super) async fn take(
    services: &Services,
    request: &Arc<ContainerRequest>,
    image: Option<ClusterImage>,
    last_copies: Option<&FileBundle>,
) -> Result<LiveSurvey> {
    let (site, inventories) = (&*services.site, &*services.inventories);
    let (started, nodes, mounts) = (Instant::now(), site.nodes(), request.paths());
    let names = request.volumes().into_iter();
    let volumes = Vec::from_iter(names.map(|name| location::find(inventories, name)));
    let paths = Vec::from_iter(mounts.iter().map(|mount| paths::find(site, mount)));
    let find_predecessor = async { inventories.find(request.predecessor.as_ref()?).await.ok() };
    let find_image = async {
        match image {
            None => resolve(&services.images, request.settings.image()).await,
            image => Ok(image),
        }
    };
    let infallible =
        async { tokio::join!(join_all(paths), find_predecessor, site.cluster.nodes()) };
    let (image, (), placed_containers, volumes, ties, (mut paths, predecessor, statuses)) = tokio::try_join!(
        find_image,
        inventories.check_name_is_free(&request.name),
        find_placed(inventories, request),
        try_join_all(volumes),
        resolve_ties(inventories, &request.dependencies),
        async { Ok(infallible.await) },
    )?;
    let mut image = image.ok_or_else(|| missing_image(request.settings.image()))?;
    if !request.is_restored {
        image.check_is_latest()?;
    }
    image.request_platform(request.parameters.query.get("platform"))?;
    let mut mounted_images = BTreeMap::new();
    for name in request.settings.mounted_images() {
        let mounted = require(&services.images, &name).await?;
        if !request.is_restored {
            mounted.check_is_latest()?;
        }
        mounted_images.insert(name, mounted);
    }
    let has_new_volume = volumes.iter().any(VolumeLocation::is_new);
    let former_addresses = predecessor
        .as_ref()
        .map(|old| addresses::of_predecessor(site, old.container()));
    let files = match last_copies {
        Some(copies) => {
            for location in &mut paths {
                location.is_on_entry_node |= copies.has(location.path.as_ref());
            }
            copies.describe(&mounts)
        }
        None => files::survey::examine(site, request.labels(), mounts, has_new_volume).await,
    };
    let facts = Survey {
        request: Arc::clone(request),
        entry: site.local.node,
        socket: site.config.socket.clone(),
        started: started.into_std(),
        nodes: nodes.snapshot(),
        unreachable: image.unreachable.clone(),
        statuses: statuses?,
        files,
        file_source: last_copies.map_or(site.local.node, |copies| copies.source),
        applications: site.cluster.applications(),
        removals: inventories.removals(),
        placed_containers,
        image: image.facts(),
        mounted_images: mounted_images
            .iter()
            .map(|(name, image)| (name.clone(), image.facts()))
            .collect(),
        volumes: volumes.iter().map(VolumeLocation::snapshot).collect(),
        paths,
        cluster_networks: site.cluster_networks(&request.dependencies.networks),
        ties,
        former_addresses: former_addresses.unwrap_or_default(),
        replaces_leader: (predecessor.as_ref())
            .is_some_and(|old| groups::leads(site, old.container())),
        predecessor: predecessor.map(Found::snapshot),
    };
    Ok(LiveSurvey {
        facts,
        nodes,
        image,
        mounted_images,
        volumes,
        last_copies: last_copies.cloned(),
    })
}

/// Returns the containers of all nodes by their keys, with the home nodes after all handovers.
async fn find_placed(
    inventories: &Inventories,
    request: &ContainerRequest,
) -> Result<BTreeMap<ContainerKeyBuf, PlacedContainer>> {
    let (nodes, removals) = (inventories.site.nodes(), inventories.removals());
    let known = PlacedContainer::all(&nodes, &removals, |id| request.replaces(id)).into_iter();
    let mut all = BTreeMap::from_iter(known.map(|placed| (placed.key.clone(), placed)));
    // Engines are slow to list many containers, and only ports need their current state.
    let lists = match request.ports.is_empty() {
        true => Vec::new(),
        false => nodes.list(Selection::All).await?.found,
    };
    for (engine, list) in lists {
        let known = BTreeMap::from_iter(all.extract_if(.., |_, placed| placed.node == engine.node));
        let exists = |listed: &&Container| !listed.is_unlisted() && !removals.covers(*listed);
        for listed in list.iter().filter(exists) {
            let mut placed =
                PlacedContainer::new(engine.node, listed.key(), listed.name(), listed.labels());
            placed.is_replaced = request.replaces(listed.id());
            placed.is_active = listed.status() != Status::Ended;
            let summary = known.get(listed.key());
            placed.volumes = summary.map(|it| it.volumes.clone()).unwrap_or_default();
            if !placed.group.is_empty() || summary.is_some() {
                all.insert(placed.key.clone(), placed);
            }
        }
    }
    let is_in_project = |other: &&mut PlacedContainer| other.project == request.project;
    for placed in all.values_mut().filter(is_in_project) {
        let current = |home| homes::current(&inventories.site.cluster, home, &placed.key);
        placed.project_home = placed.project_home.map(current);
        placed.port_home = placed.port_home.map(current);
    }
    Ok(all)
}

/// Returns the ties to networks and containers. Missing ones are left to the engine, which has the usual error.
async fn resolve_ties(
    inventories: &Inventories,
    dependencies: &Dependencies,
) -> Result<Vec<ResolvedTie>> {
    let (nodes, mut ties) = (inventories.site.nodes(), Vec::new());
    for name in &dependencies.networks {
        let (holders, cause) = if inventories.site.is_cluster_network(name) {
            // Podman cannot use the network driver.
            let dockers = nodes.iter().filter(|node| !node.is(|info| info.is_podman));
            (dockers.map(|node| node.address).collect(), None)
        } else {
            let network = LocalNetwork::find(&nodes, name).await?;
            let kind = match network.bridge_feature {
                Some(feature) => format!("a bridge of that node with {feature}"),
                None => "which not all nodes have".to_owned(),
            };
            let cause = format!("uses the network {name}, {kind}");
            (network.nodes, Some(cause))
        };
        if (1..nodes.by_address.len()).contains(&holders.len()) {
            let tie = Tie::new(format!("the network {name}"), holders);
            ties.push(ResolvedTie::new(tie, cause));
        }
    }
    for reference in Vec::from_iter(dependencies.references()) {
        let found = inventories.find(reference).await.unless(Fault::NotFound)?;
        if let Some(found) = found.filter(|found| dependencies.needs(reference, found.container()))
        {
            let object = format!("the container {}", found.container().name());
            let tie = Tie::new(object.clone(), [found.into_engine()?.node].into());
            ties.push(ResolvedTie::new(tie, Some(format!("needs {object}"))));
        }
    }
    Ok(ties)
}
