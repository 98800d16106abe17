//! The node that volumes leave. It decides the outcome, and completes it after any restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::passes::Passes;
use super::{
    BeginTransfer, Install, MeasureDisk, Reservation, Reserve, Shipment, Started, whole_copy,
};
use crate::docker::{Container, ContainerIdBuf, ContainerKey, ContainerNameBuf, labels};
use crate::error::{Error, Fault, Optional, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, Disk, Transfer};
use crate::services::recipe::{Arrival, Crash, Recipe};
use crate::services::relocation::members;
use crate::services::removals::STUCK_TIME;
use crate::services::{Services, spares, start};
use crate::transport::store::{self, Stored};
use crate::transport::{
    ClusterLock, Engine, RemovalOptions, Reporter, Site, Streamed, outlast_prunes,
};
use crate::volumes::disk::{self, LocalVolume};
use crate::volumes::{Usage, archive, location};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// After this time without an answer of the target, the client gets an error. The transfer continues.
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Phase {
    /// After an interruption, the containers start here again.
    Copying,
    /// Only the target's refusal or removal can undo it.
    Committed,
    /// The target has the data, and the volumes here are being deleted.
    Delivered,
}

/// The stored intent.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Departure {
    phase: Phase,
    shipment: Shipment,
    /// The state of each volume at the start of its last pass.
    usages: BTreeMap<String, Usage>,
}

/// Handles [`BeginTransfer`]. The move continues without the client.
pub(crate) fn begin(services: &Arc<Services>, request: BeginTransfer) -> Streamed {
    let ((client, reply), shared) = (Reporter::new(), Arc::clone(services));
    services.site.spawn(async move {
        let nodes = shared.site.nodes();
        let run = async {
            let target = nodes.live_engine(request.node)?;
            let mut departure = Departure::prepare(&shared, &request.container, target).await?;
            let failure = departure.copy(&shared, target, &client).await.err();
            departure
                .conclude(&shared.inventories, failure, Some(&client))
                .await
        };
        client.end(run.await).await;
    });
    reply
}

/// Completes the transfers of an earlier process in the background.
pub(crate) async fn resume(inventories: &Arc<Inventories>) {
    let site = &inventories.site;
    for id in store::list(site, Stored::Departure, None).await {
        match store::read::<Departure>(site, Stored::Departure, &id).await {
            Ok(Some(mut departure)) => {
                let shared = Arc::clone(inventories);
                site.spawn(async move {
                    departure.restore_spares(&shared).await;
                    let _ = departure.conclude(&shared, None, None).await;
                });
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, id, "could not continue a move of volumes"),
        }
    }
}

