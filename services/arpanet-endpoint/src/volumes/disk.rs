//! The volumes of this node's engine as directories, and the staging volumes in which their copies arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use arpanet_core::NodeAddr;
use futures_util::TryFutureExt;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{Usage, content, pipe};
use crate::docker::{Container, Json, Labels, Volume, labels};
use crate::error::{Error, Fault, Result};
use crate::inventory::{Inventories, Owner};
use crate::keepers;
use crate::model::Disk;
use crate::transport::{Body, BodySender, Engine, Selection, Site};

/// The space that a copy must leave free, so that its containers can start.
const RESERVE_BYTES: u64 = 100 << 20;
const WRITE_BACK_INTERVAL: Duration = Duration::from_millis(200);
const STAGING_INFIX: &str = ".arpanet2-";

async fn host_path(site: &Site, path: &Value) -> Result<PathBuf> {
    let root = site.host.root().await;
    let root = root.filter(|_| path.text().starts_with('/'));
    let root = root.ok_or_else(|| site.local.unreachable(&"its files are unknown"))?;
    Ok(root.join(path.text().trim_start_matches('/')))
}

/// Writes all cached changes of the file system with this path to the disk.
pub(crate) fn sync_file_system(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(path)?)?)
}

/// A volume of this node's engine.
#[derive(Debug)]
pub(crate) struct LocalVolume<'a> {
    site: &'a Site,
    pub(crate) name: String,
    /// The directory `_data`. Its parent also belongs to the volume.
    pub(crate) path: PathBuf,
}

impl<'a> LocalVolume<'a> {
    /// # Errors
    /// 404 if it does not exist, and 409 if it has an [obstacle](Volume::obstacle).
    pub(crate) async fn open(site: &'a Site, name: &str) -> Result<Self> {
        Self::new(site, site.local.volume(name).await?).await
    }

    /// Creates a volume. An existing volume is returned unchanged.
    pub(crate) async fn create(site: &'a Site, name: &str, all_labels: &Value) -> Result<Self> {
        let json = json!({"Name": name, "Labels": all_labels});
        let volume = site.local.create_volume(&Volume { json }).await?;
        Self::new(site, volume).await
    }

    async fn new(site: &'a Site, volume: Volume) -> Result<Self> {
        let name = volume.name().to_owned();
        if let Some(obstacle) = volume.obstacle() {
            return Err(Error::conflict(format!("the volume {name} {obstacle}"))
                .with_hint("copy its files with a container that mounts it"));
        }
        let path = host_path(site, &volume.json["Mountpoint"]).await?;
        Ok(Self { site, name, path })
    }

    /// Runs a blocking operation on the volume's directory. `verb` names the operation in an error
    /// message.
    pub(crate) async fn access<T: Send + 'static>(
        &self,
        verb: &str,
        operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let path = self.path.clone();
        let result = spawn_blocking(move || operation(&path)).await;
        let result = result.unwrap_or_else(|error| Err(error.into()));
        result.map_err(|error| self.failed(verb, &error))
    }

    pub(crate) fn failed(&self, verb: &str, error: &io::Error) -> Error {
        use io::ErrorKind::{InvalidData, InvalidInput, QuotaExceeded, StorageFull, UnexpectedEof};
        let staged = self.name.split_once(STAGING_INFIX);
        let name = staged.map_or(&*self.name, |(volume, _)| volume);
        let node = &self.site.local.name;
        let start = format!("{node} could not {verb} the volume {name}");
        match error.kind() {
            StorageFull | QuotaExceeded => Error::new(
                Fault::DiskFull,
                format!("{start}, because its disk is full"),
            )
            .with_hint(format!("free disk space on {node}, or choose another node")),
            UnexpectedEof => Error::invalid(format!("{start}: the archive is incomplete")),
            InvalidData | InvalidInput => Error::invalid(format!("{start}: {error}")),
            _ => Error::internal(format!("{start}: {error}")),
        }
    }

    pub(crate) async fn measure(&self) -> Result<Usage> {
        self.access("read", content::measure).await
    }

    pub(crate) async fn is_empty(&self) -> Result<bool> {
        let is_empty = |path: &Path| match std::fs::read_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
            entries => Ok(entries?.next().is_none()),
        };
        self.access("read", is_empty).await
    }

    /// Writes all cached changes of the volume's file system to the disk.
    pub(crate) async fn sync(&self) -> Result<()> {
        self.access("store", sync_file_system).await
    }

    /// Sends its tar archive. This ends when the body of `sender` is dropped.
    pub(crate) async fn pack(&self, sender: &BodySender) -> Result<()> {
        let path = self.path.clone();
        let result = pipe::send(sender, move |output| content::pack(&path, output)).await;
        result.map_err(|error| self.failed("read", &error))
    }

    /// Creates the files of an archive, and passes the size of each of its parts to `report`.
    pub(crate) async fn unpack(&self, body: &mut Body, report: impl FnMut(usize)) -> Result<()> {
        let path = self.path.clone();
        let unpack = pipe::receive(body, report, move |input| content::unpack(&path, input));
        let unpack = unpack.map_err(|error| self.failed("fill", &error));
        self.write_back_during(unpack).await
    }

    /// Syncs the volume repeatedly while a future fills it, which leaves little work for the final sync.
    pub(crate) async fn write_back_during<T>(
        &self,
        fill: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let write_back = async {
            loop {
                sleep(WRITE_BACK_INTERVAL).await;
                self.sync().await?;
            }
        };
        tokio::select! {
            result = fill => result,
            result = write_back => result,
        }
    }

    pub(crate) async fn remove(&self) -> Result<()> {
        self.site.local.remove_volume(&self.name).await
    }
}

