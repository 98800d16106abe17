//! The request and the files from which each replica of a revision is created.

use std::path::Path;

use arpanet_core::deployment::{Changes, ServiceSpec};
use arpanet_core::label;
use serde::{Deserialize, Serialize};

use super::custody::load_template;
use crate::decisions::changes::{Content, abbreviate};
use crate::docker::{
    ApiVersion, Container, ContainerName, ContainerNameBuf, Json, Mount, Settings, labels,
};
use crate::error::Result;
use crate::files::FileBundle;
use crate::files::uploads::{self, Upload};
use crate::model::{
    AnyContainer, Dependencies, DesiredState, OriginalRequest, Pull, StoredRevision, Workload, job,
    means,
};
use crate::services::hooks::{self, Hook};
use crate::services::{builder, recipe};
use crate::transport::Site;

/// Limits the mounted files in a template, which must fit into one request.
const MAX_FILE_BYTES: usize = 16 << 20;

/// A replica as its client has requested it, before any placement. It has secrets, so it never enters a record.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Template {
    pub(crate) settings: Settings,
    /// The version of Docker's API in which the settings were requested.
    pub(crate) version: Option<ApiVersion>,
    pub(crate) uploads: Vec<Upload>,
    /// The name of the replica from which it was read. Compose makes that name an alias.
    pub(crate) source_name: ContainerNameBuf,
    /// Whether that replica has a `post_start` hook that a new one [can lack](hooks::can_be_lost).
    pub(crate) has_hook: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) hooks: Vec<Hook>,
    /// `None` unless an `apply` has stored it.
    pub(crate) spec: Option<ServiceSpec>,
    /// The field of the spec with this name. Version 0.1.6 reads it only from here.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) registries: Vec<String>,
    /// The files that the replica has mounted, for a rollback while their host is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) files: Option<FileBundle>,
}

/// Removes from the settings of a replica what holds only for one container.
fn generalize(site: &Site, settings: &mut Settings) {
    for mount in settings.mounts() {
        if mount.is_anonymous() && !mount.source.is_empty() {
            settings.renew_volume(&mount.source);
        }
    }
    for prefix in [label::PLACEMENT, label::PUBLISHED, label::FORMER_ADDRESSES] {
        settings.remove_labels(prefix);
    }
    // The id of another container ends with its next deploy, and the name of its replica stays.
    let nodes = site.nodes();
    settings.replace_references(|reference| {
        let other = nodes.containers().find(|known| means(reference, *known))?;
        Some(other.replica().to_string())
    });
}

impl Template {
    /// Creates the template that a client's request for a replica would get, without its files.
    pub(crate) fn of_request(site: &Site, replica: &ContainerName, mut settings: Settings) -> Self {
        generalize(site, &mut settings);
        Self {
            settings,
            version: None,
            uploads: Vec::new(),
            source_name: replica.to_owned(),
            has_hook: false,
            hooks: Vec::new(),
            spec: None,
            registries: Vec::new(),
            files: None,
        }
    }

    /// Reads the template of an inspected container of this node.
    pub(super) async fn of_container(site: &Site, inspected: &Container) -> Result<Self> {
        let request = builder::stored_request(site, inspected).await;
        let mut settings = recipe::requested_settings(inspected, request.as_ref());
        let original = OriginalRequest::of(inspected.labels());
        settings.replace_sources(|mount| original.source(&mount.target).cloned());
        if let Some(name) = &original.image {
            settings.set_image(name);
        }
        if !original.ports.is_null() {
            let host_config = settings.json.field_mut("HostConfig");
            *host_config.field_mut("PortBindings") = original.ports;
        }
        let former_ids = inspected.labels().former_ids();
        let mut ids = former_ids.chain([inspected.id().as_str()]);
        if ids.any(|id| id.get(..12) == Some(settings.host_name())) {
            settings.set_host_name("");
        }
        generalize(site, &mut settings);
        let files = FileBundle::of_container(site, inspected).await.ok();
        Ok(Self {
            files: files.filter(|files| (1..=MAX_FILE_BYTES).contains(&files.size())),
            settings,
            version: request.and_then(|request| request.version),
            uploads: uploads::of_container(site, inspected).await?,
            source_name: inspected.replica().to_owned(),
            has_hook: hooks::can_be_lost(site, inspected.id(), inspected.key()).await?,
            hooks: hooks::of_container(site, inspected.key()).await?,
            spec: None,
            registries: Vec::new(),
        })
    }

