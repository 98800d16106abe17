//! Creates a container on this node that stands for an earlier one: for one of another node, or for one that a prune has removed.

use std::collections::BTreeMap;
use std::path::PathBuf;

use arpanet_core::label;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::builder::{Blueprint, Purpose};
use super::logs::excerpts;
use super::recipe::{Arrival, Recipe};
use super::{Services, homes, hooks};
use crate::docker::mounts::is_agent_socket;
use crate::docker::{
    Container, ContainerId, ContainerIdBuf, ContainerKeyBuf, ContainerName, Settings, Status,
    is_anonymous, is_docker_socket, labels,
};
use crate::error::Result;
use crate::files::copies::{self, CopiedFiles};
use crate::files::uploads;
use crate::model::{AnyContainer, Generation, OriginalRequest, Stamp, policy, temporary_name};
use crate::model::{ContainerSummary, UrlClaim, Workload};
use crate::transport::{Engine, Parameters, RemovalOptions, Site, peer_requests, retry_if_missing};

/// The earliest ids that a restored container keeps, beside the latest one. The label must fit into its summary.
const MAX_FORMER_IDS: usize = 8;

peer_requests! {
    /// Creates the successor of a container without data, and returns its id.
    POST "relocation/receive" since BASE: Receive(generation: Generation; arrival: Arrival) -> ContainerIdBuf;
}

/// The settings that only the successor has.
#[derive(Debug)]
pub(crate) struct Successor<'a> {
    pub(super) key: ContainerKeyBuf,
    pub(super) generation: Generation,
    /// The engine would fill these from the image, and change their owner.
    pub(super) empty_volumes: &'a [&'a str],
}

