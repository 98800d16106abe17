//! A *trial* is a copy of a service's container without a network, which runs on a [`Stage`]. It loads a dump, or shows what that has left.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, BufReader, Seek};
use std::path::{Path, PathBuf};
use std::time::Duration;

use arpanet_core::Result;
use arpanet_core::runtime::{ExecOutput, ExecSpec};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::exchange::{self, NEW};
use super::section::{CONTENT, Section};
use super::source::{Part, Source, subpath_of};
use super::{Stage, Tool};
use crate::docker::{Json, Settings, mounts};
use crate::error::Error;
use crate::files::uploads;
use crate::model::DataKind;
use crate::services::replacement::sockets::ListListeners;
use crate::transport::outlast_prunes;
use crate::volumes::content;
use crate::volumes::content::files::{Directory, copy_permissions};

/// The time in which a program must initialize empty volumes, and become ready.
const INITIALIZATION_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The time for which a program that listens may fail its health check. A check can need the tables of the dump, or a network.
const CHECK_PATIENCE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A database can need this time to write its cache after a large import.
const STOP_SECONDS: u32 = 600;
/// A trial gets a copy of a mount that the dump does not replace, up to this size. A larger one is read-only.
const MAX_COPIED_BYTES: u64 = 256 << 20;
/// The official images of databases run the scripts in this directory on each empty volume.
const INITIAL_SCRIPTS: &str = "/docker-entrypoint-initdb.d";
/// An image that needs a network to start, such as one with Patroni, can start its plain database if it has this variable.
const TRIAL_VARIABLE: &str = "ARPANET_RESTORE=1";
/// PostgreSQL, MariaDB, MySQL and MongoDB have one of these at the top of their directories.
const SERVER_FILES: [&str; 3] = ["PG_VERSION", "ibdata1", "WiredTiger"];
#[rustfmt::skip]
const DROPPED_SETTINGS: [&str; 9] = [
    "Binds", "VolumesFrom", "PortBindings", "PublishAllPorts", "Links", "RestartPolicy", "AutoRemove", "Dns", "Sysctls",
];

/// What a trial gets.
#[derive(Debug, Clone, Copy)]
pub struct TrialSpec<'a> {
    /// The service.
    pub source: &'a Source,
    /// Its parts on the stage. The trial can only read the others.
    pub staged: &'a [Part],
    /// The staged parts that stand for the database. The trial sees the present files of the others.
    pub database: &'a [Part],
    /// Whether the database begins empty. Otherwise, it has what the previous trial has left.
    pub is_first: bool,
    /// Whether the image's scripts for new databases are hidden.
    pub skips_scripts: bool,
}

/// A running trial.
#[derive(Debug)]
pub struct Trial {
    /// Its container.
    pub tool: Tool,
    /// Whether it has passed the service's health check, if that has one.
    pub is_healthy: bool,
}

impl Source {
    /// Returns the subsets of these parts that might be its database, with the most likely one first.
    ///
    /// # Errors
    /// Those of the engine.
    pub async fn database_candidates(
        &self,
        stage: &Stage,
        parts: &[Part],
    ) -> Result<Vec<Vec<Part>>> {
        let engine = &stage.work.data.services.site.local;
        let image = engine.image(self.container.image_id()).await?;
        let declared = image["Config"]["Volumes"].entries();
        let declared = Vec::from_iter(declared.map(|(path, _)| mounts::clean(&format!("/{path}"))));
        let is_declared = |part: &Part| {
            let is_related = |path: &String| {
                Path::new(path).starts_with(&part.target)
                    || Path::new(&part.target).starts_with(path)
            };
            declared.iter().any(is_related)
        };
        let select = |is_wanted: &dyn Fn(&Part) -> bool| {
            Vec::from_iter(parts.iter().filter(|part| is_wanted(part)).cloned())
        };
        let has_declared = |part: &Part| {
            declared
                .iter()
                .any(|path| Path::new(path).starts_with(&part.target))
        };
        let mut all = vec![
            select(&has_declared),
            select(&is_declared),
            select(&|part| is_declared(part) || part.kind != DataKind::Path),
            select(&|_| true),
        ];
        all.retain(|parts| !parts.is_empty());
        all.dedup();
        Ok(all)
    }
}

