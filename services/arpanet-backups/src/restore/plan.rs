//! Finds the volumes and paths of this node that a backup fills, and fetches its files.

use std::sync::Arc;

use arpanet_core::backup::{RestoreRequest, Restored};
use arpanet_core::{Error, ErrorKind, Result, label};
use arpanet_endpoint::data::{DataAccess, DataKind, Part, Source, Stage};
use futures_util::future::try_join_all;

use super::{Item, describe, members};
use crate::catalog::project_of;
use crate::context::{Context, conflict, error, node_name};
use crate::layout::{self, Manifest};
use crate::restic::Session;

/// The directory into which restic restores.
const TARGET: &str = "/restore";
/// A host's SELinux labels are its own, and restic would fail if it could not set or remove one.
const RESTORE: [&str; 7] = [
    "restore",
    "--no-lock",
    "--sparse",
    "--verify",
    "--exclude-xattr=security.selinux",
    "--target",
    TARGET,
];

/// The restore of one service, whose checks have passed.
pub(super) struct Plan {
    pub(super) item: Item,
    pub(super) session: Session,
    /// `None` if the service has no container, and for a restore into a new volume.
    pub(super) source: Option<Source>,
    /// The volumes and paths that get the data. For a dump, those that might.
    pub(super) parts: Vec<Part>,
    /// The part in the backup for each of these. Empty for a dump, and for a restore into a new volume.
    saved: Vec<Part>,
    /// The space that the files need.
    pub(super) bytes: u64,
}

pub(super) fn describe_item(context: &Context, item: &Item, parts: &[Part]) -> Restored {
    let mut restored = Restored::default();
    restored.backup = item
        .backup
        .describe(&context.directories.store, &context.cluster);
    restored.service.clone_from(&item.name);
    restored.targets = parts.iter().map(describe).collect();
    restored.replaces_data = parts.iter().any(|part| !part.is_empty);
    restored
}

fn needs_container(name: &str, cause: &str) -> Error {
    let hint =
        "create it without starting it, as docker compose create does, and repeat the command";
    conflict(
        format!("{name} needs its container for the restore, because {cause}"),
        hint,
    )
}

impl Plan {
    pub(super) async fn make(
        context: &Arc<Context>,
        data: &DataAccess,
        item: Item,
        request: &RestoreRequest,
    ) -> Result<Self> {
        let mut plan = Self {
            session: context.open(data, &item.backup.repository).await?,
            bytes: item.backup.snapshot.bytes,
            source: None,
            parts: Vec::new(),
            saved: Vec::new(),
            item,
        };
        // An outside location that does not respond fails here, and not after restic's retries.
        if plan.item.backup.repository.place.node().is_none() {
            plan.session.list().await?;
        }
        if let Some(volume) = &request.volume {
            if data.node_of_volume(volume).await?.is_some() {
                return Err(conflict(
                    format!("the volume {volume} exists"),
                    "choose a new name",
                ));
            }
            plan.parts = vec![Part::new_volume(volume, serde_json::Value::Null)];
            return Ok(plan);
        }
        // The node that has got the request can be of a release without leaders.
        members::check_is_no_member(context, data, &plan.item)?;
        plan.source = data.source(&plan.item.name).await?;
        if plan.item.backup.snapshot.is_dump {
            plan.place_dump()?;
        } else {
            plan.place_files().await?;
        }
        for volume in plan.item.filled_volumes.clone() {
            plan.yield_to(&[Part::new_volume(&volume, serde_json::Value::Null)]);
        }
        plan.check_apart(request).await.map(|()| plan)
    }

    async fn read_manifest(&self) -> Result<Manifest> {
        let arguments = [
            "dump",
            "--no-lock",
            &self.item.backup.snapshot.id,
            layout::MANIFEST,
        ];
        let unknown = |_| {
            error(
                ErrorKind::Unsupported,
                "the backup has an unknown format",
                "upgrade arpanet2",
            )
        };
        serde_json::from_slice(&self.session.run(&arguments).await?.output).map_err(unknown)
    }

