//! Makes a service match its spec.

use std::sync::Arc;

use arpanet_core::deployment::{
    Applied, ApplyEvent, ApplyRequest, ApplyStage, Changes, Operation, Release,
};
use arpanet_core::network::Destination;
use arpanet_core::{Error, ErrorKind, Result};
use serde_json::json;

use super::rollout::{Rollout, Scope, send_event};
use super::spec::ValidSpec;
use super::successors::Neighbours;
use super::turn::{self, Turn};
use super::{
    Events, check_not_composed, disk_limits, images, invalid, protection, provisions,
    spawn_operation, state,
};
use crate::model::directives::named_services;
use crate::model::{
    Caller, CallerKind, NUMBER_MARK, ReleaseKind, RevisionNotes, StoredRevision, policy,
    revision_of, stores_data,
};
use crate::services::Services;
use crate::services::replacement::listing;
use crate::services::revisions::failures::{self, NewFailure};
use crate::services::revisions::releases::NewRelease;
use crate::services::urls::closed_ports;
use crate::services::urls::routes::Routes;
use crate::transport::{Site, store};
use crate::volumes::location;

/// Returns when it is this call's turn, or when it has to wait. A call with an expected version returns only after that check.
pub(super) async fn begin(
    services: Arc<Services>,
    request: ApplyRequest,
) -> Result<Operation<ApplyEvent, Applied>> {
    let site = Arc::clone(&services.site);
    let mut valid = ValidSpec::new(request.spec.clone())?;
    let service = valid.service();
    if let Some(name) = &request.release {
        check_release_name(name)?;
    }
    provisions::check_ingress(&site, &valid).await?;
    if let Some(router) = &valid.spec.open_to {
        let network = provisions::router_network(&services, &router.to_lowercase()).await?;
        valid.router_network = Some(network);
    }
    let turn = Turn::take(Arc::clone(&services), service.clone(), true);
    if request.dry_run {
        begin_in_turn(services, valid, request, None).await
    } else if request.expected_version.is_some() {
        begin_in_turn(services, valid, request, Some(turn.await?)).await
    } else {
        let shared = Arc::clone(&services);
        let begin = |turn| begin_in_turn(shared, valid, request, Some(turn));
        turn::after(services, service.to_string(), turn, begin).await
    }
}

async fn begin_in_turn(
    services: Arc<Services>,
    mut valid: ValidSpec,
    request: ApplyRequest,
    turn: Option<Turn>,
) -> Result<Operation<ApplyEvent, Applied>> {
    let (site, service) = (Arc::clone(&services.site), valid.service());
    let members = listing::list(&services.inventories, &service).await?;
    check_not_composed(&service, &members)?;
    if valid.spec.untrusted && members.is_empty() {
        check_no_foreign_backups(&services, &valid).await?;
    }
    if let Some(expected) = &request.expected_version {
        // This waits for each node until it has responded or counts as down, so a partition is known afterwards.
        site.nodes().ping_all().await?;
        if !site.cluster.has_quorum() {
            let message =
                format!("the version of {service} is unknown without a majority of the nodes");
            let error = Error::new(ErrorKind::Unavailable, message);
            return Err(error.with_hint(
                "repeat the call on a node of the majority, or when more nodes are up",
            ));
        }
        let actual = state::version(&members, Some(&services.inventories.desired(&service)));
        if actual != *expected {
            let expected = Error::sanitize(expected);
            let message = format!("{service} has the version {actual}, and not {expected}");
            let error = Error::new(ErrorKind::Conflict, message);
            return Err(
                error.with_hint("another client has changed it; get it again, and decide anew")
            );
        }
    }
    valid.spec.disk_bytes = disk_limits::choose(&services, &valid).await?;
    Ok(spawn_operation(&site, |events| async move {
        let (mut changes, release_name) = (None, request.release.clone());
        let result = run(
            Arc::clone(&services),
            &valid,
            &turn,
            request,
            events,
            &mut changes,
        )
        .await;
        if let Some(error) = result.as_ref().err().filter(|_| turn.is_some())
            && let Some(release) = services
                .inventories
                .project(&valid.project)
                .current_release()
        {
            let desired = services.inventories.desired(&service);
            let failure = NewFailure {
                release,
                is_apply: true,
                release_name,
                message: &error.message_with_causes(),
                services: vec![failures::describe(&desired, valid.image(), changes)],
            };
            failure.store(&services.inventories).await;
        }
        result
    }))
}

