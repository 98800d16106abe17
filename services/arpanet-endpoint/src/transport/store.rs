//! The requests, recipes, templates and other files of containers on this node's disk. They contain secrets, so only root can enter
//! their directory.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use arpanet_core::blocking::run_blocking;
use arpanet_util::file::{create_dir_durably, remove_file_durably, replace_file_durably};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::Site;
use crate::error::{Error, Result};

pub(crate) const DIRECTORY: &str = "recipes";
/// The age below which a file is never swept. The inventories need this time to name a new
/// container and its deputies.
const MIN_AGE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub(crate) enum Stored {
    /// The recipe of a container on another node.
    Recipe,
    /// The request that has created a container of this node, by the key of that container.
    Request,
    /// The mark of version 0.1.6 that a hook has run in a container of this node.
    Hook,
    /// The [hooks](crate::services::hooks) of a container of this node, by the key of that container.
    Hooks,
    /// The uploads of a container on this node.
    Uploads,
    /// A [transfer](crate::services::relocation::transfer) from this node, by its id.
    Departure,
    /// The [restart](crate::services::replacement::succession) of a leader, by the key of its container.
    Restart,
    /// A [spare](crate::services::spares), by the key of its container.
    Spare,
    /// The [template](crate::services::revisions::Template) of a revision, by its digest.
    Template,
    /// An [excerpt](crate::services::logs::excerpts) of a log, as version 0.1.6 has stored it.
    Log,
}

fn path(site: &Site, kind: Stored, id: &str) -> Result<PathBuf> {
    let state_dir = &site.config.state_dir;
    match (1..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => Ok(state_dir.join(format!("{DIRECTORY}/{id}.{kind}"))),
        false => Err(Error::invalid("the id of the container is invalid")),
    }
}

/// Runs a blocking operation on the file of a container.
async fn access<T: Send + 'static>(
    site: &Site,
    (kind, id): (Stored, &str),
    operation: impl FnOnce(PathBuf) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let path = path(site, kind, id)?;
    let result = run_blocking(move || Ok(operation(path))).await?;
    let node = &site.local.name;
    let message = |error| format!("{node} could not access its stored {kind}: {error}");
    result.map_err(|error| Error::internal(message(error)))
}

pub(crate) async fn read<T: DeserializeOwned>(
    site: &Site,
    kind: Stored,
    id: &str,
) -> Result<Option<T>> {
    let read = |path| match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    };
    let bytes = access(site, (kind, id), read).await?;
    // The parser's error can quote a secret, so the message leaves it out.
    let damaged = |_| Error::internal(format!("the stored {kind} of the container is damaged"));
    let value = bytes.map(|bytes| serde_json::from_slice(&bytes));
    value.transpose().map_err(damaged)
}

pub(crate) async fn write(
    site: &Site,
    kind: Stored,
    id: &str,
    value: &(impl Serialize + Sync),
) -> Result<()> {
    let bytes = serde_json::to_vec(value).unwrap_or_default();
    let write = move |path: PathBuf| {
        create_dir_durably(path.parent().unwrap_or(&path), 0o700)?;
        replace_file_durably(&path, &bytes, 0o600)
    };
    access(site, (kind, id), write).await
}

pub(crate) async fn remove(site: &Site, kind: Stored, id: &str) -> Result<()> {
    access(site, (kind, id), |path| remove_file_durably(&path)).await
}

pub(crate) async fn contains(site: &Site, kind: Stored, id: &str) -> Result<bool> {
    access(site, (kind, id), |path| path.try_exists()).await
}

/// Identifies the content that [`write()`] would store for a value.
pub(crate) fn digest(value: &Value) -> String {
    hex::encode(Sha256::digest(value.to_string()))
}

/// Returns the ids of the files of a kind that are older than `min_age`.
pub(crate) async fn list(site: &Site, kind: Stored, min_age: Option<Duration>) -> Vec<String> {
    let directory = site.config.state_dir.join(DIRECTORY);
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

/// Removes the files of a kind that are not needed, unless they are new. Returns whether it has removed any.
pub(crate) async fn sweep(site: &Site, kind: Stored, is_needed: impl Fn(&str) -> bool) -> bool {
    let mut has_removed = false;
    for id in list(site, kind, Some(MIN_AGE)).await {
        if !is_needed(&id) {
            has_removed |= remove(site, kind, &id).await.is_ok();
        }
    }
    has_removed
}
