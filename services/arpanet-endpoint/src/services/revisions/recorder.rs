//! Adds the results of Compose's commands to the desired states, and derives the states of containers that have none.
//!
//! The node of the latest container does that, because only it has the template.
//!
//! The id of a revision comes from labels, which do not show inline configs. So revisions with one id and different content get different *variants*.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::ServingState;
use serde_json::json;
use tokio::time::sleep;

use super::{Template, custody, releases};
use crate::decisions::recording::Unrecorded;
use crate::decisions::rollback::is_awaited;
use crate::docker::{ContainerId, ContainerIdBuf, labels};
use crate::error::Result;
use crate::files::copies::CopiedFiles;
use crate::images::tags::normalize;
use crate::inventory::Inventories;
use crate::model::{
    AnyContainer, Caller, ContainerSummary, DesiredState, Intent, Observation, Place,
    RevisionNotes, RunState, ServiceId, StoredRevision, by_service, policy,
};
use crate::services::Services;
use crate::services::reconciler::{Duty, Wake};
use crate::transport::{Engine, Nodes, peer_requests, store};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

peer_requests! {
    /// Makes the node record a service now, without waiting for the end of the command that has changed it.
    POST "services/record" since BASE: RecordService(service: String) -> ();
    /// Adds the revision of a failed container of the receiver to the history, because it has started on data.
    POST "services/record-failure" since BASE: RecordFailure(container: ContainerIdBuf) -> ();
}

/// Returns the node that will add something to the desired state of a settled service.
pub(crate) fn find_recorder(services: &Services, service: &ServiceId) -> Option<Engine> {
    let (inventories, nodes) = (&services.inventories, services.site.nodes());
    let unrecorded = find_unrecorded(inventories, &nodes, service).filter(|own| own.is_settled)?;
    nodes.container(&unrecorded.latest()?.id)?.0.engine.clone()
}

pub(super) fn find_unrecorded<'a>(
    inventories: &Inventories,
    nodes: &'a Nodes,
    service: &ServiceId,
) -> Option<Unrecorded<'a>> {
    let replicas = inventories.replicas_of(nodes, service);
    Unrecorded::find(&inventories.desired(service), &replicas)
}

/// Makes sure that the history has the revision that runs, before a command replaces it. A failure only leaves a gap in the history.
pub(crate) async fn catch_up(services: &Services, service: &ServiceId) {
    if let Some(engine) = find_recorder(services, service) {
        let _ = engine.ask(RecordService::with(service.to_string())).await;
    }
}

/// Handles [`RecordService`].
pub(crate) async fn record(services: &Services, service: &ServiceId) -> Result<()> {
    let (site, inventories, nodes) = (&services.site, &services.inventories, services.site.nodes());
    let Some(unrecorded) = find_unrecorded(inventories, &nodes, service) else {
        return Ok(());
    };
    let mut revision = None;
    if let Some(source) = unrecorded.source {
        match capture(services, service, source).await {
            Ok(captured) => revision = Some((&source.id, captured)),
            // The uploads exceed their limit. The service then has replicas, and no revision to return to.
            Err(error) if error.is_conflict() && !unrecorded.adopted.is_empty() => {}
            Err(error) => return Err(error),
        }
    }
    // A client can have changed the service meanwhile.
    let (desired, nodes) = (inventories.desired(service), site.nodes());
    let Some(current) = Unrecorded::find(&desired, &inventories.replicas_of(&nodes, service))
    else {
        return Ok(());
    };
    let revision = revision.as_ref().and_then(|(id, revision)| {
        Some((revision, current.source.filter(|source| source.id == **id)?))
    });
    let intent = Intent::Record {
        adopted: &current.adopted,
        revision,
        based_on: desired.generation(),
    };
    inventories.store_intent(service, intent).await?;
    custody::notify(inventories, service).await;
    Ok(())
}

/// Handles [`RecordFailure`].
pub(crate) async fn record_failure(services: &Services, id: &ContainerId) -> Result<()> {
    let Some(failed) = services.site.inventory().containers.get(id).cloned() else {
        return Ok(());
    };
    let service = &failed.unit();
    let mut revision = capture(services, service, &failed).await?;
    revision.notes.has_failed = true;
    let intent = Intent::StartOnData(&revision);
    services.inventories.store_intent(service, intent).await
}

