//! Asks all engines for the facts that the placement of a new container needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{join_all, try_join_all};
use tokio::time::Instant;

use super::{Services, addresses, homes};
use crate::decisions::occupants::Occupant;
use crate::decisions::placement::Tie;
use crate::decisions::request::ContainerRequest;
use crate::decisions::survey::{ResolvedTie, Survey};
use crate::docker::{Container, Status};
use crate::error::{Fault, Optional, Result};
use crate::files::ProjectFiles;
use crate::files::paths::PathLocation;
use crate::images::{ClusterImage, missing_image, require, resolve};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, Dependencies};
use crate::networks::LocalNetwork;
use crate::transport::Selection;
use crate::volumes::VolumeLocation;

/// `image` is the result of an earlier lookup of its image.
///
/// # Errors
/// If the name is in use, an image is missing, or something that the container uses is on an unreachable node.
pub(super) async fn take(
    services: &Services,
    request: &Arc<ContainerRequest>,
    image: Option<ClusterImage>,
) -> Result<Survey> {
    let (site, inventories) = (&*services.site, &*services.inventories);
    let (started, nodes, mounts) = (Instant::now(), site.nodes(), request.paths());
    let names = request.volumes().into_iter();
    let volumes = Vec::from_iter(names.map(|name| VolumeLocation::find(inventories, name)));
    let paths = Vec::from_iter(mounts.iter().map(|mount| PathLocation::find(site, mount)));
    let find_predecessor = async { inventories.find(request.predecessor.as_ref()?).await.ok() };
    let find_image = async {
        match image {
            None => resolve(&services.images, request.settings.image()).await,
            image => Ok(image),
        }
    };
    let infallible =
        async { tokio::join!(join_all(paths), find_predecessor, site.cluster.nodes()) };
    let (image, (), occupants, volumes, ties, (paths, predecessor, statuses)) = tokio::try_join!(
        find_image,
        inventories.check_name_is_free(&request.name),
        find_occupants(inventories, request),
        try_join_all(volumes),
        resolve_ties(inventories, &request.dependencies),
        async { Ok(infallible.await) },
    )?;
    let mut image = image.ok_or_else(|| missing_image(request.settings.image()))?;
    image.request_platform(request.parameters.query.get("platform"))?;
    let mut mounted_images = BTreeMap::new();
    for name in request.settings.mounted_images() {
        mounted_images.insert(name.clone(), require(&services.images, &name).await?);
    }
    let has_new_volume = volumes.iter().any(VolumeLocation::is_new);
    let former_addresses = predecessor
        .as_ref()
        .map(|old| addresses::of_predecessor(site, old.container()));
    Ok(Survey {
        request: Arc::clone(request),
        entry: site.local.node,
        socket: site.config.socket.clone(),
        started,
        nodes,
        statuses: statuses?,
        files: ProjectFiles::survey(site, request.labels(), mounts, has_new_volume).await,
        applications: site.cluster.applications(),
        removals: inventories.removals(),
        occupants,
        image,
        mounted_images,
        volumes,
        paths,
        cluster_networks: site.cluster_networks(&request.dependencies.networks),
        ties,
        former_addresses: former_addresses.unwrap_or_default(),
        predecessor,
    })
}

/// Returns the containers of all nodes by their keys, with the home nodes after all handovers.
async fn find_occupants(
    inventories: &Inventories,
    request: &ContainerRequest,
) -> Result<BTreeMap<String, Occupant>> {
    let (nodes, removals) = (inventories.site.nodes(), inventories.removals());
    let known = Occupant::all(&nodes, &removals, |id| request.replaces(id)).into_iter();
    let mut all = BTreeMap::from_iter(known.map(|occupant| (occupant.key.clone(), occupant)));
    // Engines are slow to list many containers, and only ports need their current state.
    let lists = match request.ports.is_empty() {
        true => Vec::new(),
        false => nodes.list(Selection::All).await?.found,
    };
    for (engine, list) in lists {
        let known =
            BTreeMap::from_iter(all.extract_if(.., |_, occupant| occupant.node == engine.node));
        let exists = |listed: &&Container| !listed.is_unlisted() && !removals.covers(*listed);
        for listed in list.iter().filter(exists) {
            let mut occupant =
                Occupant::new(engine.node, listed.key(), listed.name(), listed.labels());
            occupant.is_replaced = request.replaces(listed.id());
            occupant.is_active = listed.status() != Status::Ended;
            occupant.volumes.extend(
                known
                    .get(listed.key())
                    .into_iter()
                    .flat_map(|old| old.volumes.clone()),
            );
            if !occupant.group.is_empty() || known.contains_key(listed.key()) {
                all.insert(occupant.key.clone(), occupant);
            }
        }
    }
    let is_in_project = |other: &&mut Occupant| other.project == request.project;
    for occupant in all.values_mut().filter(is_in_project) {
        let current = |home| homes::current(&inventories.site.cluster, home, &occupant.key);
        occupant.project_home = occupant.project_home.map(current);
        occupant.port_home = occupant.port_home.map(current);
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
