//! Adds a failed `up` to the history of its project, and returns the project to its current release.
//!
//! The [`undo`](super::undo) has already restored the containers that were set aside. The other services need a rollout.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arpanet_core::deployment::{Changes, FailedChange, ServiceChange};

use super::journal::Journal;
use super::{Command, Commands, Step};
use crate::deployments::resumption;
use crate::docker::{Container, ContainerName, ContainerNameBuf, Settings, labels};
use crate::files::uploads::Upload;
use crate::model::{AnyContainer, DesiredState, ServiceId, split_temporary_of};
use crate::services::revisions::failures::{self, NewFailure};
use crate::services::revisions::{Template, custody};
use crate::transport::Site;

/// The version that a client has requested for a service.
#[derive(Debug, Clone)]
pub(super) struct RequestedVersion {
    template: Arc<Template>,
    /// The digests of the uploaded files, by their paths. Compose uploads them only before a start.
    files: BTreeMap<String, String>,
}

impl RequestedVersion {
    /// Returns its differences from the current release.
    async fn changes(&self, site: &Site, desired: &DesiredState) -> Option<Changes> {
        let revision = &desired.releases().latest()?.revision;
        let template = custody::load_template(site, &desired.service(), revision)
            .await
            .ok()?;
        let (earlier, mut later) = (template.content(revision), self.template.content(revision));
        let image_id = self.template.settings.labels().get(labels::IMAGE);
        if image_id != template.settings.labels().get(labels::IMAGE) {
            later.image_id = image_id;
        }
        later.files = if self.files.is_empty() {
            earlier.files.clone()
        } else {
            self.files.clone()
        };
        Some(later.changes_since(&earlier))
    }
}

impl Step {
    /// Records the request for a container, which the cluster can still refuse.
    pub(in crate::api) fn note_request(&self, name: &str, settings: &Settings) {
        let name = name.trim_start_matches('/');
        let replica = split_temporary_of(ContainerName::new(name), settings.labels())
            .map_or(name, |(_, replica)| replica);
        let site = &self.command().inventories.site;
        let template = Template::of_request(
            site,
            &ContainerNameBuf(replica.to_owned()),
            settings.clone(),
        );
        let version = RequestedVersion {
            template: Arc::new(template),
            files: BTreeMap::new(),
        };
        let service = ServiceId::of(replica, settings.labels());
        self.command()
            .journal
            .lock()
            .versions
            .insert(service, version);
    }
}

impl Commands {
    pub(in crate::api) fn note_upload(&self, container: &Container, upload: &Upload) {
        if let Some(command) = self.select(|journal| journal.has(container.id())) {
            let digests = upload.digests();
            if let Some(version) = command.journal.lock().versions.get_mut(&container.unit()) {
                version.files.extend(digests);
            }
        }
    }
}

impl Journal {
    /// Returns the services, each with its number of replicas before the command, or with 0.
    pub(super) fn with_earlier_replicas(
        &self,
        services: impl IntoIterator<Item = ServiceId>,
    ) -> BTreeMap<ServiceId, usize> {
        let with_count = |service| {
            let count = self.earlier_replicas.get(&service).copied();
            (service, count.unwrap_or_default())
        };
        services.into_iter().map(with_count).collect()
    }

    /// Returns the services that the client has changed, or has tried to.
    fn changed_services(&self, project: &str) -> BTreeSet<ServiceId> {
        let created = self
            .created
            .iter()
            .map(|new| ServiceId::in_project(project, new.service()));
        let others = self.versions.keys().chain(&self.further_services).cloned();
        created.chain(others).collect()
    }
}

/// Adds the command to the history, unless the project has no release.
pub(super) async fn store(command: &Command) {
    let inventories = &command.inventories;
    let (release, error, versions, all, created) = {
        let journal = command.journal.lock();
        let all = journal.changed_services(&command.project);
        let versions = journal.versions.clone();
        (
            journal.release,
            journal.failure.clone(),
            versions,
            all,
            journal.created.clone(),
        )
    };
    let exists = inventories
        .project(&command.project)
        .current_release()
        .is_some();
    let Some((release, error)) = release.zip(error).filter(|_| exists) else {
        return;
    };
    let mut services = Vec::new();
    for service in all {
        let desired = inventories.desired(&service);
        let new = created
            .iter()
            .find(|new| ServiceId::in_project(&command.project, new.service()) == service);
        if let Some(version) = versions.get(&service) {
            let changes = version.changes(&inventories.site, &desired).await;
            services.push(failures::describe(
                &desired,
                version.template.settings.image(),
                changes,
            ));
        } else if let Some(new) = new {
            services.push(failures::describe(&desired, new.settings.image(), None));
        } else if let Some(released) = desired.releases().latest() {
            let is_orphan = command.journal.lock().orphaned.contains(&service);
            let change = if is_orphan {
                ServiceChange::Removed
            } else {
                ServiceChange::Changed
            };
            services.push(FailedChange::new(
                service.to_string(),
                change,
                released.revision.image.clone(),
                None,
            ));
        }
    }
    let failure = NewFailure {
        release,
        is_apply: false,
        release_name: None,
        message: &error.message,
        services,
    };
    failure.store(inventories).await;
}

/// Returns the services that the command or an earlier failed one has changed to the current release. The caller owns the project.
pub(super) async fn return_to_release(command: &Command) {
    let (inventories, nodes) = (&command.inventories, command.nodes());
    let project = inventories.project(&command.project);
    let mut replicas = {
        let journal = command.journal.lock();
        let mut all = journal.changed_services(&command.project);
        // Another command has removed the services that are gone, unless they are orphans.
        all.retain(|service| {
            journal.orphaned.contains(service)
                || inventories.desired(service).exists()
                || !inventories.replicas_of(&nodes, service).is_empty()
        });
        let earlier = project
            .values()
            .filter(|state| !state.is_applied() && state.keeps_failed_revision());
        all.extend(earlier.map(DesiredState::service));
        let mut replicas = journal.with_earlier_replicas(all);
        // Replicas that another client has removed meanwhile stay removed.
        for (service, count) in &mut replicas {
            if !journal.further_services.contains(service) {
                *count = inventories.desired(service).numbers().count().min(*count);
            }
        }
        replicas
    };
    if command.journal.lock().release != project.current_release() {
        replicas.values_mut().for_each(|count| *count = 0);
    }
    Box::pin(resumption::undo(
        &command.services,
        &command.project,
        &replicas,
    ))
    .await;
    let project = inventories.project(&command.project);
    let kept = project
        .values()
        .filter(|state| !state.is_applied() && state.keeps_failed_revision());
    let kept = Vec::from_iter(kept.map(|state| state.name().as_str())).join(", ");
    if let Some(release) = project.current_release().filter(|_| !kept.is_empty())
        && let Some(error) = &mut command.journal.lock().failure
    {
        let advice = error
            .hint
            .take()
            .unwrap_or_else(|| "arpanet2 status has the next steps".to_owned());
        error.hint = Some(format!(
            "{} has returned to release {release}, except for {kept}; {advice}",
            command.project
        ));
    }
}
