//! Removes a service or a project with its commands, and on request its volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arpanet_core::deployment::{ApplyEvent, ApplyStage, Manager, RemovalRequest, ServiceRemoval};
use futures_util::future::join_all;

use super::rollout::send_event;
use super::{Events, check_not_composed, composed, invalid, provisions, state, turn, uploads};
use crate::decisions::ownership::is_foreign;
use crate::docker::{Container, Labels, labels};
use crate::error::{Error, Fault, Optional, Result};
use crate::inventory::Deferred;
use crate::inventory::desired::copies::removal_mark;
use crate::model::{
    AnyContainer, ContainerSummary, DataKind, Intent, ReleaseKind, Removal, ServiceId, Transfer,
};
use crate::services::replacement::driver::Driver;
use crate::services::replacement::ending::End;
use crate::services::replacement::{listing, members};
use crate::services::revisions::releases::NewRelease;
use crate::services::{Services, workloads};
use crate::transport::{ClusterLock, Engine, Node, RemovalOptions, Selection};
use crate::volumes;

/// Why volumes have stayed that a request should have deleted, by their names.
type Failures = BTreeMap<String, Error>;

pub(super) fn check_request(request: RemovalRequest) -> arpanet_core::Result<()> {
    if request.unreachable_volumes && !request.volumes {
        return Err(invalid(
            "unreachable_volumes deletes data, so it needs the option volumes",
            "set both options, or neither",
        ));
    }
    Ok(())
}

pub(super) async fn remove_project(
    services: Arc<Services>,
    project: String,
    request: RemovalRequest,
) -> Result<ServiceRemoval> {
    let (inventories, nodes) = (&services.inventories, services.site.nodes());
    let listed = state::list(inventories, Some(&project)).into_iter();
    let listed = listed.map(|own| (ServiceId::from_name(&own.name), own.manager));
    let mut all = BTreeSet::new();
    for (service, manager) in listed {
        if manager == Manager::Compose {
            return Err(composed(&service));
        }
        all.insert(service);
    }
    // A service can also consist of a command, or of a first deploy that has no container yet.
    let commands = nodes.containers().filter(|known| state::is_command(known));
    all.extend(commands.filter_map(|known| ServiceId::declared(known.labels())));
    let states = inventories.project(&project);
    all.extend(
        states
            .values()
            .filter(|own| own.exists())
            .map(|own| own.service()),
    );
    let (mut report, mut names) = (ServiceRemoval::default(), BTreeSet::new());
    for service in all
        .into_iter()
        .filter(|service| service.project() == Some(&project))
    {
        let (own, failures) = Box::pin(remove_service(&services, service, request)).await?;
        names.extend(failures.into_keys());
        report.removed.extend(own.removed);
        report.pending.extend(own.pending);
        report.pending_volumes.extend(own.pending_volumes);
    }
    let mark = removal_mark(&project, "");
    inventories.store_intent(&mark, Intent::Remove).await?;
    let remaining = state::volumes(inventories, Some(&project)).into_iter();
    names.extend(remaining.map(|volume| volume.name));
    let failures = remove_volumes(&services, names, request, &mut report).await?;
    provisions::release_network(&services, &project).await;
    uploads::release(&services, &project).await;
    check_deleted(&project, failures).map(|()| report)
}

/// Fails if a volume has stayed, because the next project with that name would get its data.
fn check_deleted(subject: &str, failures: Failures) -> Result<()> {
    let names = Vec::from_iter(failures.keys().map(String::as_str)).join(", ");
    let Some(error) = failures.into_values().next() else {
        return Ok(());
    };
    let hint = if error.is_unavailable() {
        "set unreachable_volumes, so that the node deletes the data when it returns; or call remove_volume then"
    } else {
        "correct the cause, and call remove_volume"
    };
    let context = format!("{subject} is removed, but the data in {names} is not deleted");
    Err(error.context(context).with_hint(hint))
}

