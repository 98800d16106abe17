//! The copies of files that the containers of this node mount. The labels of the containers name
//! the originals, so the node stores no other state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::blocking::run_blocking;
use arpanet_util::file::create_dir_durably;
use futures_util::future::join_all;
use hyper::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::tree::Tree;
use super::{Original, READ_PATH, ReadRequest};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::pruning::spares;
use crate::removals::is_running;
use crate::request::ApiRequest;
use crate::response::{self, Response, check_status};
use crate::{labels, mounts};

/// The route that creates or updates the copies of a container. With `pending`, the container does not exist yet.
pub(crate) const COPY_PATH: &str = "/arpanet2/files/copy";
/// The directory of all copies, in the state directory. Only root can enter it.
pub(crate) const DIRECTORY: &str = "files";
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How long copies are kept for a container that does not exist yet. Its entry node can fail before
/// creating it.
const PENDING_TIMEOUT: Duration = Duration::from_secs(600);

/// The value of the label [`labels::FILES`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CopiedFiles {
    /// The container's [`labels::ID`].
    pub(crate) id: String,
    /// The node with the originals.
    pub(crate) source: NodeAddr,
    pub(crate) originals: Vec<Original>,
}

impl CopiedFiles {
    /// Returns the path of a copy on a node with this [`DIRECTORY`].
    pub(crate) fn path(&self, directory: &Path, index: usize) -> PathBuf {
        directory.join(&self.id).join(index.to_string())
    }

    /// Reads the label of a listed or inspected container.
    ///
    /// A container can also inherit the label from its image. The label therefore counts only if
    /// the container mounts the first copy, which an image cannot cause.
    pub(super) fn of(container: &Value, all_labels: &Value, directory: &Path) -> Option<Self> {
        let files: Self = serde_json::from_str(all_labels[labels::FILES].as_str()?).ok()?;
        let first = files.path(directory, 0);
        let mut mounts = mounts::listed(container).into_iter();
        let is_mounted = mounts.any(|mount| Path::new(&mount.source) == first);
        (files.has_valid_id() && is_mounted).then_some(files)
    }

