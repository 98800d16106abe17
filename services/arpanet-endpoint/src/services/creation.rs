//! Creates a container for a client: a [`survey`] has the facts, the decisions make a [`Plan`], and this file applies the plan.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::builder::{Blueprint, Purpose};
use super::survey::LiveSurvey;
use super::{Services, survey, urls};
use crate::decisions::creation::Plan;
use crate::decisions::placed::Creation;
use crate::decisions::request::ContainerRequest;
use crate::docker::{Container, ContainerKeyBuf, labels};
use crate::error::{Error, Fault, Result};
use crate::files::{FileBundle, copies};
use crate::inventory::{Inventories, job_runs};
use crate::model::{AnyContainer, EngineInfo, Found, Place, Removal, ServiceId};
use crate::networks;
use crate::transport::{
    ClusterLock, Engine, Lease, RACE_TIME, RETRY_INTERVAL, RemovalOptions, Site,
};
use crate::volumes::location;

/// Time until a node's reported memory includes a new container.
const SETTLING_TIME: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct Created {
    /// The engine's response, which has the id and its own warnings.
    pub(crate) container: Container,
    pub(crate) engine: Engine,
    pub(crate) plan: Plan,
}

/// With `last_copies`, the container gets these instead of the files of this host.
pub(crate) async fn create(
    services: &Services,
    request: ContainerRequest,
    last_copies: Option<&FileBundle>,
) -> Result<Created> {
    let request = &Arc::new(request);
    let (site, inventories) = (&*services.site, &*services.inventories);
    let _pause = Box::pin(job_runs::pause_for_deploy(inventories, request.labels())).await?;
    for name in &request.dependencies.networks {
        if let Err(error) = networks::revive(site, name).await {
            tracing::warn!(%error, name, "could not return a removed network to all engines");
        }
    }
    let volumes = request.volumes().into_iter().map(str::to_owned);
    let mut locks = BTreeSet::from_iter(volumes.map(ClusterLock::Volume));
    locks.extend((!request.name.is_empty()).then(|| ClusterLock::Container(request.name.clone())));
    locks.extend(urls::locks(site, request));
    locks.extend(ServiceId::named_group(request.labels()).map(ClusterLock::Placement));
    let (mut lease, since) = (site.lock_all(locks).await?, Instant::now());
    let mut recalled = (services.images).recall(request.settings.image(), &request.image_id);
    let first_prune = OnceLock::<Instant>::new();
    loop {
        lease.renew(site).await?;
        remove_abandoned(inventories, request).await?;
        let image = recalled.take();
        let is_recalled = image.is_some();
        let survey = survey::take(services, request, image, last_copies).await?;
        let predecessor = survey.facts.predecessor.as_ref();
        let restarting = || predecessor.filter(|old| can_be_restarting(site, old, since));
        let is_absent =
            |old: &Found| matches!(old, Found::Lost(_)) || survey.facts.is_unreachable(old.node());
        if !restarting().is_some_and(is_absent) {
            let is_racing = || {
                let first = *first_prune.get_or_init(Instant::now);
                first.elapsed() < 2 * RACE_TIME
            };
            // A node on which prunes keep winning is avoided in the second half of that time.
            let is_patient = first_prune
                .get()
                .is_none_or(|time| time.elapsed() < RACE_TIME);
            let attempt = || place_and_create(services, &survey, &lease, is_patient);
            match survey.image.try_nodes(attempt).await {
                Err(_) if is_recalled => continue,
                Err(_) if survey.image.attempts.lock().is_pruned && is_racing() => {}
                Err(error)
                    if error.is_unavailable() && (restarting().is_some() || lease.is_lost()) => {}
                result => return result,
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the plan of a creation without applying it. `earlier` has the containers of the same dry run, and gets this one.
pub(crate) async fn preview(
    services: &Services,
    request: ContainerRequest,
    last_copies: Option<&FileBundle>,
    earlier: &mut Vec<Creation>,
) -> Result<Plan> {
    let survey = survey::take(services, &Arc::new(request), None, last_copies).await?;
    let plan = survey.plan(earlier, &labels::new_key())?;
    urls::check(&services.inventories, &survey.facts.request, &plan).await?;
    Ok(plan)
}

/// Whether the creation of a successor waits for an agent that can be restarting. A predecessor that counts as lost would be killed.
fn can_be_restarting(site: &Site, predecessor: &Found, since: Instant) -> bool {
    let is_stateless = match predecessor {
        Found::Live(_, inspected) => inspected.data().is_empty(),
        Found::Lost(lost) => {
            lost.summary.data.is_none() && lost.node.is(|info| info.responds() && !info.is_hidden)
        }
    };
    is_stateless && site.can_return(predecessor.node(), since)
}

/// Removes the successor that an interrupted command has left under the same temporary name. Its client does not see it.
async fn remove_abandoned(inventories: &Inventories, request: &ContainerRequest) -> Result<()> {
    if request.predecessor.is_none() {
        return Ok(());
    }
    // `a-b/c` and `a/b-c` have the same temporary names.
    let is_abandoned = |found: &dyn AnyContainer| {
        found.place() == Place::Temporary && found.labels().get(labels::PROJECT) == request.project
    };
    match inventories.find(&request.name).await {
        Ok(found) if !is_abandoned(found.container()) => Ok(()),
        Ok(Found::Live(engine, found)) => {
            let removed = engine.remove(found.id(), RemovalOptions::PLAIN).await;
            engine.unless_removed(found.id(), removed).await
        }
        Ok(Found::Lost(lost)) => {
            let removal = Removal::new(lost.node.address, lost.summary.key());
            inventories.remove_later(removal).await
        }
        Err(_) => Ok(()),
    }
}

async fn place_and_create(
    services: &Services,
    survey: &LiveSurvey,
    lease: &Lease,
    is_patient: bool,
) -> Result<Created> {
    // The desired state compares the time in the key with its generations.
    let service = ServiceId::of(&survey.facts.request.name, survey.facts.request.labels());
    let desired = services.inventories.desired(&service);
    let key = ContainerKeyBuf(labels::id_at(desired.next_generation(labels::now())));
    // Each plan must count the containers of those before, so they are made one at a time.
    let plan = {
        let mut creations = services.creations.lock();
        let is_recent = |time| Instant::from_std(time).elapsed() < SETTLING_TIME;
        creations.retain(|other| other.completed.is_none_or(is_recent));
        survey.plan(&mut creations, &key)?
    };
    let target = survey.nodes.live_engine(plan.placed.node)?;
    let created = Box::pin(apply(services, survey, &plan, lease)).await;
    if let Err(error) = &created
        && !is_patient
        && survey.image.attempts.lock().is_pruned
    {
        survey.image.attempts.lock().fail(target.node, error);
    }
    // A node with a full disk can also lack a new network. It has reported its disk by the end of the wait for that.
    let is_full = (services.site.nodes().info(target.node)).is_some_and(EngineInfo::has_full_disk);
    if let Err(error) = &created
        && (error.is_disk_full() || (is_full && error.fault == Fault::Conflict))
    {
        let (name, node) = (plan.replica(), &target.name);
        let message = format!("{name} needs {node}, which has a full disk");
        let (attempts, error) = (&survey.image.attempts, Error::disk_full(message, node));
        attempts.lock().fail_for_space(target.node, error);
    }
    services.creations.lock().retain_mut(|creation| {
        let is_own = creation.placed.key == key;
        if is_own {
            creation.completed = Some(Instant::now().into_std());
        }
        !is_own || created.is_ok()
    });
    if let Some(files) = &plan.files {
        copies::settle(target, files).await;
    }
    Ok(Created {
        container: created?,
        engine: target.clone(),
        plan,
    })
}

async fn apply(
    services: &Services,
    survey: &LiveSurvey,
    plan: &Plan,
    lease: &Lease,
) -> Result<Container> {
    let target = survey.nodes.live_engine(plan.placed.node)?;
    Box::pin(urls::prepare(
        &services.inventories,
        &survey.facts.request,
        plan,
    ))
    .await?;
    let mounted_images = Vec::from_iter(survey.mounted_images.values());
    for image in [&survey.image].into_iter().chain(mounted_images) {
        services.images.provide(image, target).await?;
    }
    if let Some(files) = &plan.files {
        let copied = match &survey.last_copies {
            Some(bundle) => bundle.provide(target, files).await,
            None => copies::provide(&services.copies, target, files).await,
        };
        copied.map_err(|error| target.explain(error))?;
    }
    // The copies can take minutes. Without the locks, another client could have taken the name or placed a volume meanwhile.
    lease.check()?;
    let local_image = survey.image.local_on(target.node);
    let local_image = local_image.filter(|local| local.content == survey.image.latest.content);
    // The placement chooses a node that it knows as full only as the last resort. No running container may stop for that.
    let is_last_resort = (survey.nodes.info(target.node)).is_some_and(EngineInfo::has_full_disk);
    let blueprint = Blueprint {
        purpose: Purpose::Request {
            is_kept: plan.is_kept,
            needs_room: plan.is_kept || !is_last_resort,
        },
        name: &plan.name,
        parameters: &survey.facts.request.parameters,
        settings: &plan.settings,
        image: local_image,
        uploads: &[],
    };
    let create = async {
        for volume in &plan.volumes {
            target.create_volume(volume).await?;
        }
        blueprint.build(&services.site, target).await
    };
    let created = match create.await {
        Ok(created) => created,
        Err(error) => {
            undo(services, target, plan, &error).await?;
            // A prune can remove a replacement or its image before their protection has begun.
            let lacks_image = error.is_not_found()
                && (target.image(plan.settings.image()).await).is_err_and(|own| own.is_not_found());
            if plan.is_kept && (lacks_image || error.fault == Fault::PRUNED) {
                survey.image.attempts.lock().is_pruned = true;
            }
            // An engine that hangs can have created the volumes, which must not exist twice.
            let hangs = target.hangs() && plan.volumes.is_empty();
            if hangs || error.fault == Fault::Internal {
                let attempts = &survey.image.attempts;
                attempts.lock().fail_to_create(target.node, &error);
            }
            return Err(error);
        }
    };
    if plan.is_announced {
        // Its protection has announced it, unless that has failed.
        let is_known = services.site.nodes().container(created.id()).is_some();
        match survey.facts.request.volumes().is_empty() {
            true if plan.is_kept && is_known && !target.hangs() => {}
            true => target.announce_container(created.id()).await?,
            false => target.announce(&[created.id()]).await?,
        }
        for volume in &survey.volumes {
            let _ = location::remove_requests(volume).await;
        }
    }
    Ok(created)
}

/// Removes what a failed creation has left on its node.
async fn undo(services: &Services, target: &Engine, plan: &Plan, error: &Error) -> Result<()> {
    if error.is_unavailable() {
        // The engine can have created the container. Its anonymous volumes are empty, unless a client on its side has started it.
        let mut removal = Removal::new(target.node, &plan.placed.key);
        (removal.with_volumes, removal.only_if_stopped) = (true, true);
        return services.inventories.remove_later(removal).await;
    }
    for volume in &plan.volumes {
        let _ = target.remove_volume(volume.name()).await;
    }
    Ok(())
}