/// Fails if a new service would inherit the backups of a removed one, which can have belonged to another customer.
async fn check_no_foreign_backups(services: &Services, valid: &ValidSpec) -> Result<()> {
    let (service, catalog) = (valid.service(), services.site.backups.as_ref());
    let name = service.to_string();
    let holder = catalog.and_then(|catalog| catalog.holders().remove(&name));
    let is_new = services.inventories.desired(&service).version().is_none();
    let Some(holder) = holder.filter(|_| is_new && valid.spec.replicas > 0) else {
        return Ok(());
    };
    // The service gets the data itself if its volumes still exist, or have been restored.
    for volume in &holder.volumes {
        if !location::find(&services.inventories, volume)
            .await?
            .copies
            .is_empty()
        {
            return Ok(());
        }
    }
    let message =
        format!("an earlier service {name} has left backups, which the new one could restore");
    Err(Error::new(ErrorKind::Conflict, message).with_hint(
        "restore them with POST /v1/backups/restore, or delete them with POST /v1/backups/remove",
    ))
}

fn check_release_name(name: &str) -> Result<()> {
    let limit = Release::MAX_NAME_BYTES;
    if (1..=limit).contains(&name.len()) && !name.contains(char::is_control) {
        return Ok(());
    }
    let message =
        format!("the name of a release needs 1 to {limit} bytes, without control characters");
    let hint = "use a version or the id of a commit, or omit release";
    Err(invalid(message, hint))
}

/// A dry run has no `turn`. `changes` gets those of the new revision, as soon as they are known.
async fn run(
    services: Arc<Services>,
    valid: &ValidSpec,
    turn: &Option<Turn>,
    request: ApplyRequest,
    events: Events<ApplyEvent, Applied>,
    changes: &mut Option<Changes>,
) -> Result<Applied> {
    let (site, local) = (Arc::clone(&services.site), services.site.local.node);
    provisions::check_networks(&site, valid)?;
    let before_pull = || send_event(&events, ApplyStage::Pulling, valid.image(), local);
    let credentials = request.credentials.as_ref();
    let image = images::provide(&services, valid, credentials, before_pull);
    let image = match &turn {
        Some(turn) => turn.prepare(image).await?,
        None => image.await?,
    };
    if let Some(credentials) = credentials.filter(|_| turn.is_some()) {
        services
            .images
            .keep_credentials(valid.image(), credentials, &valid.project)
            .await;
    }
    let template = valid.template(&image.latest.id);
    let mounts = image.facts().mounts_with(&template.settings);
    let mut revision = StoredRevision {
        id: revision_of(template.settings.labels()),
        number: 0,
        template: store::digest(&json!(template)),
        generation: 0,
        image: valid.image().to_owned(),
        image_id: image.latest.id.clone(),
        deployed_at: 0,
        node: local,
        has_data: stores_data(&mounts, template.settings.labels()),
        is_shareable: policy::is_shareable(template.settings.labels()) == Ok(true),
        creator: template.needs_entry_node().then_some(local),
        image_nodes: Vec::new(),
        is_interrupted: false,
        variant: 0,
        notes: RevisionNotes::default(),
    };
    let desired = services.inventories.desired(&valid.service());
    revision.notes.has_jobs = template.has_jobs();
    revision.notes.changes = template
        .changes(&site, &desired, &revision, desired.current())
        .await;
    changes.clone_from(&revision.notes.changes);
    // A service with 0 replicas keeps its containers.
    let replicas = match valid.spec.replicas {
        0 => desired.numbers().count(),
        count => count as usize,
    };
    let rollout = Rollout {
        service: valid.service(),
        name_pattern: format!("{}{NUMBER_MARK}", valid.prefix()),
        image_name: valid.image().to_owned(),
        scope: Scope::Deploy {
            replicas,
            confirm_data: request.confirm_data,
        },
        call: site.open_call(Caller::new(local, CallerKind::Api)),
        events: Some(events),
        neighbours: Neighbours::default(),
        last_copies: None,
        services,
        template,
        revision,
        image,
    };
    let mut warnings = warn_about_volumes(&site, valid);
    warnings.extend(warn_about_egress(&site, valid));
    let stays_stopped = valid.spec.replicas == 0
        || (request.keep_stopped && desired.current().is_some() && desired.is_stopped());
    let directives = valid.spec.caddy.as_deref().unwrap_or_default();
    let is_own = |(name, _): &(String, u16)| name.eq_ignore_ascii_case(&valid.name);
    let (own_ports, other_ports): (Vec<_>, Vec<_>) =
        named_services(directives).into_iter().partition(is_own);
    if let Some(turn) = turn.as_ref().filter(|_| !stays_stopped) {
        turn.prepare(Box::pin(wait_for_upstreams(&site, valid, other_ports)))
            .await?;
    }
    let routes = Routes::of(&rollout.services.inventories, &rollout.service);
    let mut applied = match &turn {
        _ if valid.spec.replicas == 0 => rollout.scale_to_zero(turn.as_ref()).await?,
        _ if stays_stopped => rollout.keep_stopped(turn.as_ref()).await?,
        Some(turn) => rollout.run(turn).await?,
        None => rollout.preview().await?,
    };
    applied.warnings.splice(..0, warnings);
    if let Some(turn) = &turn {
        NewRelease::of_service(&rollout.service, ReleaseKind::Deploy(request.release))
            .store(&rollout.services.inventories)
            .await?;
        Box::pin(routes.wait_for_changes(&rollout.services.inventories)).await?;
        if !stays_stopped {
            // A deploy that has nothing left to confirm succeeds despite a late cancellation.
            if !own_ports.is_empty() {
                turn.confirm(Box::pin(wait_for_upstreams(&site, valid, own_ports)))
                    .await?;
            }
            let protection = protection::wait(&rollout.services.inventories, valid);
            applied
                .warnings
                .extend(turn.cancellation.run(protection).await.unwrap_or_default());
        }
    }
    Ok(applied)
}