    fn has_valid_id(&self) -> bool {
        !self.id.is_empty() && self.id.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

/// The state of all copies on this node.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    /// The state of each container's copies, by [`CopiedFiles::id`].
    states: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<CopyState>>>>,
    /// The containers that are being created, and since when.
    pending: Mutex<BTreeMap<String, Instant>>,
    added: Notify,
}

impl Copies {
    /// Keeps the copies with this id, although their container does not exist yet.
    pub(super) fn expect(&self, id: &str) {
        self.pending.lock().insert(id.to_owned(), Instant::now());
    }
}

#[derive(Debug, Default)]
struct CopyState {
    versions: BTreeMap<usize, String>,
    /// The error that was last logged.
    error: Option<ApiError>,
}

pub(super) fn directory(context: &Context) -> PathBuf {
    context.config.state_dir.join(DIRECTORY)
}

/// Creates the copies for a new container on its node. [`settle`] must follow.
pub(crate) async fn provide(target: &Engine, files: &CopiedFiles) -> ApiResult<()> {
    let request = ApiRequest::post(COPY_PATH).param("pending", true);
    let copied = target.json(request.json(&json!(files))).await;
    // Clients would read the status 404 as a missing image, so each error becomes an internal one.
    copied
        .map(drop)
        .map_err(|error| ApiError::internal(error.message))
}

/// Ends the pending state that [`provide`] has begun. The node then removes the copies unless a
/// container mounts them.
pub(crate) async fn settle(target: &Engine, files: &CopiedFiles) {
    let request = ApiRequest::post(COPY_PATH).json(&json!(files));
    let _ = target.json(request).await;
}

/// Updates the copies of an inspected container, before an action that can read them. They stay as they are if an original is unreachable.
///
/// # Errors
/// Fails only for a start, and only if an original can no longer be copied.
pub(crate) async fn refresh_before(
    context: &Context,
    action: &str,
    engine: &Engine,
    inspected: &Value,
) -> ApiResult<()> {
    let nodes = context.nodes();
    let node = nodes.0.get(&engine.node);
    let directory = node.and_then(|node| node.info()?.files.as_ref());
    let all_labels = &inspected["Config"]["Labels"];
    let Some(files) = directory.and_then(|path| CopiedFiles::of(inspected, all_labels, path))
    else {
        return Ok(());
    };
    // The error already names the node of the original, so it is passed on without the name of this
    // engine's node.
    let request = ApiRequest::post(COPY_PATH).json(&json!(files));
    match async { check_status(engine.send(request).await?).await }.await {
        Err(error) if error.status == StatusCode::CONFLICT && action.ends_with("start") => {
            Err(error.with_hint(
                "docker compose up --force-recreate moves the container to the node of that path",
            ))
        }
        _ => Ok(()),
    }
}

pub(crate) async fn respond_with_copy(
    context: &Context,
    mut request: ApiRequest,
) -> ApiResult<Response> {
    let (copies, files) = (&context.copies, request.take_typed::<CopiedFiles>().await?);
    if !files.has_valid_id() {
        return Err(ApiError::invalid("the id of the copies is invalid"));
    }
    match request.query.is_true("pending") {
        true => copies.expect(&files.id),
        false => drop(copies.pending.lock().remove(&files.id)),
    }
    let refreshed = refresh(context, &files).await;
    copies.added.notify_one();
    refreshed.map(|()| response::empty(StatusCode::NO_CONTENT))
}

/// Updates the copies of a container. Continues after a failure, and returns the first error.
async fn refresh(context: &Context, files: &CopiedFiles) -> ApiResult<()> {
    let states = &context.copies.states;
    let state = Arc::clone(states.lock().entry(files.id.clone()).or_default());
    let (mut state, nodes) = (state.lock().await, context.nodes());
    let is_down = || ApiError::unavailable(format!("{} is down", nodes.name(files.source)));
    let (source, mut result) = (nodes.engine(files.source).ok_or_else(is_down)?, Ok(()));
    for (index, original) in files.originals.iter().enumerate() {
        let copy = files.path(&directory(context), index);
        let version = state.versions.entry(index).or_default();
        result = result.and(update(source, original, copy, version).await);
    }
    let error = result.clone().err();
    if let Some(error) = &error
        && state.error.as_ref() != Some(error)
    {
        tracing::warn!(%error, "a container keeps its last copy of a file");
    }
    state.error = error;
    result
}

async fn update(
    source: &Engine,
    original: &Original,
    copy: PathBuf,
    version: &mut String,
) -> ApiResult<()> {
    let request = ApiRequest::post(READ_PATH).json(&json!(ReadRequest {
        original: original.clone(),
        version: version.clone(),
    }));
    let read = timeout(READ_TIMEOUT, source.typed::<Option<Tree>>(request)).await;
    let Some(tree) = read.map_err(|error| source.unreachable(&error))?? else {
        return Ok(());
    };
    version.clear();
    *version = write(tree, copy, original).await?;
    Ok(())
}

/// Writes a tree to the path `copy`, and returns the version of the tree.
pub(super) async fn write(tree: Tree, copy: PathBuf, original: &Original) -> ApiResult<String> {
    let write = move || {
        create_dir_durably(copy.parent().unwrap_or(&copy), 0o700)?;
        tree.write(&copy).map(|()| tree.version)
    };
    run_blocking(move || Ok(write())).await?.map_err(|error| {
        let path = original.path.display();
        ApiError::internal(format!("could not copy {path}: {error}"))
    })
}

/// Updates the copies of running containers, and removes those without a container.
pub(crate) async fn follow(context: Arc<Context>) {
    loop {
        let all = directory(&context);
        let list = move || {
            let entries = std::fs::read_dir(all).into_iter().flatten().flatten();
            let ids = entries.filter_map(|entry| entry.file_name().into_string().ok());
            Ok(BTreeSet::from_iter(ids))
        };
        let ids = run_blocking(list).await.unwrap_or_default();
        if ids.is_empty() {
            context.copies.added.notified().await;
        } else if let Err(error) = maintain(&context, ids).await {
            tracing::debug!(%error, "could not list the containers with copied files");
        }
        sleep(REFRESH_INTERVAL).await;
    }
}

async fn maintain(context: &Arc<Context>, mut unused: BTreeSet<String>) -> ApiResult<()> {
    // A container stops being pending once it exists. The engine's list is therefore requested
    // after this step; an earlier list could lack the container.
    context.copies.pending.lock().retain(|id, since| {
        unused.remove(id);
        since.elapsed() < PENDING_TIMEOUT
    });
    unused.retain(|id| !spares::exists(context, id));
    let request = ApiRequest::get("/containers/json").param("all", true);
    let request = request.filter("label", [labels::FILES]);
    let list = context.local.json(request).await?;
    let all = directory(context);
    for container in list.items() {
        let Some(files) = CopiedFiles::of(container, &container["Labels"], &all) else {
            continue;
        };
        unused.remove(&files.id);
        // A source that does not respond must not delay the other containers, so each refresh runs
        // in its own task.
        let states = context.copies.states.lock();
        let state = states.get(&files.id);
        let is_busy = state.is_some_and(|state| state.try_lock().is_err());
        if is_running(container) && !is_busy {
            let shared = Arc::clone(context);
            context.spawn(async move { refresh(&shared, &files).await });
        }
    }
    (context.copies.states.lock()).retain(|id, _| !unused.contains(id));
    let directories = unused.iter().map(|id| all.join(id));
    join_all(directories.map(tokio::fs::remove_dir_all)).await;
    Ok(())
}
