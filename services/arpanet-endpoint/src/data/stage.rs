//! Replaces data of this node by other content, which first arrives beside it.
//!
//! Each [`Phase`] is stored, so a power cut ends with all earlier data or all new data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use arpanet_core::Result;
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;

use super::exchange::{self, NEW};
use super::section::{CONTENT, Section};
use super::sharing::users;
use super::source::{Part, Source, below, on_files};
use super::work::{self, Phase, Work};
use super::{DataAccess, ToolMount};
use crate::docker::{Json, Volume};
use crate::error::Error;
use crate::inventory::job_runs::JobPause;
use crate::keepers;
use crate::model::DataKind;
use crate::volumes::content::files::copy_permissions;
use crate::volumes::{disk, location};

/// The places in which new content for some parts arrives. Unless it [ends](Self::end), it stays as [interrupted work](DataAccess::interrupted).
#[derive(Debug)]
pub struct Stage {
    pub(super) work: Work,
    /// The stopped containers keep their protection from prunes while these exist.
    locks: Vec<OwnedMutexGuard<()>>,
    pauses: Vec<JobPause>,
}

impl DataAccess {
    /// Creates an empty place for the new content of each part, and the volumes that are missing.
    ///
    /// # Errors
    /// Those of the engine and the disk, and a conflict if another node has one of the volumes.
    pub async fn stage(&self, id: &str, parts: &[Part]) -> Result<Stage> {
        let mut stage = Stage {
            work: Work::new(self, id).await,
            locks: Vec::new(),
            pauses: Vec::new(),
        };
        match stage.create(parts).await {
            Ok(()) => Ok(stage),
            Err(error) => stage.end().await.and(Err(error)),
        }
    }

    /// Returns the backups and restores that a crash or an error has interrupted. The caller must [end](Stage::end) each.
    ///
    /// # Errors
    /// Those of the engine and the disk.
    pub async fn interrupted(&self) -> Result<Vec<Stage>> {
        let all = Work::interrupted(self).await?;
        if !all.is_empty() {
            // Their programs can still be running.
            keepers::remove_orphans(&self.services.inventories).await?;
        }
        for work in &all {
            work.hold().await?;
        }
        let resume = |work| Stage {
            work,
            locks: Vec::new(),
            pauses: Vec::new(),
        };
        Ok(all.into_iter().map(resume).collect())
    }

    /// Returns the phase of this node's restore with an id, or `None` after its end.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn phase_of(&self, id: &str) -> Result<Option<Phase>> {
        Ok(work::read(self, id).await?.map(|record| record.phase))
    }
}

impl Stage {
    /// A path can be a single file. So its content is the entry with this name in a directory.
    pub const PATH_ENTRY: &str = CONTENT;

    async fn create(&mut self, parts: &[Part]) -> Result<()> {
        let (data, mut held) = (self.work.data.clone(), Vec::new());
        let site = &data.services.site;
        for part in parts {
            let device = part.driver["Options"]["device"].text();
            let is_bound = part.driver["Options"]["o"].text().contains("bind");
            let directory = match part.kind {
                DataKind::Path => part.path.parent(),
                _ => is_bound.then_some(Path::new(device)),
            };
            if let Some(path) = directory.map(Path::to_owned) {
                let task = format!("create {}", path.display());
                let create = move |root: &Path| std::fs::create_dir_all(below(root, &path));
                on_files(site, &task, create).await?;
            }
            if part.kind != DataKind::Path {
                self.provide_volume(part).await?;
                held.push(part.source.clone());
            }
        }
        self.work.divide(parts, held).await?;
        // Each part gets its own new content, also if it is inside another one.
        let roots = self
            .work
            .record
            .parts
            .iter()
            .map(|it| it.sections[0].path());
        let roots = Vec::from_iter(roots);
        for divided in &mut self.work.record.parts {
            let own = divided.sections[0].path();
            let is_other_part = |path: &Path| {
                let mut inner = roots.iter().filter(|root| root.starts_with(&own));
                inner.any(|root| *root != own && path.starts_with(root))
            };
            (divided.sections).retain(|section| !is_other_part(&section.path()));
            for section in &mut divided.sections {
                let path = section.path();
                let inner = roots.iter().filter(|root| **root != path);
                let inner = inner.filter_map(|root| root.strip_prefix(&path).ok());
                section.omitted.extend(inner.map(Path::to_owned));
            }
        }
        self.work.store().await?;
        let paths = parts.iter().filter(|part| part.kind == DataKind::Path);
        let paths = Vec::from_iter(paths.map(|part| part.path.clone()));
        let prepare = move |root: &Path, section: &Section| {
            let new = exchange::reset(root, section)?;
            if !paths.contains(&section.path()) {
                let (content, (parent, name)) = (new.create(CONTENT)?, section.open_parent(root)?);
                copy_permissions(&parent.join(name), &content.join("."))?;
            }
            Ok(())
        };
        let prepared = (self.work).on_sections("prepare the restore of", |_| true, prepare);
        Ok(prepared.await.map(drop)?)
    }