/// Creates an empty directory for a section, or else a copy of it. Returns false if that would be too large. Blocks.
fn provide(root: &Path, section: &Section, is_empty: bool) -> io::Result<bool> {
    let (new, (parent, name)) = (exchange::reset(root, section)?, section.open_parent(root)?);
    let (present, copy) = (parent.join(&name), new.create(CONTENT)?);
    if parent.status(&name)?.is_none() {
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        return copy.file.set_permissions(mode).map(|()| true);
    } else if is_empty {
        return copy_permissions(&present, &copy.join(".")).map(|()| true);
    } else if section.contains_work() || content::measure(&present)?.bytes > MAX_COPIED_BYTES {
        return Ok(false);
    }
    let mut archive = tempfile::tempfile_in(new.join("."))?;
    content::pack(&present, &mut archive)?;
    archive.rewind()?;
    content::unpack(&new.join(CONTENT), BufReader::new(archive)).map(|()| true)
}

/// Returns the directories at the top of a section in which a load has left no file, such as the uploads beside a database of SQLite. Blocks.
///
/// A server's own directory has none, because its earlier files must not meet the new ones.
fn other_directories(root: &Path, section: &Section) -> io::Result<Vec<PathBuf>> {
    let (parent, name) = section.open_parent(root)?;
    let new = section.open_work(root)?.enter(NEW)?.enter(CONTENT)?;
    let is_of_server = (new.names()?.iter()).any(|name| SERVER_FILES.iter().any(|it| name == it));
    if is_of_server || parent.status(&name)?.is_none() {
        return Ok(Vec::new());
    }
    let (present, mut others) = (parent.enter(&name)?, Vec::new());
    for name in section.names(&present, Path::new(""))? {
        let is_directory = present.status(&name)?.is_some_and(|it| it.is_directory());
        if is_directory && !has_files(&new, &name)? && has_files(&present, &name)? {
            others.push(name.into());
        }
    }
    Ok(others)
}

/// Whether an entry is a file, or has one at any level. Blocks.
fn has_files(parent: &Directory, name: &OsStr) -> io::Result<bool> {
    match parent.status(name)? {
        Some(status) if status.is_directory() => {
            let directory = parent.enter(name)?;
            for name in directory.names()? {
                if has_files(&directory, &name)? {
                    return Ok(true);
                }
            }
            Ok(false)
        }
        status => Ok(status.is_some()),
    }
}

