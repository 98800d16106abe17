//! Keeps the confinement of a service through a rollback: its `untrusted`, `egress` and `registries`. A PaaS sets these, and a customer can request a rollback.

use arpanet_core::{Error, ErrorKind, Result};
use serde_json::json;

use super::spec::ValidSpec;
use super::{images, provisions};
use crate::model::{DesiredState, StoredRevision, revision_of};
use crate::services::Services;
use crate::services::revisions::custody;
use crate::transport::store;

/// Returns an earlier revision with the confinement of the current one. If that makes it another revision, stores its template.
///
/// # Errors
/// [`ErrorKind::PermissionDenied`] if `apply` would refuse the earlier spec with that confinement, or if the spec is unknown.
pub(super) async fn keep(
    services: &Services,
    desired: &DesiredState,
    revision: &StoredRevision,
) -> Result<StoredRevision> {
    let (site, service) = (&services.site, desired.service());
    let Some(current) = desired.current().filter(|_| desired.is_applied()) else {
        return Ok(revision.clone());
    };
    let present = custody::load_template(site, &service, current).await?;
    let earlier = custody::load_template(site, &service, revision).await?;
    // A template that was read from a container has these settings, but no spec.
    let egress = present.settings.egress();
    let is_same = earlier.settings.egress() == egress && earlier.registries == present.registries;
    let refuse = |cause: String| {
        let message = format!(
            "revision {} cannot keep the present confinement: {cause}",
            revision.number
        );
        Error::new(ErrorKind::PermissionDenied, message).with_hint(
            "choose another revision, or apply a spec with that version and the confinement that it needs",
        )
    };
    let mut spec = match earlier.spec {
        Some(spec) if egress.is_some() || !is_same => spec,
        None if !is_same => return Err(refuse(format!("{service} has no stored spec for it"))),
        _ => return Ok(revision.clone()),
    };
    (spec.untrusted, spec.registries) = (egress.is_some(), present.registries);
    spec.egress = egress.unwrap_or_default();
    let mut valid = ValidSpec::new(spec).map_err(|error| refuse(error.to_string()))?;
    let source = images::check_source(site, &valid).await;
    source.map_err(|error| refuse(error.to_string()))?;
    if is_same {
        return Ok(revision.clone());
    }
    if let Some(router) = valid.spec.open_to.as_deref().map(str::to_lowercase) {
        valid.router_network = Some(provisions::router_network(services, &router).await?);
    }
    let template = valid.template(&revision.image_id);
    custody::store_template(site, &service, &template).await?;
    Ok(StoredRevision {
        id: revision_of(template.settings.labels()),
        template: store::digest(&json!(template)),
        ..revision.clone()
    })
}
