//! Keeps containers of this node that Compose has removed, so that they can return if its command fails.
//!
//! A container that is *set aside* has the suffix [`ASIDE_SUFFIX`]. Neither lists nor inventories have it, so it counts as removed.
//! A prune can remove it. A keeper therefore has its image and its volumes, and the node creates it again if it must return.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::conventions::Suffix;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::builder::stored_request;
use super::logs::keeping;
use super::successor::Changes;
use super::{Services, revisions, spares, successor};
use crate::docker::labels::{self, ASIDE_SUFFIX};
use crate::docker::{
    Container, ContainerIdBuf, ContainerKey, ContainerKeyBuf, ContainerName, ContainerNameBuf,
    Settings,
};
use crate::error::{Error, Result};
use crate::inventory::Owner;
use crate::keepers;
use crate::model::{AnyContainer, ServiceId, means, temporary_name};
use crate::model::{Generation, Place, split_temporary_of};
use crate::transport::requests::Remove;
use crate::transport::{RemovalOptions, Selection, outlast_prunes, peer_requests};

/// The time after which a container is removed, unless its entry node has done that. A migration can delay a command for long.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(60 * 60);
/// The same for a sidecar that runs without its owner.
const ORPHAN_TIME: Duration = Duration::from_secs(60);

peer_requests! {
    /// Sets a container aside, in place of an earlier one of its `replica`. It keeps running if it does.
    POST "aside/put" since BASE: SetAside(container: ContainerIdBuf, replica: ContainerNameBuf) -> ();
    /// Gives a container that is set aside the name of its `replica` again.
    POST "aside/return" since BASE: Reinstate(container: ContainerIdBuf, replica: ContainerNameBuf) -> ();
    /// Creates a sidecar again for another `owner`, and returns its new id.
    POST "aside/rejoin" since BASE: Rejoin(container: ContainerIdBuf, owner: ContainerIdBuf) -> ContainerIdBuf;
    /// Turns a successor that has not started into one that stops first when a client starts it. Returns its new id.
    POST "aside/postpone" since BASE: Postpone(container: ContainerIdBuf, generation: Generation, owner: ContainerIdBuf) -> ContainerIdBuf;
}

/// A container that is set aside.
#[derive(Debug, Clone)]
struct Entry {
    /// Its inspection from before it was set aside, unless an earlier process has done that.
    container: Container,
    /// Since when this process knows it.
    since: Instant,
}

/// The containers that are set aside, by the ids that they had then.
#[derive(Debug, Default)]
pub(crate) struct Registry(Mutex<BTreeMap<ContainerIdBuf, Entry>>);

impl Registry {
    fn add(&self, container: Container) {
        let (id, since) = (container.id().to_owned(), Instant::now());
        self.0.lock().insert(id, Entry { container, since });
    }

    /// Returns the container that has this id, or had it before a restoration.
    fn get(&self, id: &str) -> Option<Container> {
        self.find(|own| labels::is_container_id(id) && own.has_had_id(id))
    }

    fn find(&self, is_meant: impl Fn(&Container) -> bool) -> Option<Container> {
        let all = self.0.lock();
        let mut containers = all.values().map(|entry| &entry.container);
        containers.find(|own| is_meant(own)).cloned()
    }

    /// Returns the names of their replicas.
    pub(crate) fn replicas(&self) -> Vec<String> {
        let all = self.0.lock();
        let names = all.values().map(|entry| entry.container.name());
        Vec::from_iter(names.map(|name| name.trim_end_matches(ASIDE_SUFFIX).to_owned()))
    }

    pub(super) fn containers(&self) -> Vec<Container> {
        Vec::from_iter(self.0.lock().values().map(|entry| entry.container.clone()))
    }

    /// Whether one of them has this id or key.
    pub(super) fn has(&self, reference: &str) -> bool {
        let found = self.find(|own| [own.id().as_str(), own.key().as_str()].contains(&reference));
        found.is_some()
    }

    /// Whether this is the key in the [`keeper_owner`] of one of them.
    pub(super) fn needs_keeper(&self, key: &ContainerKey) -> bool {
        (key.as_str().strip_suffix(ASIDE_SUFFIX)).is_some_and(|key| self.has(key))
    }

    /// Returns the container with this key, even if a prune has removed it. It can still return.
    pub(crate) fn by_key(&self, key: &ContainerKey) -> Option<Container> {
        self.find(|own| own.key() == key)
    }
}

/// Returns the owner of a container's keeper. It has no stored spare, so a node releases it as soon as the [`Registry`] lacks the container.
fn keeper_owner(container: &Container) -> Owner {
    let key = container.key().as_str();
    Owner::Spare(ContainerKeyBuf(format!("{key}{ASIDE_SUFFIX}")))
}