/// Repeats an operation until it succeeds. The engine can be stopped, and the disk can be full.
async fn persist<F: Future<Output = Result<T>>, T>(operation: impl Fn() -> F) -> T {
    let mut last = None;
    loop {
        match operation().await {
            Ok(value) => return value,
            Err(error) if last.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::warn!(error = %last.insert(error), "a move of volumes repeats a step")
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Copies the images of a container to the target, and returns the request for its successor there.
async fn pack(
    services: &Services,
    inspected: Container,
    party: &[ContainerIdBuf],
    target: &Engine,
) -> Result<Arrival> {
    let arrival = Arrival::for_transfer(services, inspected, party).await?;
    arrival
        .with_images_on(services, target, &mut Default::default())
        .await
}

impl Departure {
    /// Checks the target, and copies the images. This changes nothing else.
    async fn prepare(services: &Services, ids: &[ContainerIdBuf], target: &Engine) -> Result<Self> {
        let (site, mut all) = (&services.site, Vec::new());
        for id in ids {
            let inspected = site.local.inspect(id).await?;
            // The successor would count as new, and lose its clients to the duplicate.
            start::check_unique(site, site.local.node, inspected.name())?;
            all.push(inspected);
        }
        all.sort_by_cached_key(|own| (own.settings().owner().is_some(), own.started_at()));
        let (mut volumes, mut usages) = (Vec::new(), BTreeMap::new());
        let mounts = all.iter().flat_map(Container::data_volumes);
        for name in BTreeSet::from_iter(mounts.map(|mount| mount.source)) {
            let volume = site.local.volume(&name).await?;
            if !volume.is_shared() {
                let local = LocalVolume::open(site, volume.name()).await?;
                usages.insert(name, local.measure().await?);
            }
            volumes.push(volume);
        }
        check_target(&services.inventories, target, &usages).await?;
        let keys = |container: &Container| [container.key().to_owned(), labels::new_key()];
        let transfer = Transfer {
            id: labels::new_id(),
            from: site.local.node,
            to: target.node,
            volumes: usages.keys().cloned().collect(),
            containers: all.iter().map(keys).collect(),
        };
        let mut containers = Vec::new();
        for inspected in all {
            // A failure before the stop must start nothing.
            containers.push((pack(services, inspected, ids, target).await?, false));
        }
        Ok(Self {
            phase: Phase::Copying,
            shipment: Shipment {
                transfer,
                volumes,
                containers,
            },
            usages,
        })
    }

    fn recipes(&self) -> Vec<&Recipe> {
        let containers = self.shipment.containers.iter();
        containers.map(|(arrival, _)| &arrival.recipe).collect()
    }

    /// The ids of the containers change if a prune removes them, but their keys stay.
    fn keys(&self) -> Vec<&ContainerKey> {
        let containers = self.shipment.transfer.containers.iter();
        containers.map(|[key, _]| &**key).collect()
    }

    /// Protects the containers, their volumes and their copies from prunes on both nodes.
    async fn protect(&self, services: &Services, target: &Engine) -> Result<()> {
        let recipes = self.recipes();
        let ids = Vec::from_iter(recipes.iter().map(|recipe| recipe.id.clone()));
        let images = recipes.iter().flat_map(|recipe| recipe.images());
        let networks = recipes.iter().flat_map(|recipe| recipe.networks.keys());
        let reservation = Reservation {
            transfer: self.shipment.transfer.clone(),
            images: images.cloned().collect(),
            networks: networks.cloned().collect(),
        };
        let reserve = outlast_prunes(|| async {
            let reserved = target.ask(Reserve::with(&reservation)).await;
            // A prune can have removed an image from the target since its copy.
            for recipe in Vec::from_iter(recipes.iter().filter(|_| reserved.is_err())) {
                let inspected = services.site.local.inspect(&recipe.id).await?;
                pack(services, inspected, &ids, target).await?;
            }
            reserved
        });
        let keep = async {
            for recipe in &recipes {
                spares::keep(&services.inventories, &recipe.id).await?;
            }
            Ok(())
        };
        let (reserved, kept) = tokio::join!(reserve, keep);
        reserved.and(kept).map_err(|error| {
            let error = error.context("it could not be protected from a prune");
            match error.is_disk_full() {
                true => error,
                false => error.with_hint("nothing was stopped; repeat the command"),
            }
        })
    }

    async fn save(&self, site: &Site) -> Result<()> {
        store::write(site, Stored::Departure, &self.shipment.transfer.id, self).await
    }

    /// Creates the missing spares of a committed transfer, which can still wait for the target.
    async fn restore_spares(&self, inventories: &Inventories) {
        for (recipe, key) in self.recipes().into_iter().zip(self.keys()) {
            if self.phase == Phase::Committed && !inventories.claims.has_spare(key) {
                persist(|| inventories.site.local.ping()).await;
                let _ = spares::keep(inventories, &recipe.id).await;
            }
        }
    }

    /// Stores and publishes the intent, after which no endpoint gives the volumes to a further container.
    async fn open(&self, inventories: &Inventories) -> Result<()> {
        let (site, transfer) = (&inventories.site, &self.shipment.transfer);
        let locks = transfer.volumes.iter().cloned().map(ClusterLock::Volume);
        let lease = site.lock_all(locks.collect()).await?;
        for name in &transfer.volumes {
            location::find(inventories, name).await?;
        }
        self.check_users(site, true).await?;
        self.save(site).await?;
        inventories
            .change(|state| state.transfers.extend([transfer.clone()]))
            .await?;
        lease.check()?;
        for name in &transfer.volumes {
            if archive::is_being_exported(site, name) {
                let error = Error::conflict(format!("the volume {name} is being exported"));
                return Err(error.with_hint("wait for the end of that"));
            }
        }
        Ok(())
    }

    /// Copies the volumes, stops the containers, copies what has changed, and commits.
    async fn copy(
        &mut self,
        services: &Services,
        target: &Engine,
        client: &Reporter,
    ) -> Result<()> {
        let (site, engine) = (&services.site, &services.site.local);
        let transfer = self.shipment.transfer.clone();
        self.open(&services.inventories).await?;
        self.protect(services, target).await?;
        let passes = Passes::catch_up(site, target, &transfer, &self.usages, client).await?;
        let ids = Vec::from_iter(self.recipes().iter().map(|recipe| recipe.id.clone()));
        members::check_again(&services.inventories, &ids, target.node).await?;
        self.store_run_states(services).await?;
        tracing::info!(volumes = ?transfer.volumes, node = %target.name, "stops containers, and moves their volumes");
        for Recipe { id, .. } in self.recipes().into_iter().rev() {
            engine.unless_removed(id, engine.stop(id).await).await?;
        }
        self.usages = match passes {
            Some(passes) => passes.finish().await?,
            None => whole_copy::send(site, target, &transfer, client).await?,
        };
        // A power cut of this host must not revive a writer.
        for Recipe { id, .. } in self.recipes() {
            let updated = engine.set_restart_policy(id, None).await;
            engine.unless_removed(id, updated).await?;
        }
        disk::sync(site).await?;
        self.check_unchanged(site).await?;
        self.phase = Phase::Committed;
        let saved = self.save(site).await;
        saved.inspect_err(|_| self.phase = Phase::Copying)
    }

    /// Stores which containers run just before their stop. A job that has ended during the passes must not run again, on either node.
    async fn store_run_states(&mut self, services: &Services) -> Result<()> {
        let (site, inventories) = (&services.site, &services.inventories);
        for (Arrival { recipe, .. }, should_run) in &mut self.shipment.containers {
            let inspected = site.local.inspect(&recipe.id).await;
            let Some(inspected) = inspected.unless(Fault::NotFound)? else {
                continue;
            };
            *should_run = inspected.is_running();
            if !*should_run {
                inventories.refresh_containers(&[&recipe.id]).await?;
            }
            recipe.crash = Crash::of(services, &recipe.id).await;
        }
        self.save(site).await
    }

    /// Fails with a conflict if a further container has one of the volumes, or if a container runs that may not.
    async fn check_users(&self, site: &Site, may_run: bool) -> Result<()> {
        let is_expected =
            |user: &Container| self.keys().contains(&user.key()) && (may_run || !user.is_running());
        for name in self.usages.keys() {
            let users = disk::users(&site.local, name).await?;
            if let Some(user) = users.iter().find(|user| !is_expected(user)) {
                let user = user.name();
                let message = format!("{user} has begun to use the volume {name} during its move");
                return Err(Error::conflict(message));
            }
        }
        Ok(())
    }

    /// Fails with a conflict if a client of the engine or a program of the host has used a volume since its copy.
    async fn check_unchanged(&self, site: &Site) -> Result<()> {
        self.check_users(site, false).await?;
        for (name, usage) in &self.usages {
            let opened = LocalVolume::open(site, name).await;
            // Without the volume, its copy is the only one.
            if let Some(volume) = opened.unless(Fault::NotFound)?
                && volume.measure().await?.fingerprint != usage.fingerprint
            {
                let error =
                    Error::conflict(format!("the volume {name} has changed during its move"));
                return Err(error.with_hint("stop other programs that write to it"));
            }
        }
        Ok(())
    }

    /// Returns the change that [`check_unchanged`](Self::check_unchanged) finds, as soon as the engine responds.
    async fn find_change(&self, site: &Site) -> Option<Error> {
        let find = || async move {
            match self.check_unchanged(site).await {
                Err(error) if !error.is_conflict() => Err(error),
                result => Ok(result.err()),
            }
        };
        persist(find).await
    }

    /// Brings the transfer to its end, from any phase. `failure` is that of the copy.
    async fn conclude(
        &mut self,
        inventories: &Inventories,
        failure: Option<Error>,
        client: Option<&Reporter>,
    ) -> Result<Started> {
        let (site, transfer) = (&inventories.site, self.shipment.transfer.clone());
        let mut result = match self.phase {
            Phase::Copying => {
                Err(failure.unwrap_or_else(|| Error::unavailable("its agent has restarted")))
            }
            Phase::Committed => self.deliver(site, client).await,
            Phase::Delivered => Ok(Started::new()),
        };
        match &result {
            Err(error) => {
                // The message of an engine can contain settings of a container.
                tracing::warn!(volumes = ?transfer.volumes, fault = ?error.fault, "a move has failed, and its volumes stay");
                if let Some(name) = persist(|| self.restart(inventories)).await {
                    let consequence = format!("{name} could not start again after this failure");
                    result = Err(error.clone().context(consequence));
                }
            }
            Ok(_)
                if self.phase == Phase::Committed
                    && let Some(change) = self.find_change(site).await =>
            {
                tracing::warn!(%change, "keeps the volumes of a completed move, because they differ from their copies");
                result = Err(change.context("both nodes have its volumes now"));
            }
            Ok(started) => {
                self.phase = Phase::Delivered;
                self.delete_at_last(inventories, started, client).await;
            }
        }
        let close = || async {
            site.local.announce(&[]).await?;
            super::withdraw(inventories, &transfer).await?;
            store::remove(site, Stored::Departure, &transfer.id).await
        };
        persist(close).await;
        result
    }

    /// Asks the target until it has installed everything, has refused that, or is no member any more.
    async fn deliver(&self, site: &Site, mut client: Option<&Reporter>) -> Result<Started> {
        let (started, to) = (Instant::now(), self.shipment.transfer.to);
        let (mut is_checked, name) = (client.is_some(), site.nodes().name(to));
        loop {
            let nodes = site.nodes();
            let node = (nodes.get(to))
                .ok_or_else(|| Error::conflict(format!("{name} was removed from the cluster")))?;
            if let Some(target) = &node.engine {
                let change = match is_checked {
                    true => None,
                    false => self.find_change(site).await,
                };
                let install = Install::with(change.is_some(), &self.shipment);
                match target.ask(install).await {
                    Ok(Ok(started)) => return Ok(started),
                    Ok(Err(refusal)) => return Err(change.unwrap_or(Error::conflict(refusal))),
                    Err(error) => {
                        tracing::debug!(fault = ?error.fault, "the target of a move has not answered")
                    }
                }
            }
            if let Some(client) = client.take_if(|_| started.elapsed() > PATIENCE) {
                let error = Error::unavailable(format!("{name} has become unreachable after its volumes have arrived, and the move ends when it returns"))
                    .with_hint(format!("start {name}; arpanet2 forget {name} starts the container on its earlier node"));
                client.end_early(Err::<(), _>(error));
            }
            is_checked = false;
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the name of a container that could not start.
    async fn restart(&self, inventories: &Inventories) -> Result<Option<ContainerNameBuf>> {
        let (site, engine, mut failed) = (&inventories.site, &inventories.site.local, None);
        for ((Arrival { recipe, .. }, should_run), key) in
            self.shipment.containers.iter().zip(self.keys())
        {
            let Some(listed) = spares::find(inventories, key).await? else {
                failed = failed.or(should_run.then(|| recipe.name.clone()));
                continue;
            };
            let (id, inspected) = (listed.id(), engine.inspect(listed.id()).await?);
            if recipe.settings.has_restart_policy() && !inspected.settings().has_restart_policy() {
                let restored = engine.set_restart_policy(id, Some(&recipe.settings)).await;
                engine.unless_removed(id, restored).await?;
            }
            let own = start::Inspected::new(inventories, engine, &inspected);
            if *should_run
                && !inspected.is_running()
                && own.try_start(&recipe.addresses).await?.is_err()
            {
                failed = Some(recipe.name.clone());
            }
        }
        // The restart policies must outlast the intent.
        let _ = disk::sync(site).await;
        Ok(failed)
    }

    /// Repeats the deletion until it succeeds. The move is complete without it, so one that is stuck only becomes a problem in `status`.
    async fn delete_at_last(
        &self,
        inventories: &Inventories,
        started: &Started,
        mut client: Option<&Reporter>,
    ) {
        let names = Vec::from_iter(self.recipes().iter().map(|recipe| recipe.name.as_str()));
        let object = format!("the earlier copy of {}", names.join(", "));
        let since = Instant::now();
        while let Err(error) = self.delete(inventories).await {
            let is_stuck = since.elapsed() >= STUCK_TIME && !error.is_unavailable();
            if is_stuck {
                inventories.report_stuck(&object, Some(&error)).await;
                if let Some(client) = client.take() {
                    client.end_early(Ok(started));
                }
            }
            sleep(if is_stuck { STUCK_TIME } else { RETRY_INTERVAL }).await;
        }
        inventories.report_stuck(&object, None).await;
    }

    async fn delete(&self, inventories: &Inventories) -> Result<()> {
        let (site, engine) = (&inventories.site, &inventories.site.local);
        // A full disk can be the reason for the move. Without this phase, a restart only keeps the rest of the volumes.
        let _ = self.save(site).await;
        for key in self.keys() {
            if let Some(listed) = spares::give_up(inventories, key).await? {
                let removed = engine.remove(listed.id(), RemovalOptions::PLAIN).await;
                engine.unless_removed(listed.id(), removed).await?;
            }
        }
        for name in self.usages.keys() {
            engine.remove_volume(name).await?;
        }
        // After a power cut, the volumes must not return without the intent.
        disk::sync(site).await
    }
}

async fn check_target(
    inventories: &Inventories,
    target: &Engine,
    usages: &BTreeMap<String, Usage>,
) -> Result<()> {
    let own = disk::measure(&inventories.site, &[]).await?;
    let other = target.ask(MeasureDisk::with([])).await?;
    let total = |field: fn(&Usage) -> u64| usages.values().map(field).sum::<u64>();
    let files = total(|usage| usage.files);
    let is_leftover = |name: &&String| inventories.transfers().hides_volume(target.node, name);
    let obstacle = if let Some(shortage) = Disk::shortage(other.room, total(|usage| usage.bytes)) {
        shortage
    } else if other.free_files.is_some_and(|free| free < files) {
        "has too few free inodes".to_owned()
    } else if let Some(name) = usages.keys().find(is_leftover) {
        format!("has not removed its earlier copy of the volume {name} yet")
    } else if own.user_mapping != other.user_mapping {
        "maps the users of containers differently".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::conflict(format!("{} {obstacle}", target.name)).with_hint("choose another node"))
}