/// Waits until services of the project listen at ports that the directives name. Their requests would otherwise get 502.
async fn wait_for_upstreams(
    site: &Site,
    valid: &ValidSpec,
    ports: Vec<(String, u16)>,
) -> Result<()> {
    let (user, nodes) = (valid.service().to_string(), site.nodes());
    let hint = "correct its name, or apply that service first";
    for (name, port) in ports {
        let service = format!("{}/{name}", valid.project);
        closed_ports::wait_for_upstream(&nodes, &user, &service, port, hint).await?;
    }
    Ok(())
}

/// Returns the warnings for a service whose volumes exist, once its replicas can fail over.
pub(super) async fn warn_after_rollout(services: &Services, valid: &ValidSpec) -> Vec<String> {
    [
        warn_about_volumes(&services.site, valid),
        protection::wait(&services.inventories, valid).await,
    ]
    .concat()
}

fn warn_about_egress(site: &Site, valid: &ValidSpec) -> Option<String> {
    let mut hosts = site.cluster.plumbing().host_addresses().into_iter();
    let egress = &valid.spec.egress;
    let host = hosts.find(|ip| egress.contains(&Destination::Addresses((*ip).into())))?;
    Some(format!(
        "{host} in egress has no effect, because it is a host of the cluster; add a port, as in {host}:5432"
    ))
}

fn warn_about_volumes(site: &Site, valid: &ValidSpec) -> Vec<String> {
    let (spec, nodes) = (&valid.spec, site.nodes());
    let mounts = spec.container.mounts.iter();
    let warnings = mounts.filter(|mount| mount.is_volume()).filter_map(|mount| {
        let exists = |name: &str| nodes.iter().any(|node| node.volume(name).is_some());
        let (name, written) = (valid.volume_name(mount), mount.source());
        // A caller can mean an existing volume, although the name gets the prefix of the project.
        if exists(written) && !exists(&name) {
            return Some(format!("the volume {name} is new, and lacks the files of the existing volume {written}"));
        }
        (spec.replicas > 1 && !mount.is_read_only())
            .then(|| format!("all replicas write to the one volume {name}, which corrupts the files of a database"))
    });
    warnings.collect()
}