impl Successor<'_> {
    pub(crate) fn new(generation: Generation) -> Self {
        Self {
            key: labels::new_key(),
            generation,
            empty_volumes: &[],
        }
    }

    /// Returns the id of the successor. It and its sidecars have temporary names, and are removed after a minute unless they get others.
    pub(crate) async fn create(
        self,
        services: &Services,
        arrival: Arrival,
    ) -> Result<ContainerIdBuf> {
        let Arrival { mut recipe, from } = arrival;
        let (nodes, recipes) = (services.site.nodes(), std::mem::take(&mut recipe.sidecars));
        let sidecars = Vec::from_iter(recipes.into_iter().map(|sidecar| {
            let service = nodes.container(&sidecar.id).map(|(_, known)| known.unit());
            let is_member = |known: &&ContainerSummary| Some(known.unit()) == service;
            let members = nodes.containers().filter(is_member);
            let earlier = members.filter_map(AnyContainer::generation);
            let generation = Generation::after(earlier, self.generation.order);
            (Self::new(generation), sidecar)
        }));
        let keys = Vec::from_iter(sidecars.iter().map(|(sidecar, _)| sidecar.key.clone()));
        let id = self.create_one(services, recipe, &from, keys).await?;
        for (sidecar, mut recipe) in sidecars {
            recipe.settings.set_owner(&id);
            sidecar
                .create_one(services, recipe, &from, Vec::new())
                .await?;
        }
        Ok(id)
    }

    async fn create_one(
        self,
        services: &Services,
        mut recipe: Recipe,
        from: &str,
        sidecars: Vec<ContainerKeyBuf>,
    ) -> Result<ContainerIdBuf> {
        let (site, engine) = (&*services.site, &services.site.local);
        hooks::schedule(site, &self.key, recipe.hooks.clone()).await?;
        let files = recipe.files.install(&services.copies, &self.key).await?;
        let mut settings = recipe.settings.clone();
        let mut stamp = self.stamp(site, &recipe, from);
        let serves_own_host = Workload::of(recipe.settings.labels()).serves_own_host();
        stamp.sidecars = sidecars;
        if let Some(crash) = recipe.crash.take() {
            if let Some(log) = crash.log {
                excerpts::store_crash(services, &crash.service, log).await;
            }
            stamp.crash = Some(crash.condition);
        }
        stamp.files = files.iter().map(CopiedFiles::to_label).collect();
        settings.set_endpoints(recipe.networks.clone());
        let original = &mut stamp.original;
        let mounted = &recipe.files.mounted;
        replace_mounts(site, &mut settings, original, mounted, files.as_ref());
        for mount in &recipe.volumes {
            settings.pin_volume(mount, self.empty_volumes.contains(&mount.source.as_str()));
        }
        pin_image(engine, &mut settings, original, &recipe.image).await;
        for (name, id) in &recipe.mounted_images {
            if engine.image_id(name).await.as_ref() != Ok(id) {
                settings.rename_mounted_image(name, id);
            }
        }
        // Programs such as RabbitMQ name their data by the host name. A stored recipe can lack the default one.
        let short_id = format!("{:.12}", recipe.id);
        if settings.host_name().is_empty() && !settings.shares_network() && !serves_own_host {
            settings.set_host_name(&short_id);
        }
        let earlier_ids = recipe.settings.labels().get(labels::FORMER_IDS);
        let mut ids = earlier_ids.split(',').chain([&*short_id]);
        let former_id = ids.find(|id| settings.host_name() == *id);
        stamp.former_id = former_id.unwrap_or_default().to_owned();
        if serves_own_host {
            stamp.bound.extend(recipe.settings.labels().bound_ports());
        } else if !settings.bindings().is_empty() {
            let bindings = settings.replace_bindings(&[]);
            if stamp.original.ports.is_null() {
                stamp.original.ports = bindings;
            }
        }
        stamp.apply(&mut settings);

        let name = temporary_name(&recipe.id, &recipe.name);
        // An interrupted attempt can have left a container with this name.
        let mut options = RemovalOptions::PLAIN;
        options.with_volumes = recipe.volumes.is_empty();
        let _ = engine.remove(&name, options).await;
        let blueprint = Blueprint {
            purpose: Purpose::Succession,
            name: &name,
            parameters: &site.parameters_for(recipe.version),
            settings: &settings,
            image: None,
            uploads: &recipe.uploads,
        };
        let created = retry_if_missing(|| blueprint.build(site, engine)).await;
        if let Some(files) = &files {
            copies::settle(engine, files).await;
        }
        Ok(created?.id().to_owned())
    }

    fn stamp(&self, site: &Site, recipe: &Recipe, from: &str) -> Stamp {
        let (labels, node) = (recipe.settings.labels(), &site.local.name);
        let current = |home| homes::current(&site.cluster, home, labels.key());
        let mut published = recipe.ports.clone();
        if let Some(ports) = &mut published {
            ports.home = current(ports.home);
        }
        Stamp {
            key: self.key.clone(),
            replica: recipe.name.to_string(),
            node: node.to_string(),
            reason: format!("{node} {}", Workload::of(labels).reason_for_arrival(from)),
            group: labels.get(labels::GROUP).to_owned(),
            family: labels.get(labels::ORIGINAL).to_owned(),
            project_home: labels.parse(labels::HOME).map(current),
            generation: Some(self.generation),
            former_addresses: recipe.addresses.clone(),
            original: OriginalRequest::of(labels),
            published,
            ports_of: labels.get(label::PORTS_OF).to_owned(),
            urls: UrlClaim::of(labels),
            ..Stamp::default()
        }
    }
}

/// The differences between a container and the one that [stands for it](recreate).
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Changes {
    /// The id of its owner, if it is a sidecar that gets another one.
    pub(crate) owner: Option<ContainerIdBuf>,
    pub(crate) labels: BTreeMap<String, String>,
}

