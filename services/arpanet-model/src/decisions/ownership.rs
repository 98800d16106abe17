//! Keeps the projects of the service API apart, although the names that it derives are ambiguous.
//!
//! `acme_shop_data` is the volume `data` of the project `acme_shop`, and also the volume `shop_data` of `acme`. The first project keeps the name.

use super::survey::Survey;
use crate::docker::labels;
use crate::error::{Error, Result};
use crate::model::{AnyContainer, ContainerSummary, DataKind, ServiceId, VolumeLocation};

/// Whether a volume or a network belongs to another project. With an empty `owner`, it belongs to the operator, who has chosen its name.
pub fn is_foreign(owner: &str, project: &str) -> bool {
    !owner.is_empty() && owner != project
}

/// Fails if a new container of the service API would get the volume of another project, or the name of another service's replica.
///
/// The caller holds the locks of these names.
pub(super) fn check(survey: &Survey) -> Result<()> {
    let request = &survey.request;
    if !request.labels().is_applied() {
        return Ok(());
    }
    for location in &survey.volumes {
        let owner = owner_of(survey, location);
        if is_foreign(owner, &request.project) {
            let message = format!(
                "the volume {} belongs to the project {owner}",
                location.name
            );
            return Err(Error::conflict(message).with_hint("give the volume another name"));
        }
    }
    let (replica, service) = (request.shown_name(), ServiceId::declared(request.labels()));
    let is_rival = |known: &ContainerSummary| {
        known.replica() == replica
            && ServiceId::declared(known.labels()) != service
            && !survey.removals.covers(known)
    };
    match survey.nodes.containers().any(is_rival) {
        true => Err(name_is_taken(replica)),
        false => Ok(()),
    }
}

/// Returns the project that owns a volume, or an empty text.
///
/// An imported volume has no labels. It belongs to a project that derives its name and mounts it, and first of all to that of the request.
fn owner_of<'a>(survey: &'a Survey, location: &'a VolumeLocation) -> &'a str {
    // An existing volume hides the requests for its name.
    let volume = location.copies.first().or(location.requests.first());
    let label = volume.map_or("", |(_, volume)| volume.labels().get(labels::PROJECT));
    if !label.is_empty() {
        return label;
    }
    let users = (survey.nodes.containers())
        .filter(|known| known.has_data(DataKind::Volume, &location.name));
    let projects = users.map(|known| known.labels().get(labels::PROJECT));
    let deriving = projects.filter(|project| location.name.starts_with(&format!("{project}_")));
    deriving
        .max_by_key(|project| *project == survey.request.project)
        .unwrap_or_default()
}

pub fn name_is_taken(replica: &str) -> Error {
    let message = format!("a container of another service or client has the name {replica}");
    Error::conflict(message).with_hint("give the service another name")
}
