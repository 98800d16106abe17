//! The copies that the containers of this node mount. Their labels name the originals, so the node stores nothing else.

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
/// How long copies wait for their container, if its entry node fails meanwhile.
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

    /// Reads the label of a listed or inspected container. An image can have it, too, but cannot mount the copies.
    pub(super) fn of(container: &Value, all_labels: &Value, directory: &Path) -> Option<Self> {
        let files: Self = serde_json::from_str(all_labels[labels::FILES].as_str()?).ok()?;
        let first = files.path(directory, 0);
        let mut mounts = mounts::listed(container).into_iter();
        (files.has_valid_id() && mounts.any(|it| Path::new(&it.source) == first)).then_some(files)
    }

    fn has_valid_id(&self) -> bool {
        !self.id.is_empty() && self.id.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

/// The copies' part of an endpoint.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    /// By the ids of their containers.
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
    // Clients would take the status 404 for a missing image.
    copied
        .map(drop)
        .map_err(|error| ApiError::internal(error.message))
}

/// Lets the node remove the copies unless a container has them.
pub(crate) async fn settle(target: &Engine, files: &CopiedFiles) {
    let _ = target
        .json(ApiRequest::post(COPY_PATH).json(&json!(files)))
        .await;
}

/// Updates the copies of an inspected container, before an action that can read them. They stay as they are if an original is unreachable.
///
/// # Errors
/// For a start, if an original can no longer be copied.
pub(crate) async fn refresh_before(
    context: &Context,
    action: &str,
    engine: &Engine,
    inspected: &Value,
) -> ApiResult<()> {
    let nodes = context.nodes();
    let directory = nodes
        .0
        .get(&engine.node)
        .and_then(|it| it.info()?.files.as_ref());
    let all_labels = &inspected["Config"]["Labels"];
    let Some(files) = directory.and_then(|it| CopiedFiles::of(inspected, all_labels, it)) else {
        return Ok(());
    };
    // The error names the node of the original.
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

/// Updates all copies of a container that it can, and returns the first error.
async fn refresh(context: &Context, files: &CopiedFiles) -> ApiResult<()> {
    let state = Arc::clone(
        context
            .copies
            .states
            .lock()
            .entry(files.id.clone())
            .or_default(),
    );
    let (mut state, nodes) = (state.lock().await, context.nodes());
    let is_down = || ApiError::unavailable(format!("{} is down", nodes.name(files.source)));
    let (source, mut result) = (nodes.engine(files.source).ok_or_else(is_down)?, Ok(()));
    for (index, original) in files.originals.iter().enumerate() {
        let copy = files.path(&directory(context), index);
        let version = state.versions.entry(index).or_default();
        result = result.and(update(source, original, copy, version).await);
    }
    let error = result.clone().err();
    if let Some(error) = error.as_ref().filter(|it| state.error.as_ref() != Some(it)) {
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

/// Returns the version of the copy.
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
            Ok(BTreeSet::from_iter(
                entries.filter_map(|it| it.file_name().into_string().ok()),
            ))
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
    // The list must be later than this, so that it has the containers that are no longer pending.
    context.copies.pending.lock().retain(|id, since| {
        unused.remove(id);
        since.elapsed() < PENDING_TIMEOUT
    });
    unused.retain(|id| !spares::exists(context, id));
    let request = ApiRequest::get("/containers/json").param("all", true);
    let list = context
        .local
        .json(request.filter("label", [labels::FILES]))
        .await?;
    let all = directory(context);
    for container in list.items() {
        let Some(files) = CopiedFiles::of(container, &container["Labels"], &all) else {
            continue;
        };
        unused.remove(&files.id);
        // One source that does not respond must not delay the others.
        let states = context.copies.states.lock();
        let is_busy = states
            .get(&files.id)
            .is_some_and(|it| it.try_lock().is_err());
        if is_running(container) && !is_busy {
            let shared = Arc::clone(context);
            context.spawn(async move { refresh(&shared, &files).await });
        }
    }
    (context.copies.states.lock()).retain(|id, _| !unused.contains(id));
    join_all(
        unused
            .iter()
            .map(|id| tokio::fs::remove_dir_all(all.join(id))),
    )
    .await;
    Ok(())
}