    fn place_dump(&mut self) -> Result<()> {
        let name = &self.item.name;
        let source = self.source.as_ref();
        let source = source.ok_or_else(|| needs_container(name, "the backup is a dump"))?;
        self.parts = source
            .parts
            .iter()
            .filter(|part| !part.is_file)
            .cloned()
            .collect();
        if source.policy.load.is_none() || source.policy.dump.is_none() || self.parts.is_empty() {
            let message = format!(
                "the backup is a dump, and {name} lacks the commands that read it into a volume and check the result"
            );
            let hint = format!(
                "deploy it with the labels {} and {}, or get the dump with --volume NEW",
                label::BACKUP_DUMP,
                label::BACKUP_LOAD
            );
            return Err(conflict(message, hint));
        }
        Ok(())
    }

    async fn place_files(&mut self) -> Result<()> {
        let (manifest, data) = (self.read_manifest().await?, &self.session.data);
        if manifest.user_mapping != data.user_mapping().await? {
            let node = node_name(data, self.session.context.node);
            let message = format!(
                "the files would get other owners, because {node} has another setting userns-remap"
            );
            return Err(conflict(
                message,
                "restore on a node with the setting of the original one",
            ));
        }
        if manifest.is_of_member && self.source.is_none() {
            let name = &self.item.name;
            let message = format!("{name} needs the containers of all members for the restore");
            let hint = "create them without starting them, as docker compose create does, and repeat the command";
            return Err(conflict(message, hint));
        }
        self.bytes = manifest.used_bytes;
        for saved in manifest.parts {
            let part = match &self.source {
                _ if self.item.keeps_shared && saved.is_shared() => None,
                Some(source) => self.mounted_part(source, &saved)?,
                None => self.free_volume(&saved).await?,
            };
            if let Some(mut part) = part {
                part.excluded.extend(saved.excluded.clone());
                part.mount_points.clone_from(&saved.mount_points);
                self.parts.push(part);
                self.saved.push(saved);
            }
        }
        Ok(())
    }

    /// Returns the mount that gets a part of the backup. One that was empty, or that is excluded now, needs none.
    fn mounted_part(&self, source: &Source, saved: &Part) -> Result<Option<Part>> {
        let name = &self.item.name;
        let is_own =
            self.item.name == self.item.backup.repository.name && self.item.group.is_none();
        let is_match = |part: &&Part| {
            if is_own {
                layout::directory(part) == layout::directory(saved)
            } else {
                part.target == saved.target
                    && (part.kind == DataKind::Path) == (saved.kind == DataKind::Path)
            }
        };
        match source.parts.iter().find(is_match) {
            Some(part) => Ok(Some(part.clone())),
            None if saved.is_empty || source.policy.excludes(&saved.target) => Ok(None),
            None => {
                let message = format!(
                    "the backup has {} at {}, which {name} does not mount",
                    describe(saved),
                    saved.target
                );
                Err(conflict(
                    message,
                    "deploy the service with that mount, or get the files with --volume NEW",
                ))
            }
        }
    }

    /// Returns the volume for a service without a container. It must not have data yet, because only a container's data can be backed up.
    async fn free_volume(&self, saved: &Part) -> Result<Option<Part>> {
        let (data, name, volume) = (&self.session.data, &self.item.name, &saved.source);
        if saved.kind != DataKind::Volume && saved.is_empty {
            return Ok(None);
        } else if saved.kind != DataKind::Volume || saved.has_driver {
            return Err(needs_container(
                name,
                &format!("the backup has {}", describe(saved)),
            ));
        }
        let node = data.node_of_volume(volume).await?;
        if let Some(node) = node.filter(|node| *node != self.session.context.node) {
            let node = node_name(data, node);
            return Err(conflict(
                format!("{node} has the volume {volume}"),
                format!("add --node {node}"),
            ));
        }
        match data.volume(volume).await? {
            Some(present) if present.is_empty => Ok(Some(present)),
            Some(_) => Err(needs_container(
                name,
                &format!("the volume {volume} has files"),
            )),
            None => Ok(Some(Part::new_volume(volume, saved.labels.clone()))),
        }
    }

