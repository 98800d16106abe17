//! The files `endpoint*.json` and `endpoint-nodes/*.json`. A damaged one counts as empty, so that the agent starts.
//!
//! The nodes and the engine then provide the inventories and the tags again. The removals, the receipts of transfers and the claims of
//! keepers that only this node has stored are lost.

use std::io;
use std::path::{Path, PathBuf};

use arpanet_core::blocking::{PersistedValue, run_blocking};
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::file::replace_file_durably;
use arpanet_util::input::{self, MAX_STATE_BYTES};
use arpanet_util::state_format::{self, UnknownFields};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Reads a file, which can be missing. Changes keep the fields of later versions.
pub(crate) async fn open<T>(path: PathBuf) -> Result<PersistedValue<T>>
where
    T: Clone + Default + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    let file = path.clone();
    let (state, unknown_fields) = run_blocking(move || read::<T>(&file))
        .await?
        .unwrap_or_default();
    Ok(PersistedValue::new(state, move |state| {
        write(&path, state, &unknown_fields).map_err(|error| failed("write", &path, error))
    }))
}

/// Returns `None` for a missing or damaged file. Blocks.
pub(crate) fn read<T: Serialize + DeserializeOwned>(
    path: &Path,
) -> Result<Option<(T, UnknownFields)>> {
    match input::read(path, MAX_STATE_BYTES) {
        Ok(bytes) => {
            let decoded = state_format::decode(&bytes).inspect_err(|error| {
                let path = path.display();
                tracing::warn!(%path, %error, "a file of the cluster endpoint is damaged");
            });
            Ok(decoded.ok())
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("read", path, error)),
    }
}

/// Blocks until the disk has the file.
pub(crate) fn write(
    path: &Path,
    state: &impl Serialize,
    unknown_fields: &UnknownFields,
) -> io::Result<()> {
    replace_file_durably(path, &unknown_fields.encode(state)?, 0o600)
}

pub(crate) fn failed(action: &str, path: &Path, source: io::Error) -> Error {
    let message = format!("could not {action} {}", path.display());
    let kind = match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::Exhausted,
        _ => ErrorKind::Internal,
    };
    Error::new(kind, message).with_source(source)
}
