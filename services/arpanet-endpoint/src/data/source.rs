//! Finds the volumes and paths of a container of this node.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::DataAccess;
use super::sharing::users;
use crate::docker::{Container, Json, Mount, Status, labels};
use crate::error::{Error, Fault, Optional, Result};
use crate::model::backup::BackupPolicy;
use crate::model::{AnyContainer, DataKind, ServiceId, stable_hash};
use crate::services::relocation::transfer::target;
use crate::services::start;
use crate::transport::{ClusterLock, Lease, Site};

/// Bind mounts of the host's root, or of something below these directories, give a container access to its host. They are not its data.
const SYSTEM_DIRECTORIES: [&str; 3] = ["/dev", "/run", "/var/run"];

/// A volume, a directory or a file with data. `Debug` output hides the options of a driver, which can have a password.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Its kind.
    pub kind: DataKind,
    /// The name of the volume, or the path on the host.
    pub source: String,
    /// The path in the container.
    pub target: String,
    /// The labels of the volume.
    pub labels: Value,
    /// Whether the volume has a driver or options, so that its files are outside of the engine's directory.
    pub has_driver: bool,
    /// Whether it is a directory without entries.
    pub is_empty: bool,
    /// The `Driver` and the `Options` of such a volume.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    #[debug(skip)]
    pub driver: Value,
    /// The paths below it that backups omit.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub excluded: BTreeSet<PathBuf>,
    /// In a backup, the paths below it at which other disks were mounted.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub mount_points: BTreeSet<PathBuf>,
    /// Whether it is a single file.
    #[serde(skip)]
    pub is_file: bool,
    /// Whether it is a path that does not exist. The engine creates it at the container's first start.
    #[serde(skip)]
    pub is_missing: bool,
    /// Whether a move has brought the volume to this node.
    #[serde(skip)]
    pub has_moved: bool,
    /// Changes when the volume or the directory is created anew, or moves.
    #[serde(skip)]
    pub identity: String,
    /// The path of its files as the engine sees it, without links.
    #[serde(skip)]
    pub(super) path: PathBuf,
}

impl Part {
    /// Describes a named volume that does not exist yet.
    #[must_use]
    pub fn new_volume(name: &str, labels: Value) -> Self {
        Self {
            kind: DataKind::Volume,
            source: name.to_owned(),
            target: String::new(),
            labels,
            has_driver: false,
            is_empty: true,
            driver: Value::Null,
            excluded: BTreeSet::new(),
            mount_points: BTreeSet::new(),
            is_file: false,
            is_missing: false,
            has_moved: false,
            identity: String::new(),
            path: PathBuf::new(),
        }
    }
}

/// Returns the path at which this process finds a file of the engine, which has this `root`.
pub(super) fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

pub(super) fn is_data_path(path: &Path) -> bool {
    path.parent().is_some()
        && !SYSTEM_DIRECTORIES
            .iter()
            .any(|system| path.starts_with(system))
}

/// The data of one container at one moment.
#[derive(Debug)]
pub struct Source {
    /// The container's backup labels.
    pub policy: BackupPolicy,
    /// Its data.
    pub parts: Vec<Part>,
    pub(super) container: Container,
}

impl Source {
    /// Returns the container's name.
    #[must_use]
    pub fn container(&self) -> &str {
        self.container.name()
    }

    /// Whether the container runs, and is not paused.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.container.status() == Status::Running
    }

    /// Whether its container has been started. The inventory learns that a moment later.
    #[must_use]
    pub fn has_run(&self) -> bool {
        self.container.status() != Status::Created
    }

    /// Whether it belongs to a customer whom the cluster does not trust.
    #[must_use]
    pub fn is_untrusted(&self) -> bool {
        self.container.settings().egress().is_some()
    }

    /// Returns a hash of the identities of all parts. The backups of version 0.1.6 have that in their tags.
    #[must_use]
    pub fn identity(&self) -> String {
        let all = Vec::from_iter(self.parts.iter().map(|part| &*part.identity));
        format!("{:014x}", stable_hash(&all.join(" ")))
    }
}

/// The services and the volumes that concern some data.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct LockNames {
    services: BTreeSet<String>,
    volumes: BTreeSet<String>,
}

/// Keeps deploys, moves and new containers away from some data, until it is dropped.
#[derive(Debug)]
pub struct SourceLock(
    #[expect(dead_code, reason = "it releases the locks when it is dropped")] Lease,
);

