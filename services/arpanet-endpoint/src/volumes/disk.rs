//! The volumes of this node's engine as directories, and the staging volumes in which their copies arrive.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use arpanet_core::NodeAddr;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::content::{self, Usage};
use super::pipe;
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::labels;
use crate::pruning::keepers::{self, Owner, is_listed_keeper};
use crate::request::ApiRequest;
use crate::response::{Body, BodySender};

/// The space that a copy must leave free, so that its containers can start.
const RESERVE_BYTES: u64 = 100 << 20;
const WRITE_BACK_INTERVAL: Duration = Duration::from_millis(200);
const STAGING_INFIX: &str = ".arpanet2-";

/// Returns why the files of an inspected volume are not in the engine's directory, as the end of a sentence about the volume.
pub(crate) fn obstacle(volume: &Value) -> Option<String> {
    match (volume["Driver"].text(), volume["Options"].entries().next()) {
        ("local", None) => None,
        ("local", _) => Some("has driver options".to_owned()),
        (driver, _) => Some(format!("has the driver {driver}")),
    }
}

async fn host_path(context: &Context, path: &Value) -> ApiResult<PathBuf> {
    let root = context.host.root().await;
    let root = root.filter(|_| path.text().starts_with('/'));
    let root = root.ok_or_else(|| context.local.unreachable(&"its files are unknown"))?;
    Ok(root.join(path.text().trim_start_matches('/')))
}

/// A volume of this node's engine.
#[derive(Debug)]
pub(crate) struct LocalVolume<'a> {
    context: &'a Context,
    pub(crate) name: String,
    /// The directory `_data`. Its parent also belongs to the volume.
    pub(crate) path: PathBuf,
}

impl<'a> LocalVolume<'a> {
    /// # Errors
    /// 404 if it does not exist, and 409 if it has an [`obstacle`].
    pub(crate) async fn open(context: &'a Context, name: &str) -> ApiResult<Self> {
        Self::request(context, ApiRequest::get(format!("/volumes/{name}"))).await
    }

    /// Creates a volume. An existing volume is returned unchanged.
    pub(crate) async fn create(
        context: &'a Context,
        name: &str,
        all_labels: &Value,
    ) -> ApiResult<Self> {
        let body = json!({"Name": name, "Labels": all_labels});
        Self::request(context, ApiRequest::post("/volumes/create").json(&body)).await
    }

    /// Creates the volume that receives a copy from the node `source`, and keeps it until [`discard_staged`]. A second call changes nothing.
    ///
    /// If the source abandons the copy, this node removes the volume.
    pub(crate) async fn stage(
        context: &'a Context,
        name: &str,
        (source, id): (NodeAddr, &str),
    ) -> ApiResult<Self> {
        let staging = staging_name(name, id);
        let owner = Owner::Arrival(source, id.to_owned());
        Self::create(context, &staging, &staging_labels(name, (source, id))).await?;
        if !context.keepers.keeps_volume(&owner, &staging) {
            keepers::keep(context, &owner, None, [staging.as_str()]).await?;
        }
        Self::open(context, &staging).await
    }

    async fn request(context: &'a Context, request: ApiRequest) -> ApiResult<Self> {
        let volume = context.local.json(request).await?;
        let name = volume["Name"].text().to_owned();
        if let Some(obstacle) = obstacle(&volume) {
            return Err(ApiError::conflict(format!("the volume {name} {obstacle}"))
                .with_hint("copy its files with a container that mounts it"));
        }
        let path = host_path(context, &volume["Mountpoint"]).await?;
        Ok(Self {
            context,
            name,
            path,
        })
    }

