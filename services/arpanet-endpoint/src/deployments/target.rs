//! Finds the revision that a rollback deploys. That is an earlier revision, with those present settings that must stay.
//!
//! With `image_only`, all settings stay. Otherwise, only the [safeguards](super::safeguards) do.

use arpanet_core::deployment::{Changes, RollbackRequest, ServiceSpec};
use arpanet_core::{Error, ErrorKind, Result};
use serde_json::json;

use super::safeguards::Versions;
use super::spec::ValidSpec;
use super::{images, provisions};
use crate::decisions::changes::abbreviate;
use crate::decisions::rollback::{Candidate, is_awaited, shares_data_or_url};
use crate::docker::labels;
use crate::model::{DesiredState, ServiceVersion, StoredRevision, revision_of};
use crate::services::Services;
use crate::services::revisions::{Template, custody};
use crate::transport::store;

/// Collects the facts for the rollback of a service to an `earlier` version. With `None`, the rollback removes the service.
pub(super) async fn survey(
    services: &Services,
    desired: DesiredState,
    earlier: Option<ServiceVersion>,
    request: &RollbackRequest,
) -> Result<Candidate> {
    let (nodes, service) = (services.site.nodes(), desired.service());
    let containers = services.inventories.replicas_of(&nodes, &service);
    let mut candidate = Candidate {
        containers: containers.into_iter().cloned().collect(),
        is_awaited: is_awaited(&service, nodes.containers()),
        desired,
        target: None,
        changes: None,
        safeguards: Vec::new(),
    };
    if let Some(version) = earlier {
        Box::pin(derive(services, &mut candidate, version, request)).await?;
    }
    Ok(candidate)
}

/// Gives a candidate its target. If the present settings make the earlier version a new revision, this stores its template.
async fn derive(
    services: &Services,
    candidate: &mut Candidate,
    version: ServiceVersion,
    request: &RollbackRequest,
) -> Result<()> {
    let desired = &candidate.desired;
    let (site, service) = (&services.site, &desired.service());
    // A later deploy of the same revision can have come from another host.
    let same = desired
        .history()
        .iter()
        .find(|own| own.is_same(&version.revision));
    let earlier = same.unwrap_or(&version.revision);
    let mut revision = earlier.clone();
    let mut template = custody::load_template(site, service, earlier).await?;
    let is_applied = template.settings.labels().is_applied();
    if desired.current().is_some() && is_applied != desired.is_applied() {
        let message =
            format!("{service} has changed between Compose and the service API since that release");
        return Err(Error::new(ErrorKind::Conflict, message)
            .with_hint("choose a later release, or remove the service first"));
    }
    let last = desired.deployed_revisions().next().unwrap_or(earlier);
    let present = custody::load_template(site, service, last).await?;
    let (mut is_derived, mut heirs) = (false, Vec::new());
    if request.image_only {
        is_derived = (&last.image, &last.image_id) != (&earlier.image, &earlier.image_id);
        (revision.has_data, revision.is_shareable, revision.creator) =
            (last.has_data, last.is_shareable, last.creator);
        let copy = custody::load_template(site, service, last).await?;
        if is_derived {
            template = with_image(services, copy, &template, earlier).await?;
        } else {
            (revision, template) = (last.clone(), copy);
        }
    } else {
        heirs = find_heirs(services, desired, earlier, &template).await?;
        let own = with_safeguards(desired, last, is_applied);
        let own_template = custody::load_template(site, service, own).await?;
        let others = heirs
            .iter()
            .map(|(other, template)| (other, template, false));
        let sources = [(own, &own_template, !own.notes.has_failed)];
        for (present_revision, present, can_end) in sources.into_iter().chain(others) {
            let versions = Versions {
                present,
                present_revision,
                earlier: &mut template,
                earlier_revision: &mut revision,
                can_end,
            };
            candidate.safeguards.extend(versions.keep_safeguards());
        }
        candidate.safeguards.sort_unstable();
        candidate.safeguards.dedup();
        is_derived |= !candidate.safeguards.is_empty();
        if is_derived {
            template = complete(services, template, earlier).await?;
        } else if let Some(mut spec) = template.spec.clone()
            && spec.untrusted
            && !last.is_same(earlier)
        {
            // The address of its registry can have changed.
            spec.registries.clone_from(&template.registries);
            validate(services, spec, earlier).await?;
        }
    }
    let content = template.content(&revision);
    let changes = content.changes_since(&present.content(last));
    // The plan compares a renamed service with the containers that run in its place.
    candidate.changes = Some(match heirs.last() {
        Some((other, template)) => content.changes_since(&template.content(other)),
        None => changes.clone(),
    });
    if is_derived && changes == Changes::default() {
        (revision, template) = (last.clone(), present);
    } else if is_derived {
        custody::store_template(site, service, &template).await?;
        revision.id = revision_of(template.settings.labels());
        (revision.template, revision.generation) = (store::digest(&json!(template)), labels::now());
        revision.variant = template.variant(site, desired, &revision).await;
    }
    revision.notes.has_jobs = template.has_jobs();
    revision.notes.changes = desired.current().map(|_| abbreviate(changes));
    (revision.notes.rollback_to, revision.notes.has_failed) =
        (Some(version.revision.number), false);
    // An existing service keeps the number and the names of its replicas.
    let version = ServiceVersion {
        revision,
        ..desired.version().unwrap_or(version)
    };
    candidate.target = Some((version, template.settings));
    Ok(())
}