impl DataAccess {
    /// Returns the data of this node's container with a [name of backups](super::Subject::replica), or `None` if it has no such container.
    ///
    /// # Errors
    /// Those of the engine. A conflict if the container has a duplicate, or its volumes are moving.
    pub async fn source(&self, name: &str) -> arpanet_core::Result<Option<Source>> {
        let (site, inventories) = (&self.services.site, &self.services.inventories);
        let mut subjects = self.subjects().into_iter();
        let Some(subject) =
            subjects.find(|it| it.name == name && it.holder.node == site.local.node)
        else {
            return Ok(None);
        };
        let inspected = site.local.inspect(&subject.container).await;
        let Some(container) = inspected.unless(Fault::NotFound)? else {
            return Ok(None);
        };
        start::check_unique(site, site.local.node, container.name())?;
        let mut policy = BackupPolicy::of(container.labels())?;
        // A change of the leader must not delete the backups that the rule of another member keeps.
        if let Some(retention) = subject.group_retention {
            policy.retention = retention;
        }
        let (mounts, mut parts) = (container.mounts(), Vec::new());
        for data in container.data() {
            let is_anonymous = data.kind == DataKind::Anonymous;
            let is_own = |mount: &&Mount| {
                data.name
                    == *if is_anonymous {
                        &mount.target
                    } else {
                        &mount.source
                    }
            };
            // An engine lists the mounts in any order.
            if let Some(mount) = mounts
                .iter()
                .filter(is_own)
                .min_by_key(|mount| &mount.target)
                && subject.kinds.contains(&data.kind)
                && !policy.excludes(&mount.target)
            {
                inventories.check_volume_not_moving(&mount.source)?;
                if let Some(mut part) = describe(site, data.kind, mount).await? {
                    for mount in mounts.iter().filter(is_own) {
                        let subpath = subpath_of(&container, &mount.target);
                        let inner = policy.excluded_below(&mount.target);
                        part.excluded.extend(inner.map(|path| subpath.join(path)));
                    }
                    parts.push(part);
                }
            }
        }
        Ok(Some(Source {
            policy,
            parts,
            container,
        }))
    }

    /// Returns the part for a volume of this node, or `None` if it has no such volume.
    ///
    /// # Errors
    /// Those of the engine.
    pub async fn volume(&self, name: &str) -> arpanet_core::Result<Option<Part>> {
        let mount = Mount {
            source: name.to_owned(),
            target: String::new(),
            is_writable: true,
        };
        let part = describe(&self.services.site, DataKind::Volume, &mount).await;
        Ok(part.unless(Fault::NotFound)?.flatten())
    }

    /// Returns a part with the present path of its files. A container must have mounted a volume with a driver.
    pub(super) async fn locate(&self, part: &Part) -> Result<Part> {
        let (site, mut part) = (&self.services.site, part.clone());
        if part.kind != DataKind::Path {
            let volume = site.local.volume(&part.source).await?;
            let path = PathBuf::from(volume.json["Mountpoint"].text());
            let task = format!("read the volume {}", part.source);
            part.path = on_files(site, &task, move |root| resolve(root, &path)).await?;
        }
        Ok(part)
    }

    /// Returns the names of the services on this node that mount some data, as in `shop/db`.
    ///
    /// # Errors
    /// Those of the engine.
    pub async fn services_with(&self, parts: &[Part]) -> arpanet_core::Result<BTreeSet<String>> {
        let users = users(&self.services.site, parts, false).await?;
        Ok(users.iter().map(|user| user.unit().to_string()).collect())
    }

    /// Returns what a node must [lock](Self::lock) for some data of this one.
    ///
    /// # Errors
    /// Those of the engine.
    pub async fn lock_names(&self, parts: &[Part]) -> arpanet_core::Result<LockNames> {
        let volumes = parts.iter().filter(|part| part.kind == DataKind::Volume);
        Ok(LockNames {
            services: self.services_with(parts).await?,
            volumes: volumes.map(|part| part.source.clone()).collect(),
        })
    }

    /// Waits for the end of the deploys and moves that concern some data. Its node must read the [source](Self::source) again afterwards.
    ///
    /// # Errors
    /// If no node grants the locks.
    pub async fn lock(&self, all: Vec<LockNames>) -> arpanet_core::Result<SourceLock> {
        let mut locks = BTreeSet::new();
        for names in all {
            let services = names.services.iter().map(|name| ServiceId::from_name(name));
            locks.extend(services.map(ClusterLock::Service));
            locks.extend(names.volumes.into_iter().map(ClusterLock::Volume));
        }
        Ok(SourceLock(self.services.site.lock_all(locks).await?))
    }