    /// Runs a blocking operation on the volume's directory. `verb` names the operation in an error
    /// message.
    pub(crate) async fn access<T: Send + 'static>(
        &self,
        verb: &str,
        operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> ApiResult<T> {
        let path = self.path.clone();
        let result = spawn_blocking(move || operation(&path)).await;
        result
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| self.failed(verb, &error))
    }

    fn failed(&self, verb: &str, error: &io::Error) -> ApiError {
        use io::ErrorKind::{InvalidData, InvalidInput, QuotaExceeded, StorageFull, UnexpectedEof};
        let staged = self.name.split_once(STAGING_INFIX);
        let name = staged.map_or(&*self.name, |(volume, _)| volume);
        let node = &self.context.local.name;
        let start = format!("{node} could not {verb} the volume {name}");
        match error.kind() {
            StorageFull | QuotaExceeded => ApiError::new(
                StatusCode::INSUFFICIENT_STORAGE,
                format!("{start}, because its disk is full"),
            )
            .with_hint(format!("free disk space on {node}, or choose another node")),
            UnexpectedEof => ApiError::invalid(format!("{start}: the archive is incomplete")),
            InvalidData | InvalidInput => ApiError::invalid(format!("{start}: {error}")),
            _ => ApiError::internal(format!("{start}: {error}")),
        }
    }

    pub(crate) async fn measure(&self) -> ApiResult<Usage> {
        self.access("read", content::measure).await
    }

    pub(crate) async fn digest(&self) -> ApiResult<String> {
        self.access("read", content::digest).await
    }

    pub(crate) async fn is_empty(&self) -> ApiResult<bool> {
        let is_empty = |path: &Path| match std::fs::read_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
            entries => Ok(entries?.next().is_none()),
        };
        self.access("read", is_empty).await
    }

    /// Writes all cached changes of the volume's file system to the disk.
    pub(crate) async fn sync(&self) -> ApiResult<()> {
        self.access("store", |path| Ok(rustix::fs::syncfs(File::open(path)?)?))
            .await
    }

    /// Sends its tar archive. This ends when the body of `sender` is dropped.
    pub(crate) async fn pack(&self, sender: &BodySender) -> ApiResult<()> {
        let path = self.path.clone();
        let result = pipe::send(sender, move |output| content::pack(&path, output)).await;
        result.map_err(|error| self.failed("read", &error))
    }

    /// Creates the files of an archive, and passes the size of each of its parts to `report`.
    pub(crate) async fn unpack(&self, body: &mut Body, report: impl FnMut(usize)) -> ApiResult<()> {
        let path = self.path.clone();
        let unpack = pipe::receive(body, report, move |input| content::unpack(&path, input));
        // Syncing during the unpacking leaves little work for the final sync.
        let write_back = async {
            loop {
                sleep(WRITE_BACK_INTERVAL).await;
                self.sync().await?;
            }
        };
        tokio::select! {
            result = unpack => result.map_err(|error| self.failed("fill", &error)),
            result = write_back => result,
        }
    }

    pub(crate) async fn remove(&self) -> ApiResult<()> {
        remove_local(self.context, &self.name).await
    }
}