/// Stores the template of a container of this node, and describes its revision.
async fn capture(
    services: &Services,
    service: &ServiceId,
    source: &ContainerSummary,
) -> Result<StoredRevision> {
    let (site, nodes) = (&services.site, services.site.nodes());
    let replicas = services.inventories.replicas_of(&nodes, service);
    let hosts = replicas.iter().filter_map(|own| nodes.container(&own.id));
    let image_nodes = custody::first_image_nodes(hosts.map(|(node, _)| node.address));
    let inspected = site.local.inspect(&source.id).await?;
    let template = Template::of_container(site, &inspected).await?;
    custody::store_template(site, service, &template).await?;
    let (image, local) = (template.settings.image().to_owned(), site.local.node);
    let copies = inspected.labels().decode::<CopiedFiles>(labels::FILES);
    let tags = services.images.tags.snapshot();
    let mut revision = StoredRevision {
        id: source.revision(),
        number: 0,
        template: store::digest(&json!(template)),
        generation: source.placed_at(),
        image_id: tags.identity(&normalize(&image), inspected.image_id()).id,
        image,
        deployed_at: source.created.try_into().unwrap_or_default(),
        node: Caller::of(source.labels()).map_or(local, |caller| caller.node),
        has_data: source.stores_data(),
        is_shareable: policy::is_shareable(source.labels()) == Ok(true),
        creator: template
            .needs_entry_node()
            .then(|| copies.map_or(local, |files| files.source)),
        image_nodes,
        is_interrupted: source.stores_data() && Caller::is_api(source.labels()),
        variant: 0,
        notes: RevisionNotes::default(),
    };
    let desired = services.inventories.desired(service);
    revision.variant = template.variant(site, &desired, &revision).await;
    revision.notes.changes = template
        .changes(site, &desired, &revision, desired.current())
        .await;
    revision.notes.has_jobs = template.has_jobs();
    revision.notes.is_job = is_awaited(service, nodes.containers()) || is_completed_job(source);
    Ok(revision)
}

fn has_completed(known: &ContainerSummary) -> bool {
    known.state() == ServingState::Stopped && !known.is_stopped_by_command()
}

/// A container with ports is a server, even if it has exited with 0.
fn is_completed_job(known: &ContainerSummary) -> bool {
    has_completed(known) && !known.labels().is_applied() && known.labels().all_ports().is_empty()
}

/// Returns whether a container has completed by itself, or runs again after that. `revision` is its own.
fn observe<'a>(
    desired: &DesiredState,
    known: &ContainerSummary,
    revision: &'a str,
) -> Option<Observation<'a>> {
    match desired.run_state(known.number())? {
        _ if known.place() != Place::Current => None,
        RunState::Running if has_completed(known) && known.predecessor().is_none() => {
            Some(Observation::Completed(known.number()))
        }
        RunState::Completed if known.is_running => Some(Observation::Resumed(known.number())),
        RunState::Completed if is_completed_job(known) => Some(Observation::Job(revision)),
        _ => None,
    }
}

/// Records the services of this node's containers.
#[derive(Debug, Default)]
pub(crate) struct Recorder;

impl Duty for Recorder {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        sleep(POLL_INTERVAL).await;
        let (inventories, inventory) = (&services.inventories, services.site.inventory());
        let mut pause = None;
        for containers in by_service(inventory.containers.values()).values() {
            let service = containers[0].unit();
            let desired = inventories.desired(&service);
            for known in containers {
                if let Some(intent) =
                    observe(&desired, known, &known.revision()).map(Intent::Observe)
                    && inventories.store_intent(&service, intent).await.is_err()
                {
                    pause = pause.or(Some(RETRY_INTERVAL));
                }
            }
            // The containers of this node suffice to see that nothing is due, which is the usual case.
            if Unrecorded::find(&desired, containers).is_some() {
                let next = match record_if_due(services, &service).await {
                    Ok(is_waiting) => is_waiting.then_some(POLL_INTERVAL),
                    Err(error) => {
                        tracing::debug!(fault = ?error.fault, %service, "could not record the revision of a service");
                        Some(RETRY_INTERVAL)
                    }
                };
                pause = pause.into_iter().chain(next).min();
            }
        }
        Wake::AtMajorChange(pause)
    }
}

/// Returns whether this node must look again soon.
async fn record_if_due(services: &Services, service: &ServiceId) -> Result<bool> {
    let (site, nodes) = (&services.site, services.site.nodes());
    let Some(unrecorded) = find_unrecorded(&services.inventories, &nodes, service) else {
        // The replicas on other nodes can still get the same revision.
        let replicas = services.inventories.replicas_of(&nodes, service);
        return Ok(replicas.iter().any(|known| known.place() != Place::Current));
    };
    let Some(latest) = unrecorded
        .latest()
        .filter(|known| site.inventory().containers.contains_key(&known.id))
    else {
        return Ok(!unrecorded.is_settled);
    };
    let desired = services.inventories.desired(service);
    let is_new = !desired.is_suspended()
        && desired
            .current()
            .is_none_or(|current| latest.placed_at() > current.generation);
    // A command that fails later brings the earlier containers back. Older containers count only if no newer state can be on its way.
    let is_due = unrecorded.is_settled
        && match Caller::of(latest.labels()).filter(|_| is_new && !latest.labels().is_applied()) {
            Some(caller) => site.has_ended(&caller).await,
            None => services.inventories.are_current(),
        };
    if is_due {
        record(services, service).await?;
        // The entry node records the result of its commands, unless it has died right after one.
        if is_new
            && unrecorded.source.is_some()
            && latest.is_from_client()
            && let Some(caller) = Caller::of(latest.labels())
        {
            releases::recover(&services.inventories, desired.project(), &caller).await?;
        }
    }
    Ok(!is_due)
}