/// Returns the revision whose safeguards a service has. A failed `up` changes none, unless its service has data, and keeps the new version.
fn with_safeguards<'a>(
    desired: &'a DesiredState,
    last: &'a StoredRevision,
    is_applied: bool,
) -> &'a StoredRevision {
    match desired.releases().latest() {
        Some(released) if !is_applied && !last.has_exclusive_data() => &released.revision,
        _ => last,
    }
}

/// Returns the later services that have taken over the data or a URL of an `earlier` revision, as after a rename.
async fn find_heirs(
    services: &Services,
    desired: &DesiredState,
    earlier: &StoredRevision,
    template: &Template,
) -> Result<Vec<(StoredRevision, Template)>> {
    let mut heirs = Vec::new();
    if desired.current().is_some() && !desired.is_stopped() {
        return Ok(heirs);
    }
    let project = services.inventories.project(desired.project());
    let mut numbers = Vec::from_iter(project.headers().iter().map(|header| header.number));
    numbers.retain(|number| {
        let version = desired.releases().version_in(*number);
        version.is_some_and(|own| own.revision.is_same(earlier))
    });
    for other in project.values() {
        let is_absent = |number: &u64| other.releases().version_in(*number).is_none();
        if let Some(current) = other.current().filter(|_| numbers.iter().any(is_absent)) {
            let own = custody::load_template(&services.site, &other.service(), current).await?;
            if shares_data_or_url(&template.settings, &own.settings) {
                heirs.push((current.clone(), own));
            }
        }
    }
    Ok(heirs)
}

/// Makes a template that has got other safeguards that of a new revision.
async fn complete(
    services: &Services,
    mut template: Template,
    revision: &StoredRevision,
) -> Result<Template> {
    if !template.settings.labels().is_applied() {
        // Compose must see that the containers match neither the earlier nor the present file.
        let hash = store::digest(template.settings.labels().0);
        template.settings.set_label(labels::CONFIG_HASH, hash);
        return Ok(template);
    }
    let mut spec = template
        .spec
        .ok_or_else(|| refuse(revision, "the service has no stored spec for it"))?;
    spec.registries = template.registries;
    let valid = validate(services, spec, revision).await?;
    to_template(services, valid, revision).await
}

/// Returns the `present` template with the image of an `earlier` one, whose revision is `revision`.
async fn with_image(
    services: &Services,
    mut present: Template,
    earlier: &Template,
    revision: &StoredRevision,
) -> Result<Template> {
    if present.settings.labels().is_applied() {
        let mut spec = present
            .spec
            .ok_or_else(|| refuse(revision, "the service has no stored spec"))?;
        (spec.container.image, spec.registries) =
            (Some(revision.image.clone()), present.registries);
        return to_template(
            services,
            validate(services, spec, revision).await?,
            revision,
        )
        .await;
    }
    // Compose must see from these labels that the containers differ from its file.
    let settings = &mut present.settings;
    if settings.image() != revision.image {
        let hash = store::digest(&json!([
            settings.labels().get(labels::CONFIG_HASH),
            revision.image
        ]));
        settings.set_label(labels::CONFIG_HASH, hash);
        settings.set_image(&revision.image);
    }
    settings.set_label(labels::IMAGE, earlier.settings.labels().get(labels::IMAGE));
    Ok(present)
}

/// Fails if `apply` would refuse the spec.
async fn validate(
    services: &Services,
    spec: ServiceSpec,
    revision: &StoredRevision,
) -> Result<ValidSpec> {
    let valid = ValidSpec::new(spec).map_err(|error| refuse(revision, &error.to_string()))?;
    let source = images::check_source(&services.site, &valid).await;
    source.map_err(|error| refuse(revision, &error.to_string()))?;
    Ok(valid)
}

async fn to_template(
    services: &Services,
    mut valid: ValidSpec,
    revision: &StoredRevision,
) -> Result<Template> {
    if let Some(router) = valid.spec.open_to.as_deref().map(str::to_lowercase) {
        valid.router_network = Some(provisions::router_network(services, &router).await?);
    }
    Ok(valid.template(&revision.image_id))
}

fn refuse(revision: &StoredRevision, cause: &str) -> Error {
    let message = format!(
        "revision {} cannot keep the present safeguards: {cause}",
        revision.number
    );
    Error::new(ErrorKind::PermissionDenied, message).with_hint(
        "choose another revision, or apply a spec with that version and the safeguards that it needs",
    )
}