/// Adds a container to the [`Registry`], and keeps its image and its volumes. A failure of that must not fail a deploy.
async fn register(services: &Services, container: &Container) {
    services.aside.add(container.clone());
    let (owner, mounts) = (keeper_owner(container), container.data_volumes());
    let (image, volumes) = (container.image_id(), mounts.iter().map(|own| &*own.source));
    let volumes = Vec::from_iter(volumes);
    if let Err(error) = keepers::keep(&services.inventories, &owner, Some(image), volumes).await {
        tracing::warn!(%error, container = container.name().as_str(), "could not protect a container from a prune");
    }
}

async fn unregister(services: &Services, container: &Container) {
    services.aside.0.lock().remove(container.id());
    let inventories = &services.inventories;
    if keepers::release(inventories, &keeper_owner(container))
        .await
        .is_err()
    {
        inventories.spares_changed.notify_one();
    }
}

/// Handles [`SetAside`].
pub(crate) async fn set_aside(services: Arc<Services>, request: SetAside) -> Result<()> {
    let (site, inventories) = (&services.site, &services.inventories);
    let mut container = spares::inspect(site, &request.container).await?;
    let name = ContainerNameBuf(format!("{}{ASIDE_SUFFIX}", request.replica));
    if container.name() == name {
        return Ok(());
    }
    revisions::before_setting_aside(&services, container.id());
    let is_earlier =
        |own: &Container| own.name().trim_end_matches(ASIDE_SUFFIX) == request.replica.0;
    if let Some(earlier) = services.aside.find(is_earlier) {
        remove(&services, &earlier).await?;
    }
    register(&services, &container).await;
    // An inventory that has not noticed its stop yet would report it as vanished.
    if !container.data().is_empty() {
        inventories.publish_stop(container.id()).await?;
    }
    if inventories.claims.has_spare(container.key())
        && let Some(listed) = spares::give_up(inventories, container.key()).await?
        && listed.id() != container.id()
        && let Ok(restored) = site.local.inspect(listed.id()).await
    {
        services.aside.0.lock().remove(container.id());
        services.aside.add(restored.clone());
        container = restored;
    }
    let id = container.id();
    let hidden = hide(&services, &container, &name).await;
    if let Err(error) = site.local.unless_removed(id, hidden).await {
        unregister(&services, &container).await;
        return Err(error);
    }
    inventories.note_removal(id);
    inventories.publish_removal(id).await
}

/// Gives a container the `name` of one that is set aside.
async fn hide(services: &Services, container: &Container, name: &ContainerName) -> Result<()> {
    let (engine, id) = (&services.site.local, container.id());
    // After a power cut, it must not write to the volumes of its successor.
    if container.settings().outlasts_stop() {
        engine.set_restart_policy(id, None).await?;
    }
    // If a rename meets a prune, Docker can keep the name of the replica reserved.
    if !engine.lacks(id).await && engine.rename(id, name).await.is_err() {
        let removal = engine.remove_in_engine(name, RemovalOptions::FORCED);
        keeping::during_removal(services, name, None, removal).await?;
        engine.rename(id, name).await?;
    }
    Ok(())
}

/// Handles [`Reinstate`]. The container has a spare afterwards, and can have another id.
pub(crate) async fn reinstate(
    services: Arc<Services>,
    Reinstate { container, replica }: Reinstate,
) -> Result<()> {
    let (site, engine) = (&services.site, &services.site.local);
    let Some(mut earlier) = services.aside.get(&container) else {
        engine.rename(&container, &replica).await?;
        return services.inventories.publish_stop(&container).await;
    };
    // The inspection of the registry can be from after a restart of the agent, and then lacks the restart policy.
    let requested = stored_request(site, &earlier).await;
    let policy = [Some(earlier.settings()), requested.map(|own| own.settings)]
        .into_iter()
        .flatten()
        .find(Settings::has_restart_policy)
        .filter(Settings::outlasts_stop);
    if let Some(settings) = &policy {
        earlier.json["HostConfig"]["RestartPolicy"] = settings.restart_policy().clone();
    }
    let attempt = || async {
        let mut id = earlier.id().to_owned();
        if engine.lacks(&id).await {
            id = successor::recreate(site, &earlier, &replica, &Changes::default()).await?;
        } else {
            engine.rename(&id, &replica).await?;
            if policy.is_some() {
                engine.set_restart_policy(&id, policy.as_ref()).await?;
            }
        }
        services.inventories.publish_stop(&id).await?;
        // A container that exists can start without its protection.
        match engine.keep(&id).await {
            Err(error) if engine.lacks(&id).await => Err(error),
            _ => Ok(()),
        }
    };
    let reinstated = Box::pin(outlast_prunes(attempt)).await;
    unregister(&services, &earlier).await;
    reinstated
}