    pub(crate) fn has_jobs(&self) -> bool {
        job::label_names(self.settings.labels()).next().is_some()
    }

    /// Returns the settings of the replica with this number and name.
    pub(crate) fn replica(&self, number: u32, name: &ContainerName) -> Settings {
        let (mut settings, mut endpoints) = (self.settings.clone(), self.settings.endpoints());
        let aliases = endpoints
            .values_mut()
            .filter_map(|endpoint| endpoint.get_mut("Aliases")?.as_array_mut());
        for alias in aliases
            .flatten()
            .filter(|alias| **alias == self.source_name.0)
        {
            *alias = name.as_str().into();
        }
        settings.set_endpoints(endpoints);
        settings.set_label(labels::NUMBER, number);
        settings
    }

    pub(crate) fn content<'a>(&self, revision: &'a StoredRevision) -> Content<'a> {
        Content {
            image_id: &revision.image_id,
            settings: self.replica(0, ContainerName::new("")),
            files: self.uploads.iter().flat_map(Upload::digests).collect(),
        }
    }

    /// Returns how its `revision` differs from an `earlier` one, or `None` if the template of that is unavailable.
    pub(crate) async fn changes(
        &self,
        site: &Site,
        desired: &DesiredState,
        revision: &StoredRevision,
        earlier: Option<&StoredRevision>,
    ) -> Option<Changes> {
        let template = load_template(site, &desired.service(), earlier?).await;
        let earlier = template.ok()?.content(earlier?);
        Some(abbreviate(self.content(revision).changes_since(&earlier)))
    }

    /// Returns the [variant](StoredRevision::variant) of its new `revision`: that of a kept revision with the same content, or else a new one.
    pub(crate) async fn variant(
        &self,
        site: &Site,
        desired: &DesiredState,
        revision: &StoredRevision,
    ) -> u64 {
        // The id of a spec covers its image and its files.
        let is_ambiguous = |other: &&StoredRevision| {
            other.id == revision.id && !self.settings.labels().is_applied()
        };
        let (files, mut variant) = (self.content(revision).files, 0);
        for other in Vec::from_iter(desired.deployed_revisions().filter(is_ambiguous)) {
            let template = load_template(site, &desired.service(), other).await;
            let other_files = template.map(|template| template.content(other).files);
            if other.image_id == revision.image_id && other_files.unwrap_or_default() == files {
                return other.variant;
            }
            variant = revision.generation;
        }
        variant
    }

    /// Returns the paths that it reads on its client's host. A writable path is found without that host.
    fn read_paths(&self) -> impl Iterator<Item = String> {
        let is_read = |mount: &Mount| mount.is_host_path() && !mount.is_writable;
        let mounts = self.settings.mounts().into_iter();
        mounts.filter(is_read).map(|mount| mount.source)
    }

    fn entry_feature(&self) -> Option<String> {
        let dependencies = Dependencies::of(&self.settings);
        Some(dependencies.feature_with(Pull::NeedsEntry)?.to_string())
    }

    /// Whether it means files or programs of its client's host.
    pub(crate) fn needs_entry_node(&self) -> bool {
        self.read_paths().next().is_some() || self.entry_feature().is_some()
    }

    /// Describes the first path or feature of its client's host that these copies cannot replace.
    pub(crate) fn find_unmet_need(&self, copies: &FileBundle) -> Option<String> {
        let directory = self.settings.labels().get(labels::WORKING_DIR);
        let serves_own_host = Workload::of(self.settings.labels()).serves_own_host();
        // Such a container gets the paths outside of its project from its own host.
        let is_needed = |path: &Path| !serves_own_host || path.starts_with(directory);
        let missing = self
            .read_paths()
            .find(|path| is_needed(path.as_ref()) && !copies.has(path.as_ref()));
        missing
            .map(|path| format!("the path {path}"))
            .or_else(|| self.entry_feature())
    }
}
