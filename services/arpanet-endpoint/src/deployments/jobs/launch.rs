//! Creates the container of a run, and then claims the run for it. A node that fails between these steps has used up no scheduled time.

use arpanet_core::NodeAddr;
use arpanet_core::job::{JobOutcome, JobRun};

use super::{PAUSED, check_can_run, learn};
use crate::decisions::request::ContainerRequest;
use crate::deployments::creator::{self, Creator};
use crate::deployments::{command, provisions};
use crate::error::{Error, Result};
use crate::inventory::job_ledger::{Consensus, split_id};
use crate::model::job::Job;
use crate::model::job_record::{Claim, JobRecord};
use crate::model::{DesiredState, StoredRevision, image_labels};
use crate::services::Services;
use crate::services::revisions::{custody, images};
use crate::transport::peer_requests;

/// Leaves room for the suffix of a run in the name of its container.
const MAX_NAME_CHARACTERS: usize = 90;

peer_requests! {
    /// Creates the container of a run, because it uses files of the receiver's host. Returns the claim that it needs.
    POST "jobs/create" since OPERATIONS: CreateRun(id: String; revision: StoredRevision) -> Claim;
}

/// Handles [`CreateRun`], also for this node.
pub(crate) async fn create(
    services: &Services,
    id: &str,
    revision: &StoredRevision,
) -> Result<Claim> {
    let (site, (service, name)) = (&services.site, split_id(id));
    let last_copies = match creator::find(services, &service, revision).await? {
        Creator::Local => None,
        Creator::StandIn(bundle) => Some(bundle),
        Creator::Remote(engine) => return engine.relay(CreateRun::with(id, revision)).await,
    };
    let template = custody::load_template(site, &service, revision).await?;
    let job = Job::all(template.settings.labels())?.remove(name);
    let job = job.ok_or_else(|| Error::not_found(format!("{service} has no job {name}")))?;
    let (image_name, image) = Box::pin(images::provide(services, revision)).await?;
    let mut settings = job.run_settings(name, template.settings, &image.latest.content.settings);
    if template.spec.is_some() {
        image_labels::distinguish_own(&mut settings, image.latest.content.labels());
    }
    let shown_image = Some(settings.image().to_owned()).filter(|own| *own != image_name);
    settings.set_image(&image_name);
    let prefix = format!("{}-job-{name}", service.to_string().replace('/', "-"));
    let name = format!(
        "{prefix:.MAX_NAME_CHARACTERS$}-{:08x}",
        rand::random::<u32>()
    );
    let mut request =
        ContainerRequest::new(&name, settings, site.parameters_for(template.version))?;
    (request.image_id, request.shown_image) = (image.latest.id.clone(), shown_image);
    request.is_restored = true;
    let created =
        provisions::create(services, &template.uploads, request, last_copies.as_ref()).await?;
    let _ = created.engine.announce(&[created.container.id()]).await;
    Ok(Claim {
        run: JobRun::new(created.engine.node, name, 0),
        timeout: job.timeout.map(|time| time.as_secs()),
        is_requested: false,
        starter: None,
        is_unattended: false,
    })
}

/// Returns the open run with its verdict, if its node is gone.
pub(super) fn find_lost(
    services: &Services,
    record: &JobRecord,
    is_absent: impl Fn(&JobRun) -> bool,
) -> Option<JobRun> {
    let (claim, nodes) = (record.claim.as_ref()?, services.site.nodes());
    let event = if !nodes.has(claim.run.node) {
        "was forgotten"
    } else if is_absent(&claim.run) && !claim.is_unattended {
        "went down"
    } else {
        return None;
    };
    let (mut run, node) = (claim.run.clone(), nodes.name(claim.run.node));
    run.outcome = JobOutcome::Lost;
    run.cause = match claim.starter {
        Some(_) => format!(
            "{node} {event} during the run, which might have done a part of its work, or all"
        ),
        None => format!("{node} {event} before it started the run"),
    };
    Some(run)
}

/// Gives the record of a job its present definition and members, and ends a lost run. Returns it with the desired state that it follows.
pub(super) async fn synchronize(
    services: &Services,
    id: &str,
) -> Result<(JobRecord, DesiredState)> {
    let inventories = &services.inventories;
    let desired = inventories.desired(&split_id(id).0);
    learn(services, &desired).await?;
    let change = |record: &mut JobRecord, consensus: &Consensus| {
        let is_paused = !record.paused_by.is_empty();
        if is_paused && record.is_due(consensus.now) {
            PAUSED.clone_into(&mut record.obstacle);
        }
        // A restore stops a service only for a moment. A node that returns from a partition must not bring an earlier schedule back.
        if !is_paused && consensus.generation <= desired.generation() {
            record.adopt(consensus.known.as_ref(), consensus.now);
        }
        if let Some(run) = find_lost(services, record, |run| consensus.absent.contains(&run.node)) {
            record.finish(&run);
        }
    };
    let record = inventories.change_job(id, change).await?;
    if !record.paused_by.is_empty() {
        return Err(Error::conflict(PAUSED).with_hint("wait for its end"));
    }
    Ok((record, desired))
}

/// Creates a run of the current revision, and returns it when its node may start it. `None` if another run or a deploy has come first.
pub(super) async fn launch(
    services: &Services,
    id: &str,
    desired: &DesiredState,
    is_requested: bool,
) -> Result<Option<JobRun>> {
    let inventories = &services.inventories;
    check_can_run(services, desired)?;
    let Some(revision) = desired.current() else {
        return Ok(None);
    };
    let mut claim = Box::pin(create(services, id, revision)).await?;
    claim.is_requested = is_requested;
    let change = |record: &mut JobRecord, consensus: &Consensus| {
        // The copy of an image can have taken minutes.
        let desired = inventories.desired(&desired.service());
        if desired
            .current()
            .is_some_and(|own| own.template == revision.template)
            && consensus.generation <= desired.generation()
            && check_can_run(services, &desired).is_ok()
        {
            record.grant(claim.clone(), consensus.now);
        }
    };
    // After an error, the container stays, because its claim might take effect.
    let record = inventories.change_job(id, change).await?;
    let mut runs = record
        .claim
        .map(|own| own.run)
        .into_iter()
        .chain(record.last);
    let run = runs.find(|run| run.container == claim.run.container);
    if run.is_none() {
        let _ = remove(services, &claim.run.container, claim.run.node).await;
    }
    Ok(run)
}

/// Removes the container of a run, also if it is running. A second call does nothing.
pub(super) async fn remove(services: &Services, name: &str, node: NodeAddr) -> Result<()> {
    let engine = services.site.nodes().live_engine(node)?.clone();
    match engine.inspect(name).await {
        Err(error) if error.is_not_found() => Ok(()),
        found => Ok(command::remove_with_volumes(&engine, found?.id(), true).await?),
    }
}