/// Removes a volume of this node, if it exists.
pub(crate) async fn remove_local(context: &Context, name: &str) -> ApiResult<()> {
    let request = ApiRequest::delete(format!("/volumes/{name}"));
    match context.local.json(request).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

/// Returns the containers of an engine that mount a volume, also stopped ones, and without keepers.
pub(crate) async fn users(engine: &Engine, name: &str) -> ApiResult<Vec<Value>> {
    let request = ApiRequest::get("/containers/json").param("all", true);
    let request = request.filter("volume", [name]);
    let mut users = engine.json(request).await?.into_items();
    users.retain(|user| !is_listed_keeper(user));
    Ok(users)
}

/// Returns the name of a staging volume. A directory name has at most 255 bytes, so the volume's
/// name is truncated.
pub(crate) fn staging_name(volume: &str, id: &str) -> String {
    format!("{volume:.200}{STAGING_INFIX}{id}")
}

pub(crate) fn staging_labels(volume: &str, (source, id): (NodeAddr, &str)) -> Value {
    json!({labels::TRANSFER: format!("{source} {id} {volume}")})
}

/// Ends the keepers of a transfer or an import, and removes the staging volumes of these volumes.
pub(crate) async fn discard_staged(
    context: &Context,
    volumes: &[&str],
    (source, id): (NodeAddr, &str),
) -> ApiResult<()> {
    keepers::release(context, &Owner::Arrival(source, id.to_owned())).await?;
    for name in volumes {
        remove_local(context, &staging_name(name, id)).await?;
    }
    Ok(())
}

/// Returns the source, the id and the volume of a staging volume with these labels.
pub(crate) fn parse_staging(all_labels: &Value) -> Option<(NodeAddr, &str, &str)> {
    let mut words = all_labels[labels::TRANSFER].text().split(' ');
    Some((words.next()?.parse().ok()?, words.next()?, words.next()?))
}

/// The file system with an engine's volumes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Disk {
    /// The bytes that copies can use.
    pub(crate) room: u64,
    /// The number of free inodes, or `None` if the file system has no fixed number of them.
    pub(crate) free_files: Option<u64>,
    /// The engine's mapping of user ids. It is empty unless the owners of files on the host differ
    /// from the users in containers.
    pub(crate) user_mapping: String,
    /// The bytes of the requested volumes.
    pub(crate) volumes: BTreeMap<String, u64>,
}

impl Disk {
    pub(crate) async fn measure(context: &Context, names: Vec<&str>) -> ApiResult<Self> {
        let info = context.local.json(ApiRequest::get("/info")).await?;
        let root = host_path(context, &info["DockerRootDir"]).await?;
        let path = root.join("volumes");
        let space = spawn_blocking(move || rustix::fs::statvfs(path).ok()).await;
        let space = (space.ok().flatten())
            .ok_or_else(|| context.local.unreachable(&"its volumes have no directory"))?;
        let mut options = info["SecurityOptions"].items().iter().map(Json::text);
        let mapping = options.find(|option| ["name=userns", "name=rootless"].contains(option));
        // With `userns-remap`, the name of the engine's root directory consists of the ids to which
        // the containers' root user is mapped.
        let root_dir = info["DockerRootDir"].text();
        let ids = root_dir.rsplit('/').next().unwrap_or_default();
        let mut volumes = BTreeMap::new();
        for name in names {
            let usage = LocalVolume::open(context, name).await?.measure().await?;
            volumes.insert(name.to_owned(), usage.bytes);
        }
        let available = space.f_bavail.saturating_mul(space.f_frsize);
        let mapping = mapping.map(|option| format!("{option} {ids}"));
        Ok(Self {
            room: available.saturating_sub(RESERVE_BYTES),
            free_files: (space.f_files > 0).then_some(space.f_favail),
            user_mapping: mapping.unwrap_or_default(),
            volumes,
        })
    }

    /// Writes the engine's settings of containers and volumes to the disk.
    pub(crate) async fn sync(context: &Context) -> ApiResult<()> {
        let info = context.local.json(ApiRequest::get("/info")).await?;
        let root = host_path(context, &info["DockerRootDir"]).await?;
        let sync = move || {
            let mut all = [root.join("volumes"), root].into_iter();
            all.try_for_each(|path| io::Result::Ok(rustix::fs::syncfs(File::open(path)?)?))
        };
        let result = spawn_blocking(sync)
            .await
            .unwrap_or_else(|error| Err(error.into()));
        result.map_err(|error| {
            let node = &context.local.name;
            ApiError::internal(format!("{node} could not write to its disk: {error}"))
        })
    }

    /// Returns why copies do not fit into this room, as the end of a sentence about the node.
    pub(crate) fn shortage(room: u64, needed: u64) -> Option<String> {
        let (needed_mebibytes, room_mebibytes) = (needed.div_ceil(1 << 20), room >> 20);
        (needed > room)
            .then(|| format!("has disk space for only {room_mebibytes} of {needed_mebibytes} MiB"))
    }
}