/// Removes a container if it is set aside, and returns whether it is.
///
/// # Errors
/// A conflict if the request comes from a prune. A prune can select the container while it goes aside or returns, because it then has its replica's name.
pub(crate) async fn discard(services: &Services, request: &Remove) -> Result<bool> {
    let Some(container) = services.aside.get(&request.container) else {
        return Ok(false);
    };
    if request.options.is_prune {
        return Err(Error::conflict("the container is part of a deploy"));
    }
    remove(services, &container).await.map(|()| true)
}

async fn remove(services: &Services, container: &Container) -> Result<()> {
    let (engine, id) = (&services.site.local, container.id());
    let removal = engine.remove_in_engine(id, RemovalOptions::FORCED);
    let removed = keeping::during_removal(services, id, Some(container), removal).await;
    engine.unless_removed(id, removed).await?;
    services.inventories.note_removal(id);
    unregister(services, container).await;
    for name in Vec::from_iter(container.covered_volumes()) {
        let _ = engine.remove_volume(name).await;
    }
    Ok(())
}

/// Handles [`Rejoin`]. An engine cannot give an existing container other namespaces.
pub(crate) async fn rejoin(
    services: Arc<Services>,
    Rejoin {
        container: id,
        owner,
    }: Rejoin,
) -> Result<ContainerIdBuf> {
    services.site.local.stop(&id).await?;
    let earlier = services.site.local.inspect(&id).await?;
    let changes = Changes {
        owner: Some(owner),
        ..Changes::default()
    };
    let new = replace(&services, &earlier, earlier.name(), &changes).await?;
    // Without the protection, it can still start.
    let _ = spares::keep(&services.inventories, &new).await;
    Ok(new)
}

/// Handles [`Postpone`]. An engine cannot give an existing container another label.
pub(crate) async fn postpone(services: Arc<Services>, request: Postpone) -> Result<ContainerIdBuf> {
    let earlier = services.site.local.inspect(&request.container).await?;
    let replica = split_temporary_of(earlier.name(), earlier.labels())
        .map_or(earlier.name().as_str(), |(_, replica)| replica);
    let changes = Changes {
        owner: Some(request.owner).filter(|id| !id.is_empty()),
        labels: [(labels::GENERATION.to_owned(), request.generation.to_label())].into(),
    };
    replace(
        &services,
        &earlier,
        &ContainerNameBuf(Suffix::Next.append(replica, earlier.key().as_str())),
        &changes,
    )
    .await
}

/// Creates a container that does not run again, and removes the earlier one.
async fn replace(
    services: &Services,
    earlier: &Container,
    name: &ContainerName,
    changes: &Changes,
) -> Result<ContainerIdBuf> {
    let (site, engine, id) = (&services.site, &services.site.local, earlier.id());
    spares::give_up(&services.inventories, earlier.key()).await?;
    let (replica, _) = Place::of(name, earlier.labels(), false);
    let temporary = temporary_name(id, ContainerName::new(replica));
    let new = successor::recreate(site, earlier, &temporary, changes).await?;
    let removal = engine.remove_in_engine(id, RemovalOptions::PLAIN);
    if let Err(error) = keeping::during_removal(services, id, None, removal).await {
        // A client has started it meanwhile.
        let _ = engine.remove_in_engine(&new, RemovalOptions::PLAIN).await;
        return Err(error);
    }
    engine.rename(&new, name).await?;
    services.inventories.refresh_containers(&[id, &new]).await?;
    Ok(new)
}

/// Finds the containers that an earlier process has set aside.
pub(super) async fn resume(services: &Services) -> Result<()> {
    let (engine, filter) = (&services.site.local, [labels::PROJECT.to_owned()]);
    for listed in engine.containers(Selection::Labels(&filter)).await? {
        if listed.labels().mark_aside(listed.name()) {
            register(services, &engine.inspect(listed.id()).await?).await;
        }
    }
    Ok(())
}

/// Removes the containers that cannot return: their time is over, their service is gone, or they run for an owner that does not.
pub(crate) async fn remove_obsolete(services: &Services) {
    let nodes = services.site.nodes();
    let is_obsolete = |Entry {
                           container: own,
                           since,
                       }: &&Entry| {
        let service = ServiceId::declared(own.labels());
        let has_owner = |owner: &str| {
            nodes
                .containers()
                .any(|known| known.is_running && means(owner, known))
        };
        since.elapsed() >= MAX_AGE
            || (!nodes.containers().any(|known| known.service() == service)
                // A prune can have just removed its successor.
                && service.is_none_or(|name| !services.inventories.desired(&name).exists()))
            || (own.is_running()
                && since.elapsed() >= ORPHAN_TIME
                && !own.settings().owner().is_some_and(has_owner))
    };
    let obsolete = Vec::from_iter(
        services
            .aside
            .0
            .lock()
            .values()
            .filter(is_obsolete)
            .cloned(),
    );
    for entry in obsolete {
        let _ = remove(services, &entry.container).await;
    }
}