    /// Fails if a restore into another service would change the original, or pass data between customers.
    async fn check_apart(&self, request: &RestoreRequest) -> Result<()> {
        let (name, from) = (&self.item.name, &self.item.backup.repository.name);
        let Session { context, data, .. } = &self.session;
        let is_own_group = (self.item.group.as_ref()).is_some_and(|group| {
            group == from || context.led_group_of(data, from).as_ref() == Some(group)
        });
        let Some(source) = self
            .source
            .as_ref()
            .filter(|_| name != from && !is_own_group)
        else {
            return Ok(());
        };
        let (holder, project) = (self.item.holder.as_ref(), project_of(from));
        let is_other_project = project.is_empty() || project != project_of(name);
        let is_untrusted = source.is_untrusted() || holder.is_some_and(|it| it.is_untrusted);
        if is_other_project && is_untrusted && !request.is_same_customer {
            let message = format!(
                "{from} and {name} might belong to different customers, because one of them is untrusted"
            );
            let hint = "set is_same_customer if both projects have the same owner";
            return Err(error(ErrorKind::PermissionDenied, message, hint));
        }
        let is_here = holder.is_some_and(|it| it.data.node == self.session.context.node);
        for part in &self.parts {
            let users = self
                .session
                .data
                .services_with(std::slice::from_ref(part))
                .await?;
            let is_original = |user: &String| {
                user == from
                    || (is_other_project && !project.is_empty() && project_of(user) == project)
            };
            let is_same = |own: &Part| {
                (is_here || part.is_shared())
                    && (own.source == part.source || (own.has_driver && own.driver == part.driver))
            };
            if users.iter().any(is_original)
                || holder.is_some_and(|it| it.parts.iter().any(is_same))
            {
                let message = format!(
                    "{name} shares {} with {from}, which the restore would change, too",
                    describe(part)
                );
                let hint = format!(
                    "give {name} its own, or omit it with {}",
                    label::BACKUP_EXCLUDE
                );
                return Err(conflict(message, hint));
            }
        }
        Ok(())
    }

    /// Gives up the parts that an earlier plan fills.
    pub(super) fn yield_to(&mut self, taken: &[Part]) {
        for index in (0..self.parts.len()).rev() {
            if taken.iter().any(|it| it.source == self.parts[index].source) {
                self.parts.remove(index);
                if !self.item.backup.snapshot.is_dump {
                    self.saved.remove(index);
                }
            }
        }
    }

    /// Fails unless the disks have room for the backup beside the present data.
    pub(super) async fn check_room(&self, stage: &Stage) -> Result<()> {
        let room = stage.room(&self.parts).await?;
        let mut bytes = self.bytes;
        // The size of a snapshot includes the holes of its files.
        if bytes > room && self.saved.is_empty() && !self.item.backup.snapshot.is_dump {
            bytes = self.read_manifest().await?.used_bytes;
        }
        if bytes <= room || self.parts.is_empty() {
            return Ok(());
        }
        let node = node_name(&self.session.data, self.session.context.node);
        let message = format!("{node} has no room for the backup beside the present data");
        Err(error(
            ErrorKind::Exhausted,
            message,
            format!("free disk space on {node}"),
        ))
    }

    /// Fetches the whole snapshot into the new volume.
    pub(super) async fn fetch_all(&self, stage: &Stage) -> Result<()> {
        let snapshot = format!("{}:{}", self.item.backup.snapshot.id, layout::ROOT);
        let arguments = [&RESTORE[..], &[&snapshot]].concat();
        let mounts = stage.mounts(&self.parts[0], TARGET);
        self.session
            .check(self.session.attempt(&arguments, &mounts).await?)
            .map(drop)
    }

    /// Fetches each part with its own restic, which would otherwise try to link the files that two parts share.
    pub(super) async fn fetch_parts(&self, stage: &Stage) -> Result<()> {
        let mut fetches = Vec::new();
        for (part, saved) in self.parts.iter().zip(&self.saved) {
            fetches.push(async move {
                let content = layout::content(saved);
                let filter = format!("--include={content}");
                let arguments = [&RESTORE[..], &[&self.item.backup.snapshot.id, &filter]].concat();
                let mounts = stage.mounts(part, &format!("{TARGET}{content}"));
                self.session
                    .check(self.session.attempt(&arguments, &mounts).await?)
                    .map(drop)
            });
        }
        try_join_all(fetches).await.map(drop)
    }
}
