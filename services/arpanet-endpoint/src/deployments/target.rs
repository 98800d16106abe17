//! Finds the revision that a rollback deploys. That is an earlier revision, with those present settings that must stay.
//!
//! With `image_only`, all settings stay. Otherwise, only the confinement does: `untrusted`, `egress` and `registries`.
//! A PaaS sets these, and a customer can request a rollback.

use arpanet_core::deployment::{RollbackRequest, ServiceSpec};
use arpanet_core::{Error, ErrorKind, Result};
use serde_json::json;

use super::spec::ValidSpec;
use super::{images, provisions};
use crate::decisions::rollback::{Candidate, is_awaited};
use crate::docker::{Settings, labels};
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
    let target = match earlier {
        Some(version) => Some(derive(services, &desired, version, request).await?),
        None => None,
    };
    let containers = services.inventories.replicas_of(&nodes, &service);
    Ok(Candidate {
        containers: containers.into_iter().cloned().collect(),
        is_awaited: is_awaited(&service, nodes.containers()),
        desired,
        target,
    })
}

/// If the present settings make the earlier version a new revision, this stores its template.
async fn derive(
    services: &Services,
    desired: &DesiredState,
    version: ServiceVersion,
    request: &RollbackRequest,
) -> Result<(ServiceVersion, Settings)> {
    let (site, service) = (&services.site, &desired.service());
    // A later deploy of the same revision can have come from another host.
    let same = desired
        .history()
        .iter()
        .find(|own| own.is_same(&version.revision));
    let earlier = same.unwrap_or(&version.revision);
    let (mut revision, mut template) = (
        earlier.clone(),
        custody::load_template(site, service, earlier).await?,
    );
    let is_applied = template.settings.labels().is_applied();
    if desired.current().is_some() && is_applied != desired.is_applied() {
        let message =
            format!("{service} has changed between Compose and the service API since that release");
        return Err(Error::new(ErrorKind::Conflict, message)
            .with_hint("choose a later release, or remove the service first"));
    }
    let last = desired.deployed_revisions().next().unwrap_or(earlier);
    if !last.is_same(earlier) && (is_applied || request.image_only) {
        let present = custody::load_template(site, service, last).await?;
        let derived = match request.image_only {
            true if (&last.image, &last.image_id) == (&earlier.image, &earlier.image_id) => {
                (revision, template) = (last.clone(), present);
                None
            }
            true => {
                (revision.has_data, revision.is_shareable, revision.creator) =
                    (last.has_data, last.is_shareable, last.creator);
                Some(with_image(services, present, &template, earlier).await?)
            }
            false => confine(services, present, &template, earlier).await?,
        };
        if let Some(derived) = derived {
            template = derived;
            custody::store_template(site, service, &template).await?;
            revision.id = revision_of(template.settings.labels());
            (revision.template, revision.generation) =
                (store::digest(&json!(template)), labels::now());
            revision.variant = template.variant(site, desired, &revision).await;
        }
    }
    revision.notes.changes = template
        .changes(site, desired, &revision, desired.current())
        .await;
    (revision.notes.rollback_to, revision.notes.has_failed) =
        (Some(version.revision.number), false);
    // An existing service keeps the number and the names of its replicas.
    Ok((
        ServiceVersion {
            revision,
            ..desired.version().unwrap_or(version)
        },
        template.settings,
    ))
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

/// Returns an `earlier` template with the `present` confinement, or `None` if it has that already.
async fn confine(
    services: &Services,
    present: Template,
    earlier: &Template,
    revision: &StoredRevision,
) -> Result<Option<Template>> {
    // A template that was read from a container has these settings, but no spec.
    let egress = present.settings.egress();
    let is_same = earlier.settings.egress() == egress && earlier.registries == present.registries;
    let mut spec = match &earlier.spec {
        Some(spec) if egress.is_some() || !is_same => spec.clone(),
        None if !is_same => return Err(refuse(revision, "the service has no stored spec for it")),
        _ => return Ok(None),
    };
    (spec.untrusted, spec.registries) = (egress.is_some(), present.registries);
    spec.egress = egress.unwrap_or_default();
    let valid = validate(services, spec, revision).await?;
    match is_same {
        true => Ok(None),
        false => to_template(services, valid, revision).await.map(Some),
    }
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
        "revision {} cannot keep the present confinement: {cause}",
        revision.number
    );
    Error::new(ErrorKind::PermissionDenied, message).with_hint(
        "choose another revision, or apply a spec with that version and the confinement that it needs",
    )
}