/// Deletes these volumes as far as the request permits, and adds the others to the report.
async fn remove_volumes(
    services: &Services,
    names: BTreeSet<String>,
    request: RemovalRequest,
    report: &mut ServiceRemoval,
) -> Result<Failures> {
    let (inventories, mut deferred) = (&services.inventories, Deferred::default());
    let mut failures = Failures::new();
    for name in names {
        if request.volumes {
            let Err(error) = volumes::removal::remove(inventories, &name, false).await else {
                continue;
            };
            failures.insert(name.clone(), error);
        }
        let (nodes, mut copies) = (services.site.nodes(), state::volumes(inventories, None));
        copies.retain(|copy| copy.name == name);
        // Of several copies, only the operator knows which one can go.
        match &copies[..] {
            [only]
                if request.unreachable_volumes
                    && only.containers.is_empty()
                    && nodes.engine(only.node).is_none() =>
            {
                deferred.remove_volume(only.node, &name);
                report.pending_volumes.push(name);
            }
            [] if inventories
                .volume_removals()
                .iter()
                .any(|own| own.name == name) =>
            {
                report.pending_volumes.push(name)
            }
            _ => report.kept_volumes.push(name),
        }
    }
    inventories.store_command(None, deferred).await?;
    failures.retain(|name, _| !report.pending_volumes.contains(name));
    Ok(failures)
}

pub(super) async fn remove(
    services: Arc<Services>,
    service: ServiceId,
    request: RemovalRequest,
) -> Result<ServiceRemoval> {
    let (report, mut failures) = remove_service(&services, service.clone(), request).await?;
    let (nodes, removals) = (services.site.nodes(), services.inventories.removals());
    let is_of_other_service = |known: &&ContainerSummary| {
        let other = ServiceId::declared(known.labels()).filter(|other| *other != service);
        other.is_some_and(|other| other.project() == service.project()) && !removals.covers(*known)
    };
    // A volume that the services of a project share goes with the last of them.
    for known in nodes.containers().filter(is_of_other_service) {
        failures.retain(|name, _| !known.has_data(DataKind::Volume, name));
    }
    check_deleted(&service.to_string(), failures).map(|()| report)
}