    async fn provide_volume(&mut self, part: &Part) -> Result<()> {
        let inventories = self.work.data.services.inventories.clone();
        let (site, name) = (&inventories.site, &part.source);
        if self.work.data.volume(name).await?.is_some() {
            return Ok(());
        }
        let copies = location::find(&inventories, name).await?.copies;
        if let Some((engine, _)) = copies.iter().find(|(_, copy)| !copy.is_shared()) {
            return Err(Error::conflict(format!("{} has the volume {name}", engine.name)).into());
        }
        self.work.record.new_volumes.push(name.clone());
        self.work.store().await?;
        site.local.create_volume(&part.to_volume()).await?;
        Ok(())
    }

    /// Returns the id of its restore.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.work.id
    }

    /// Returns its progress.
    #[must_use]
    pub fn phase(&self) -> Phase {
        self.work.record.phase
    }

    /// Returns the value that [`stop_users`](Self::stop_users) has stored, or null.
    #[must_use]
    pub fn note(&self) -> &Value {
        &self.work.record.note
    }

    /// Returns the mounts with which a program writes the new content of a part to a path.
    ///
    /// For a path of the host, that must end with [`PATH_ENTRY`](Self::PATH_ENTRY).
    #[must_use]
    pub fn mounts(&self, part: &Part, target: &str) -> Vec<ToolMount> {
        let mount = |section: &Section| {
            let (new, target) = (section.work.join(NEW), Path::new(target));
            if part.kind == DataKind::Path && !section.is_nested() {
                return ToolMount::new(new, target.parent().unwrap_or(target), true);
            }
            let target = PathBuf::from_iter(target.iter().chain(&section.position));
            ToolMount::new(new.join(CONTENT), target, true)
        };
        self.work.sections_of(part).iter().map(mount).collect()
    }

    /// Returns the free bytes on the disks of some parts.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn room(&self, parts: &[Part]) -> Result<u64> {
        let measure = |root: &Path, section: &Section| {
            let work = section.open_work(root)?;
            Ok((work.require(".")?.inode.device, work.room()?))
        };
        let is_wanted = |section: &Section| self.belongs_to(section, parts);
        let rooms = self.work.on_sections("measure", is_wanted, measure).await?;
        Ok(BTreeMap::from_iter(rooms).values().sum())
    }

    /// Adds a file with its id to the new content of these parts, so that a program can reset the state that it keeps elsewhere.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn mark(&self, parts: &[Part]) -> Result<()> {
        let id = self.id().to_owned();
        let mark = move |root: &Path, section: &Section| exchange::mark(root, section, &id);
        let is_own = |section: &Section| self.belongs_to(section, parts) && !section.is_nested();
        Ok(self
            .work
            .on_sections("mark", is_own, mark)
            .await
            .map(drop)?)
    }

    pub(super) fn belongs_to(&self, section: &Section, parts: &[Part]) -> bool {
        (parts.iter()).any(|part| self.work.sections_of(part).contains(section))
    }

    /// Returns the keys of the containers that it has [stopped](Self::stop_users).
    #[must_use]
    pub fn user_keys(&self) -> Vec<String> {
        let users = self.work.record.users.iter();
        users.map(|user| user.key.clone()).collect()
    }

    /// Stops the containers that mount these parts. Its [end](Self::end) starts them again, except for jobs.
    ///
    /// The containers of `sources` also start if they have not run, but only after the data is replaced. `note` is stored first.
    ///
    /// # Errors
    /// Those of the engine and the disk, and a conflict if a scheduled job of their projects does not end within a minute.
    pub async fn stop_users(
        &mut self,
        parts: &[Part],
        sources: &[&Source],
        note: Value,
    ) -> Result<()> {
        let data = self.work.data.clone();
        self.pauses = data.pause_jobs(parts).await?;
        (self.work.record.users, self.locks) = data.keep_users(parts, sources).await?;
        self.work.record.note = note;
        self.work.store().await?;
        Ok(data.stop(&self.work.record.users).await?)
    }

    /// Writes the new content of these parts to the disk, and enters [`Phase::Ready`]. Other parts keep their content.
    ///
    /// So does a disk inside a part, if its new content is empty and the part does not list it among its mount points.
    ///
    /// # Errors
    /// Those of the disk, and a conflict if the content does not fit its place.
    pub async fn prepare(&mut self, parts: &[Part]) -> Result<()> {
        let mut replaced = Vec::new();
        for part in parts {
            let mount_points = part.mount_points.clone();
            let check = move |root: &Path, section: &Section| {
                let is_replaced = exchange::check(root, section)?
                    || !section.is_nested()
                    || mount_points.contains(&section.position);
                section.open_work(root)?.sync()?;
                Ok(is_replaced.then(|| section.work.clone()))
            };
            let is_own = |section: &Section| self.work.sections_of(part).contains(section);
            let works = self.work.on_sections("restore", is_own, check).await?;
            replaced.extend(works.into_iter().flatten());
        }
        self.work.record.replaced = replaced;
        // After a power cut, the engine must still know that the containers are stopped.
        disk::sync(&self.work.data.services.site).await?;
        Ok(self.work.advance(Phase::Ready).await?)
    }

    /// Decides that the new content replaces the data.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn commit(&mut self) -> Result<()> {
        if self.phase() == Phase::Ready {
            self.work.advance(Phase::Committed).await?;
        }
        Ok(())
    }

    /// Replaces the data after a commit, and returns when it is on the disk. A second call continues.
    ///
    /// # Errors
    /// Those of the engine and the disk. The data is incomplete then.
    pub async fn install(&mut self) -> Result<()> {
        let data = self.work.data.clone();
        let (inventories, site) = (&*data.services.inventories, &*data.services.site);
        type Step = fn(&Path, &Section) -> std::io::Result<()>;
        let steps: [(Phase, Step, Phase); 2] = [
            (Phase::Committed, exchange::clear, Phase::Cleared),
            (Phase::Cleared, exchange::fill, Phase::Installed),
        ];
        for (phase, step, next) in steps {
            if self.phase() != phase {
                continue;
            }
            // A client of the engine's own socket can have started a container.
            for user in users(site, &self.replaced_parts(), false).await? {
                if user.is_running() {
                    site.local.stop(user.id()).await?;
                }
            }
            let run = move |root: &Path, section: &Section| {
                step(root, section)?;
                section.open_work(root)?.sync()
            };
            let is_replaced = |section: &Section| self.work.record.replaced.contains(&section.work);
            self.work.on_sections("replace", is_replaced, run).await?;
            self.work.advance(next).await?;
        }
        for name in &self.work.record.new_volumes {
            location::remove_requests(&location::find(inventories, name).await?).await?;
        }
        Ok(site.local.announce(&[]).await?)
    }

    /// Returns the parts that get new content.
    fn replaced_parts(&self) -> Vec<Part> {
        let record = &self.work.record;
        let all = record.parts.iter();
        let replaced = all.filter(|it| record.replaced.contains(&it.sections[0].work));
        replaced.map(|it| it.part.clone()).collect()
    }

    /// Starts the stopped containers, and deletes the content that is not in use. After a commit, it must be [installed](Self::install) first.
    ///
    /// # Errors
    /// Those of the engine and the disk. Unless a container has refused its start, the work then counts as interrupted.
    pub async fn end(mut self) -> Result<()> {
        let (data, mut started) = (self.work.data.clone(), Ok(()));
        if self.phase() == Phase::Ready {
            self.work.advance(Phase::Preparing).await?;
        }
        self.locks.clear();
        if !self.note().is_null() {
            // Entrypoints walk through their volumes.
            let removed = self.work.remove_directories(Section::contains_work).await;
            let is_restored = self.phase() == Phase::Installed;
            started = data.start(&self.work.record.users, is_restored).await;
            if started.as_ref().is_err_and(Error::is_unavailable) {
                return Ok(started?);
            }
            (self.work.record.users, self.work.record.note) = Default::default();
            self.work.store().await.and(removed)?;
        }
        self.work.end().await?;
        Ok(started?)
    }
}

impl Part {
    /// Whether it is a volume whose files are on a file server, or with a plugin.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.has_driver && (self.driver["Driver"] != "local" || self.to_volume().is_shared())
    }

    /// Returns the request that creates its volume.
    pub(super) fn to_volume(&self) -> Volume {
        let (driver, options) = (&self.driver["Driver"], &self.driver["Options"]);
        let json = serde_json::json!({"Name": self.source, "Labels": self.labels, "Driver": driver, "Options": options});
        Volume { json }
    }
}