impl Stage {
    /// Lets these parts keep the directories that are not those of the loaded dump.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn keep_other_directories(&mut self, parts: &[Part]) -> Result<()> {
        let find = |root: &Path, section: &Section| {
            Ok((section.work.clone(), other_directories(root, section)?))
        };
        let is_own = |section: &Section| self.belongs_to(section, parts) && !section.is_nested();
        let mut found = BTreeMap::from_iter(self.work.on_sections("read", is_own, find).await?);
        for divided in &mut self.work.record.parts {
            for section in &mut divided.sections {
                section
                    .omitted
                    .extend(found.remove(&section.work).unwrap_or_default());
            }
        }
        Ok(())
    }

    /// Returns a value for each part that changes with each write to its new content.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn fingerprints(&self, parts: &[Part]) -> Result<Vec<Vec<String>>> {
        let measure = |root: &Path, section: &Section| {
            let new = section.open_work(root)?.enter(NEW)?;
            Ok(content::measure(&new.join(CONTENT))?.fingerprint)
        };
        let mut all = Vec::new();
        for part in parts {
            let is_own = |section: &Section| self.work.sections_of(part).contains(section);
            all.push(self.work.on_sections("read", is_own, measure).await?);
        }
        Ok(all)
    }

    /// Starts a trial, and returns when it is ready.
    ///
    /// The images of databases initialize their volumes with a temporary server, which does not listen for other hosts.
    /// So a program with an exposed port must listen, and also pass its health check.
    ///
    /// # Errors
    /// Those of the engine, and if the program ends or does not become ready within ten minutes.
    pub async fn start_trial(&self, spec: TrialSpec<'_>) -> Result<Trial> {
        let (site, original) = (&self.work.data.services.site, &spec.source.container);
        let settings = self.trial_settings(spec).await?;
        let (tool, engine) = (Tool::new(site).await, &site.local);
        let files = uploads::of_container(site, original).await?;
        let start = || async {
            tool.create(&settings).await?;
            let id = engine.inspect(tool.name()).await?.id().to_owned();
            for upload in &files {
                uploads::send(engine, &id, upload).await?;
            }
            engine.start(&id).await.map(|()| id)
        };
        let (id, since) = (outlast_prunes(start).await?, Instant::now());
        let (has_port, mut listening) = (!settings.exposed_tcp_ports().is_empty(), None);
        loop {
            tool.check_running().await?;
            if has_port && !engine.ask(ListListeners::with(&id)).await?.is_empty() {
                listening.get_or_insert_with(Instant::now);
            }
            if listening.is_some() || !has_port {
                let is_healthy = self.passes_check(&tool, &settings).await;
                let patience = CHECK_PATIENCE + settings.check_time("StartPeriod");
                if is_healthy || listening.is_some_and(|since| since.elapsed() > patience) {
                    return Ok(Trial { tool, is_healthy });
                }
            }
            if since.elapsed() > INITIALIZATION_TIMEOUT {
                let message = "the service's program does not become ready without a network";
                return Err(Error::conflict(message).into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn passes_check(&self, tool: &Tool, settings: &Settings) -> bool {
        let Some(command) = settings.check_command() else {
            return true;
        };
        let run = async {
            let runtime = self.work.data.services.site.cluster.runtime().ok()?;
            let (name, spec) = (tool.name().parse().ok()?, ExecSpec::new(command));
            let mut output = runtime.exec(&name, &spec).await.ok()?.output;
            loop {
                if let ExecOutput::Exited(code) = output.recv().await? {
                    return Some(code);
                }
            }
        };
        timeout(CHECK_PATIENCE, run).await == Ok(Some(0))
    }

    /// Returns the mounts that give a trial a part at a target, or `None` if it gets the present files.
    async fn trial_mounts(
        &self,
        spec: TrialSpec<'_>,
        part: &Part,
        target: &str,
    ) -> Result<Option<Vec<Value>>> {
        let (sections, is_database) = (self.work.sections_of(part), spec.database.contains(part));
        let subpath = subpath_of(&spec.source.container, target);
        if sections.is_empty() || (sections.len() > 1 && !is_database) {
            return Ok(None);
        } else if spec.is_first || !is_database {
            let inner = subpath.clone();
            let provide = move |root: &Path, section: &Section| {
                let is_provided = provide(root, section, is_database)?;
                let new = section.open_work(root)?.enter(NEW)?;
                std::fs::create_dir_all(new.join(CONTENT).join(&inner)).map(|()| is_provided)
            };
            let is_own = |section: &Section| sections.contains(section);
            if self.work.on_sections("copy", is_own, provide).await? == [false] {
                return Ok(None);
            }
        }
        let mount = |section: &Section| {
            let source = section.work.join(NEW).join(CONTENT).join(&subpath);
            let target = PathBuf::from_iter(Path::new(target).iter().chain(&section.position));
            if spec.is_first && is_database && part.kind != DataKind::Path && !section.is_nested() {
                // The engine fills only a volume with the files that the image has at that path.
                let options = json!({"type": "none", "o": "bind", "device": source});
                let driver = json!({"DriverConfig": {"Name": "local", "Options": options}});
                return json!({"Type": "volume", "Target": target, "VolumeOptions": driver});
            }
            json!({"Type": "bind", "Source": source, "Target": target})
        };
        Ok(Some(sections.iter().map(mount).collect()))
    }

    async fn trial_settings(&self, spec: TrialSpec<'_>) -> Result<Settings> {
        let original = &spec.source.container;
        let mut settings = original.settings();
        let mut mounts = settings.json["HostConfig"]["Mounts"].items().to_vec();
        mounts.retain(|mount| !["bind", "volume"].contains(&mount["Type"].text()));
        for mount in original.mounts() {
            if spec.skips_scripts && Path::new(&mount.target).starts_with(INITIAL_SCRIPTS) {
                continue;
            }
            let mut parts = spec.staged.iter();
            let staged = match parts.find(|part| part.source == mount.source) {
                Some(part) => self.trial_mounts(spec, part, &mount.target).await?,
                None => None,
            };
            let kind = if mount.is_bind() { "bind" } else { "volume" };
            let present = json!({"Type": kind, "ReadOnly": true, "Source": mount.source, "Target": mount.target});
            mounts.extend(staged.unwrap_or_else(|| vec![present]));
        }
        if spec.skips_scripts {
            mounts.push(json!({"Type": "tmpfs", "Target": INITIAL_SCRIPTS, "TmpfsOptions": {"Mode": 0o755}}));
        }
        // A server might look its own name up.
        let own_name = format!("{}:127.0.0.1", settings.host_name());
        settings.set_image(original.image_id());
        settings.json.object_mut().remove("NetworkingConfig");
        settings.json["StopTimeout"] = STOP_SECONDS.into();
        let variables = [settings.json["Env"].items(), &[json!(TRIAL_VARIABLE)]].concat();
        settings.json["Env"] = variables.into();
        let host = settings.json["HostConfig"].object_mut();
        host.retain(|name, _| !DROPPED_SETTINGS.contains(&name.as_str()));
        host.insert("Mounts".to_owned(), mounts.into());
        host.insert("NetworkMode".to_owned(), "none".into());
        host.insert("ExtraHosts".to_owned(), json!([own_name]));
        Ok(settings)
    }
}
