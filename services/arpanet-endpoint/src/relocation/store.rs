//! The recipes, uploads, departures and spares on this node's disk. They contain secrets, so only
//! root can enter their directory.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use arpanet_core::blocking::run_blocking;
use arpanet_util::file::{create_dir_durably, remove_file_durably, replace_file_durably};
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::request::ApiRequest;
use crate::response::read_body;

pub(super) const DIRECTORY: &str = "recipes";
/// The age below which a file is never swept. The inventories need this time to name a new
/// container and its deputies.
const MIN_AGE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub(crate) enum Kind {
    /// The recipe of a container on another node.
    Recipe,
    /// The uploads of a container on this node.
    Uploads,
    /// A [transfer](super::transfer) from this node, by its id.
    Departure,
    /// A [spare](crate::pruning::spares), by the key of its container.
    Spare,
}

fn path(context: &Context, kind: Kind, id: &str) -> ApiResult<PathBuf> {
    let state_dir = &context.config.state_dir;
    match (1..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => Ok(state_dir.join(format!("{DIRECTORY}/{id}.{kind}"))),
        false => Err(ApiError::invalid("the id of the container is invalid")),
    }
}

/// Runs a blocking operation on the file of a container.
async fn access<T: Send + 'static>(
    context: &Context,
    (kind, id): (Kind, &str),
    operation: impl FnOnce(PathBuf) -> io::Result<T> + Send + 'static,
) -> ApiResult<T> {
    let path = path(context, kind, id)?;
    let result = run_blocking(move || Ok(operation(path))).await?;
    result.map_err(|error| {
        let node = &context.local.name;
        ApiError::internal(format!(
            "{node} could not access its stored {kind}: {error}"
        ))
    })
}

async fn read_bytes(context: &Context, kind: Kind, id: &str) -> ApiResult<Option<Vec<u8>>> {
    let read = |path| match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    };
    access(context, (kind, id), read).await
}

pub(crate) async fn read<T: DeserializeOwned>(
    context: &Context,
    kind: Kind,
    id: &str,
) -> ApiResult<Option<T>> {
    let bytes = read_bytes(context, kind, id).await?;
    // The parser's error can quote a secret, so the message leaves it out.
    let damaged = |_| ApiError::internal(format!("the stored {kind} of the container is damaged"));
    bytes
        .map(|bytes| serde_json::from_slice(&bytes).map_err(damaged))
        .transpose()
}

pub(crate) async fn write(
    context: &Context,
    kind: Kind,
    id: &str,
    bytes: Vec<u8>,
) -> ApiResult<()> {
    let write = move |path: PathBuf| {
        create_dir_durably(path.parent().unwrap_or(&path), 0o700)?;
        replace_file_durably(&path, &bytes, 0o600)
    };
    access(context, (kind, id), write).await
}

pub(crate) async fn remove(context: &Context, kind: Kind, id: &str) -> ApiResult<()> {
    let remove = |path: PathBuf| match path.exists() {
        true => remove_file_durably(&path),
        false => Ok(()),
    };
    access(context, (kind, id), remove).await
}

pub(super) async fn contains(context: &Context, kind: Kind, id: &str) -> ApiResult<bool> {
    access(context, (kind, id), |path| path.try_exists()).await
}

pub(super) fn digest(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

pub(super) async fn has_recipe(context: &Context, id: &str, expected: &str) -> ApiResult<bool> {
    let bytes = read_bytes(context, Kind::Recipe, id).await?;
    Ok(bytes.is_some_and(|bytes| digest(&bytes) == expected))
}

pub(super) async fn put_recipe(context: &Context, id: &str, request: ApiRequest) -> ApiResult<()> {
    let bytes = read_body(request.body).await;
    let bytes = bytes.map_err(|error| ApiError::invalid(error.to_string()))?;
    write(context, Kind::Recipe, id, bytes.into()).await
}

/// Returns the ids of the files of a kind that are older than `min_age`.
pub(super) async fn list(context: &Context, kind: Kind, min_age: Option<Duration>) -> Vec<String> {
    let directory = context.config.state_dir.join(DIRECTORY);
    let list = move || {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        let modified = |entry: &std::fs::DirEntry| entry.metadata().ok()?.modified().ok();
        let old =
            entries.filter(|entry| modified(entry).and_then(|time| time.elapsed().ok()) >= min_age);
        let id = |entry: std::fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            Some(name.strip_suffix(&format!(".{kind}"))?.to_owned())
        };
        Ok(old.filter_map(id).collect())
    };
    run_blocking(list).await.unwrap_or_default()
}

/// Removes the files of a kind that are not needed, unless they are new.
pub(super) async fn sweep(context: &Context, kind: Kind, is_needed: impl Fn(&str) -> bool) {
    for id in list(context, kind, Some(MIN_AGE)).await {
        if !is_needed(&id) {
            let _ = remove(context, kind, &id).await;
        }
    }
}
