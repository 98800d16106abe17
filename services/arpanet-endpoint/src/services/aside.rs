//! Keeps containers of this node that Compose has removed, so that they can return if its command fails.
//!
//! A container that is *set aside* has the suffix [`ASIDE_SUFFIX`]. Neither lists nor inventories have it, so it counts as removed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::conventions::Suffix;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::builder::stored_request;
use super::successor::Changes;
use super::{Services, revisions, spares, successor};
use crate::docker::labels::{self, ASIDE_SUFFIX};
use crate::docker::{Container, ContainerIdBuf, ContainerName, ContainerNameBuf, Settings};
use crate::error::{Fault, Optional, Result};
use crate::model::{AnyContainer, ServiceId, means, temporary_name};
use crate::model::{Generation, Place, split_temporary_of};
use crate::transport::{RemovalOptions, Selection, peer_requests};

/// The time after which a container is removed, unless its entry node has done that. A migration can delay a command for long.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(60 * 60);
/// The same for a sidecar that runs without its owner.
const ORPHAN_TIME: Duration = Duration::from_secs(60);

peer_requests! {
    /// Sets a container aside, in place of an earlier one of its `replica`. It keeps running if it does.
    POST "aside/put" since KEEPERS: SetAside(container: ContainerIdBuf, replica: ContainerNameBuf) -> ();
    /// Gives a container that is set aside the name of its `replica` again.
    POST "aside/return" since KEEPERS: Reinstate(container: ContainerIdBuf, replica: ContainerNameBuf) -> ();
    /// Creates a sidecar again for another `owner`, and returns its new id.
    POST "aside/rejoin" since KEEPERS: Rejoin(container: ContainerIdBuf, owner: ContainerIdBuf) -> ContainerIdBuf;
    /// Turns a successor that has not started into one that stops first when a client starts it. Returns its new id.
    POST "aside/postpone" since DESIRED_STATE: Postpone(container: ContainerIdBuf, generation: Generation, owner: ContainerIdBuf) -> ContainerIdBuf;
}

/// The inspections of the containers that are set aside, and since when this process knows them, by their ids.
#[derive(Debug, Default)]
pub(crate) struct Registry(Mutex<BTreeMap<ContainerIdBuf, (Container, Instant)>>);

impl Registry {
    fn add(&self, container: Container) {
        self.0
            .lock()
            .insert(container.id().to_owned(), (container, Instant::now()));
    }

    /// Returns the names of their replicas.
    pub(crate) fn replicas(&self) -> Vec<String> {
        let all = self.0.lock();
        all.values()
            .map(|(own, _)| own.name().trim_end_matches(ASIDE_SUFFIX).to_owned())
            .collect()
    }

    /// Whether one of them has this id or key.
    pub(super) fn has(&self, reference: &str) -> bool {
        self.0
            .lock()
            .values()
            .any(|(own, _)| [own.id().as_str(), own.key().as_str()].contains(&reference))
    }
}

/// Handles [`SetAside`].
pub(crate) async fn set_aside(services: Arc<Services>, request: SetAside) -> Result<()> {
    let (engine, inventories) = (&services.site.local, &services.inventories);
    let container = engine.inspect(&request.container).await?;
    let id = container.id();
    let name = ContainerNameBuf(format!("{}{ASIDE_SUFFIX}", request.replica));
    if container.name() == name {
        return Ok(());
    }
    revisions::before_setting_aside(&services, id).await;
    if inventories.claims.has_spare(container.key()) {
        spares::give_up(inventories, container.key()).await?;
    }
    // After a power cut, it must not write to the volumes of its successor.
    if container.settings().outlasts_stop() {
        engine.set_restart_policy(id, None).await?;
    }
    // An inventory that has not noticed its stop yet would report it as vanished.
    if !container.data().is_empty() {
        inventories.publish_stop(id).await?;
    }
    if engine.rename(id, &name).await.is_err() {
        engine
            .remove_in_engine(&name, RemovalOptions::FORCED)
            .await?;
        engine.rename(id, &name).await?;
    }
    services.aside.add(container.clone());
    inventories.note_removal(id);
    inventories.publish_removal(id).await
}

/// Handles [`Reinstate`].
pub(crate) async fn reinstate(
    services: Arc<Services>,
    Reinstate { container, replica }: Reinstate,
) -> Result<()> {
    let (site, engine) = (&services.site, &services.site.local);
    engine.rename(&container, &replica).await?;
    // The inspection of the registry can be from after a restart of the agent, and then lacks the restart policy.
    let earlier = services
        .aside
        .0
        .lock()
        .get(&container)
        .map(|(own, _)| own.clone())
        .unwrap_or_default();
    let requested = stored_request(site, &earlier)
        .await
        .map(|request| request.settings);
    if let Some(settings) = [Some(earlier.settings()), requested]
        .into_iter()
        .flatten()
        .find(Settings::has_restart_policy)
        .filter(Settings::outlasts_stop)
    {
        engine
            .set_restart_policy(&container, Some(&settings))
            .await?;
    }
    let refreshed = services.inventories.publish_stop(&container).await;
    services.aside.0.lock().remove(&container);
    refreshed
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
    replace(&services, &earlier, earlier.name(), &changes).await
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
    if let Err(error) = engine.remove_in_engine(id, RemovalOptions::PLAIN).await {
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
            services.aside.add(engine.inspect(listed.id()).await?);
        }
    }
    Ok(())
}

/// Removes the containers that cannot return: their time is over, their service is gone, or they run for an owner that does not.
pub(crate) async fn remove_obsolete(services: &Services) {
    let (engine, nodes) = (&services.site.local, services.site.nodes());
    let is_obsolete = |(own, since): &&(Container, Instant)| {
        let service = ServiceId::declared(own.labels());
        let has_owner = |owner: &str| {
            nodes
                .containers()
                .any(|known| known.is_running && means(owner, known))
        };
        since.elapsed() >= MAX_AGE
            || !nodes.containers().any(|known| known.service() == service)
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
            .map(|(own, _)| own.id().to_owned()),
    );
    for id in obsolete {
        if (engine.remove_in_engine(&id, RemovalOptions::FORCED).await)
            .unless(Fault::NotFound)
            .is_ok()
        {
            services.aside.0.lock().remove(&id);
        }
    }
}