/// Returns the containers of an engine that mount a volume, also stopped ones, and without keepers.
pub(crate) async fn users(engine: &Engine, name: &str) -> Result<Vec<Container>> {
    let mut users = engine.containers(Selection::Volume(name)).await?;
    users.retain(|user| !user.is_keeper());
    Ok(users)
}

/// Returns the name of a staging volume. A directory name has at most 255 bytes, so the volume's
/// name is truncated.
pub(crate) fn staging_name(volume: &str, id: &str) -> String {
    format!("{volume:.200}{STAGING_INFIX}{id}")
}

/// Ends the keepers of a transfer or an import, and removes the staging volumes of these volumes.
pub(crate) async fn discard_staged(
    inventories: &Inventories,
    volumes: &BTreeSet<String>,
    source: NodeAddr,
    id: &str,
) -> Result<()> {
    keepers::release(inventories, &Owner::Arrival(source, id.to_owned())).await?;
    for name in volumes {
        let staging = staging_name(name, id);
        inventories.site.local.remove_volume(&staging).await?;
    }
    Ok(())
}

/// The value of the label [`labels::TRANSFER`] of a staging volume.
#[derive(Debug, derive_more::Constructor)]
pub(crate) struct Staging<'a> {
    pub(crate) source: NodeAddr,
    pub(crate) id: &'a str,
    pub(crate) volume: &'a str,
}

impl<'a> Staging<'a> {
    pub(crate) fn of(labels: Labels<'a>) -> Option<Self> {
        let mut words = labels.get(labels::TRANSFER).split(' ');
        Some(Self {
            source: words.next()?.parse().ok()?,
            id: words.next()?,
            volume: words.next()?,
        })
    }

    /// Creates the volume that receives a copy from the node `source`, and keeps it until [`discard_staged`]. A second call changes nothing.
    ///
    /// If the source abandons the copy, this node removes the volume.
    pub(crate) async fn open(self, inventories: &'a Inventories) -> Result<LocalVolume<'a>> {
        let owner = Owner::Arrival(self.source, self.id.to_owned());
        let staging = self.create(&inventories.site).await?.name;
        if !inventories.claims.keeps_volume(&owner, &staging) {
            keepers::keep(inventories, &owner, None, [staging.as_str()]).await?;
        }
        LocalVolume::open(&inventories.site, &staging).await
    }

    /// Same as [`open`](Self::open), but nothing protects the volume from a prune yet.
    pub(crate) async fn create(self, site: &'a Site) -> Result<LocalVolume<'a>> {
        let Self { source, id, volume } = self;
        let all_labels = json!({labels::TRANSFER: format!("{source} {id} {volume}")});
        LocalVolume::create(site, &staging_name(volume, id), &all_labels).await
    }
}

/// Measures the room on this node, and the volumes with these names.
pub(crate) async fn measure(site: &Site, names: &[String]) -> Result<Disk> {
    let info = site.local.get("/info").await?;
    let root = host_path(site, &info["DockerRootDir"]).await?;
    let path = root.join("volumes");
    let space = spawn_blocking(move || rustix::fs::statvfs(path).ok()).await;
    let space = (space.ok().flatten())
        .ok_or_else(|| site.local.unreachable(&"its volumes have no directory"))?;
    let mut options = info["SecurityOptions"].texts();
    let mapping = options.find(|option| ["name=userns", "name=rootless"].contains(option));
    // With `userns-remap`, the name of the engine's root directory consists of the ids to which
    // the containers' root user is mapped.
    let root_dir = info["DockerRootDir"].text();
    let ids = root_dir.rsplit('/').next().unwrap_or_default();
    let mut volumes = BTreeMap::new();
    for name in names {
        let usage = LocalVolume::open(site, name).await?.measure().await?;
        volumes.insert(name.to_owned(), usage.bytes);
    }
    let available = space.f_bavail.saturating_mul(space.f_frsize);
    let mapping = mapping.map(|option| format!("{option} {ids}"));
    Ok(Disk {
        room: available.saturating_sub(RESERVE_BYTES),
        free_files: (space.f_files > 0).then_some(space.f_favail),
        user_mapping: mapping.unwrap_or_default(),
        volumes,
    })
}

/// Writes the engine's settings of containers and volumes to the disk.
pub(crate) async fn sync(site: &Site) -> Result<()> {
    let info = site.local.get("/info").await?;
    let root = host_path(site, &info["DockerRootDir"]).await?;
    let paths = [root.join("volumes"), root];
    let sync = move || paths.iter().try_for_each(|path| sync_file_system(path));
    let result = spawn_blocking(sync).await;
    let result = result.unwrap_or_else(|error| Err(error.into()));
    result.map_err(|error| {
        let node = &site.local.name;
        Error::internal(format!("{node} could not write to its disk: {error}"))
    })
}