async fn remove_service(
    services: &Services,
    service: ServiceId,
    request: RemovalRequest,
) -> Result<(ServiceRemoval, Failures)> {
    let (site, inventories, with_volumes) =
        (&services.site, &services.inventories, request.volumes);
    let desired = inventories.desired(&service);
    if desired.is_applied() || desired.current().is_none() {
        site.cancel(&service, turn::CANCELLED).await;
    }
    let _turn = site.lock(ClusterLock::Apply(service.clone())).await?;
    let mut copies = workloads::derived(inventories, &service.to_string());
    let has_derived =
        |known: &ContainerSummary| known.is_in_unit(&service) && known.workload().has_derived();
    let _derived_lease = match !copies.is_empty() || site.nodes().containers().any(has_derived) {
        true => {
            check_not_composed(&service, &listing::list(inventories, &service).await?)?;
            let end = End::Removal { is_forced: false };
            Some(workloads::end_family(inventories, service.to_string(), &end, with_volumes).await?)
        }
        false => None,
    };
    let mut driver = Driver::lock(inventories, service.clone()).await?;
    let members = driver.members().await?;
    check_not_composed(&service, &members)?;
    let has_member = |moving: &Transfer| members.iter().any(|own| moving.has_container(&own.key));
    inventories.check_not_moving(&service.to_string(), has_member)?;

    let is_own = |container: &dyn AnyContainer| {
        container.labels().is_applied()
            && ServiceId::declared(container.labels()).as_ref() == Some(&service)
    };
    let filter = service.label_filter();
    let answers = site.nodes().list(Selection::Labels(&filter)).await?;
    let unreachable = answers.unreachable.iter();
    let mut lost = Vec::from_iter(unreachable.flat_map(|node| inventories.lost_on(node)));
    lost.retain(|lost| is_own(&lost.summary));
    if let Some(hidden) = lost.iter().find(|lost| lost.is_on_hidden_node()) {
        return Err(hidden.unreachable());
    }
    let (mut report, mut volumes, mut removals) =
        (ServiceRemoval::default(), BTreeSet::new(), Vec::new());
    let mut deferred = Deferred::default();
    for lost in &lost {
        let mut removal = Removal::new(lost.node.address, lost.summary.key());
        removal.with_volumes = with_volumes;
        deferred.remove(lost, removal);
        let named = lost.summary.data_of_kind(DataKind::Volume);
        volumes.extend(named.map(str::to_owned));
        report.pending.push(lost.summary.name.to_string());
    }
    let vanished = inventories.vanished().into_iter();
    let vanished = vanished.filter(|gone| is_own(&gone.container));
    deferred.settled.extend(vanished.map(|gone| gone.id));
    let mut given_up = inventories.lost_data();
    // Another service that shares the data keeps waiting for it.
    let is_other = |owner: &String| {
        *owner != service.to_string() && inventories.desired(&ServiceId::from_name(owner)).exists()
    };
    given_up.retain(|lost| {
        with_volumes
            && lost.has_name(&service.to_string(), &[])
            && !lost.owners.iter().any(is_other)
    });
    deferred
        .settled
        .extend(given_up.into_iter().map(|lost| lost.id));
    // A first deploy that has failed leaves only a state without replicas, and its log.
    let has_state = inventories.all_desired().contains_key(&service.to_string());
    let (name, project) = (service.to_string(), service.project().unwrap_or_default());
    let others = inventories.project(project);
    let mark = match others
        .values()
        .any(|own| *own.name() != name && own.keeps_project())
    {
        true => removal_mark(project, &name[project.len() + 1..]),
        false => removal_mark(project, ""),
    };
    let mut intents = vec![(&mark, Intent::Remove)];
    intents.extend((has_state || !members.is_empty()).then_some((&service, Intent::Remove)));
    // This comes first, so that no node repairs what the further steps remove.
    inventories.store_all(&intents, deferred).await?;
    for (engine, list) in &answers.found {
        for listed in list.iter().filter(|listed| is_own(*listed)) {
            let data = listed.data().into_iter();
            volumes.extend(
                data.filter(|data| data.kind == DataKind::Volume)
                    .map(|data| data.name),
            );
            report.removed.push(listed.name().to_string());
            removals.push(stop_and_remove(engine, listed, with_volumes));
        }
    }
    Result::<()>::from_iter(join_all(removals).await)?;
    drop(driver);
    if inventories.desired(&service).releases().latest().is_some() {
        NewRelease::of_service(&service, ReleaseKind::Deploy(None))
            .store(inventories)
            .await?;
    }

    // An earlier removal or update can have left volumes that no container mounts.
    let mut foreign = BTreeSet::new();
    for volume in site.nodes().iter().flat_map(Node::volumes) {
        let all_labels = Labels(&volume.labels);
        if ServiceId::declared(all_labels).as_ref() == Some(&service) {
            volumes.insert(volume.name.clone());
        } else if is_foreign(all_labels.get(labels::PROJECT), project) {
            // An existing container can mount the volume of another project.
            foreign.insert(volume.name.clone());
        }
    }
    report.kept_volumes.extend(&volumes & &foreign);
    let failures = remove_volumes(services, &volumes - &foreign, request, &mut report).await?;
    report.kept_volumes.sort();
    provisions::release_network(services, project).await;
    uploads::release(services, project).await;
    let pending = copies.extract_if(.., |(node, _)| node.engine.is_none());
    report.pending.extend(pending.map(|(_, copy)| copy.name.0));
    report
        .removed
        .extend(copies.into_iter().map(|(_, copy)| copy.name.0));
    report.removed.sort();
    Ok((report, failures))
}

/// Removes all containers of a service, each after its last request. The volumes and the desired state stay.
pub(super) async fn dismiss<T: Send>(
    services: &Services,
    service: &ServiceId,
    events: &Events<ApplyEvent, T>,
) -> Result<()> {
    let inventories = &services.inventories;
    let mut driver = Driver::lock(inventories, service.clone()).await?;
    // The rollout of its owner can have just given a sidecar a new container.
    let all = driver.members_anywhere().await?;
    let dismissals = all.iter().map(|member| {
        send_event(events, ApplyStage::Removing, &member.replica, member.node);
        members::dismiss(inventories, member)
    });
    Result::<()>::from_iter(join_all(Vec::from_iter(dismissals)).await)?;
    drop(driver);
    workloads::complete_service(inventories, service).await
}

/// `with_volumes` concerns the anonymous ones.
async fn stop_and_remove(engine: &Engine, listed: &Container, with_volumes: bool) -> Result<()> {
    let id = listed.id();
    let options = RemovalOptions {
        with_volumes,
        ..RemovalOptions::FORCED
    };
    engine.stop(id).await.unless(Fault::NotFound)?;
    // The call that has run a command removes its container, too.
    let removed = engine.remove(id, options).await;
    engine.unless_removed(id, removed).await?;
    engine.announce(&[id]).await
}