/// Creates an inspected container of this node again, with its volumes, and returns its new id. Clients can still use the earlier one, unless it gets another key.
pub(super) async fn recreate(
    site: &Site,
    spare: &Container,
    name: &ContainerName,
    changes: &Changes,
) -> Result<ContainerIdBuf> {
    let (mut settings, mut original) = (spare.settings(), OriginalRequest::of(spare.labels()));
    let new_owner = changes.owner.as_deref().map(ContainerId::as_str);
    if let Some(owner) = new_owner.or(settings.owner()).map(str::to_owned) {
        settings.set_owner(&owner);
    }
    for (name, value) in &changes.labels {
        settings.set_label(name, value);
    }
    // The label of a container that has run describes an earlier crash.
    if spare.status() != Status::Created {
        settings.remove_labels(labels::CRASH);
    }
    if let Some(crash) =
        (site.inventory().containers.get(spare.id())).and_then(ContainerSummary::crash)
    {
        settings.set_label(labels::CRASH, json!(crash).to_string());
    }
    for mount in spare.data_volumes() {
        settings.pin_volume(&mount, true);
    }
    if pin_image(&site.local, &mut settings, &mut original, spare.image_id()).await {
        settings.set_label(labels::REQUEST, original.into_label(spare.key()));
    }
    let mut ids = Vec::from_iter(spare.labels().former_ids());
    // Clients know the host name, the id from the creation, or a recent one. So an id from the middle is dropped.
    if ids.len() > MAX_FORMER_IDS {
        ids.remove(MAX_FORMER_IDS / 2);
    }
    let short_id = spare.id().get(..12);
    ids.extend(short_id.filter(|id| settings.host_name() == *id));
    ids.push(spare.id());
    // With another key, it runs beside the earlier container, and a removal of that one must not find it.
    if settings.labels().key() != spare.key() {
        ids.retain(|id| !labels::is_container_id(id));
    }
    settings.set_label(labels::FORMER_IDS, ids.join(","));
    let hooks = hooks::of_container(site, spare.key()).await?;
    hooks::schedule(site, settings.labels().key(), hooks).await?;
    let blueprint = Blueprint {
        purpose: Purpose::Restoration,
        name,
        parameters: &Parameters::default(),
        settings: &settings,
        image: None,
        uploads: &uploads::stored(site, spare.id()).await?,
    };
    Ok(blueprint.build(site, &site.local).await?.id().to_owned())
}

/// Makes the settings name the image by its id, if its name has another meaning on the engine. Returns whether it has done so.
async fn pin_image(
    engine: &Engine,
    settings: &mut Settings,
    original: &mut OriginalRequest,
    id: &str,
) -> bool {
    let has_moved = engine.image_id(settings.image()).await.as_deref() != Ok(id);
    if has_moved {
        original.image.get_or_insert(settings.image().to_owned());
        settings.set_image(id);
    }
    has_moved
}

/// Gives the container the endpoint of this node, new anonymous volumes, and these copies in place of the `mounted` paths.
fn replace_mounts(
    site: &Site,
    settings: &mut Settings,
    original: &mut OriginalRequest,
    mounted: &[PathBuf],
    files: Option<&CopiedFiles>,
) {
    for mount in settings.mounts() {
        if is_anonymous(&mount.source) {
            settings.renew_volume(&mount.source);
        }
    }
    if !original.restricted_sockets.is_empty() {
        let access = policy::restricted_access(settings.labels());
        settings.restrict_sockets(
            access.and_then(|access| site.config.restricted_sockets.get(&access)),
        );
    }
    let replaced = settings.replace_sources(|mount| {
        let new =
            match is_docker_socket(&mount.source) && original.sources.contains_key(&mount.target) {
                true => site.config.socket.clone(),
                false if is_agent_socket(&mount.source) => site.config.agent_socket(),
                false => files?.copy_of(&mount.source, mounted, &copies::directory(site))?,
            };
        Some(new.to_string_lossy().into_owned())
    });
    for (target, source) in replaced {
        original.sources.entry(target).or_insert(source);
    }
}