    /// Whether a move of this node has not yet deleted any of these volumes. It gives up its locks before that.
    #[must_use]
    pub fn is_leaving(&self, parts: &[Part]) -> bool {
        let inventory = self.services.inventories.own();
        let mut volumes = inventory.transfers.iter().flat_map(|own| &own.volumes);
        volumes.any(|name| parts.iter().any(|part| part.source == *name))
    }

    /// Returns an id that no other restore has.
    #[must_use]
    pub fn new_id() -> String {
        labels::new_id()
    }
}

/// Returns the directory of its volume that a container mounts at a target. That is usually the empty path.
pub(super) fn subpath_of(container: &Container, target: &str) -> PathBuf {
    let mut mounts = container.json["HostConfig"]["Mounts"].items().iter();
    let mount = mounts.find(|mount| Path::new(mount["Target"].text()) == Path::new(target));
    PathBuf::from(mount.map_or("", |mount| mount["VolumeOptions"]["Subpath"].text()))
}

/// Returns the directory in which this process finds the files that the engine has at `/`.
pub(super) async fn engine_root(site: &Site) -> Result<PathBuf> {
    let root = site.host.root().await;
    root.ok_or_else(|| site.local.unreachable(&"its files are unknown"))
}

/// Runs a blocking operation on the files of this host. `task` names it in an error.
pub(super) async fn on_files<T: Send + 'static>(
    site: &Site,
    task: &str,
    operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let root = engine_root(site).await?;
    let result = spawn_blocking(move || operation(&root)).await;
    let node = &site.local.name;
    (result.unwrap_or_else(|error| Err(error.into()))).map_err(|error| {
        let message = format!("{node} could not {task}: {error}");
        if error.kind() == io::ErrorKind::StorageFull {
            return Error::disk_full(message, node);
        }
        Error::internal(message)
    })
}

/// Returns a path of the engine without its links. The end of the path need not exist. Blocks.
pub(super) fn resolve(root: &Path, path: &Path) -> io::Result<PathBuf> {
    let (flags, resolve_flags) = (OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::IN_ROOT);
    let opened = openat2(File::open(root)?, path, flags, Mode::empty(), resolve_flags);
    if let (Err(rustix::io::Errno::NOENT), Some((parent, name))) =
        (&opened, path.parent().zip(path.file_name()))
    {
        return Ok(resolve(root, parent)?.join(name));
    }
    let file = opened?;
    let found = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    // The root of a simulated host is an ordinary directory.
    Ok(Path::new("/").join(found.strip_prefix(root).unwrap_or(&found)))
}

/// Returns `None` for a bind mount that is no data, such as a socket or a device.
async fn describe(site: &Site, kind: DataKind, mount: &Mount) -> Result<Option<Part>> {
    let mut part = Part {
        kind,
        target: mount.target.clone(),
        is_empty: false,
        path: PathBuf::from(&mount.source),
        identity: format!("{} {}", site.local.node, mount.source),
        ..Part::new_volume(&mount.source, Value::Null)
    };
    if !mount.is_bind() {
        let volume = site.local.volume(&mount.source).await?;
        (part.labels, part.has_driver) = (volume.labels().0.clone(), volume.obstacle().is_some());
        part.path = volume.json["Mountpoint"].text().into();
        if part.has_driver {
            part.driver =
                json!({"Driver": volume.json["Driver"], "Options": volume.json["Options"]});
        }
    } else if !is_data_path(&part.path) {
        return Ok(None);
    }
    if part.has_driver {
        return Ok(Some(part));
    }
    on_files(site, &format!("read {}", mount.source), move |root| {
        part.path = resolve(root, &part.path)?;
        let path = below(root, &part.path);
        let metadata = match path.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound && kind == DataKind::Path => {
                (part.is_missing, part.is_empty) = (true, true);
                return Ok(Some(part));
            }
            metadata => metadata?,
        };
        part.is_file = metadata.is_file();
        part.has_moved = kind != DataKind::Path && target::has_received(&path);
        // A file system reuses the numbers of inodes.
        let birth = metadata
            .created()
            .ok()
            .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        part.identity += &format!(" {} {birth:?}", metadata.ino());
        part.is_empty = metadata.is_dir() && path.read_dir()?.next().is_none();
        Ok(
            ((metadata.is_dir() || metadata.is_file()) && part.path.parent().is_some())
                .then_some(part),
        )
    })
    .await
}
