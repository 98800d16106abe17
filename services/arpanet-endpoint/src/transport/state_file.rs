//! The files `endpoint*.json`. A damaged one counts as empty, so that the agent starts.
//!
//! The nodes and the engine then provide the inventories and the tags again. The removals, the receipts of transfers and the claims of
//! keepers that only this node has stored are lost.

use std::io;
use std::path::{Path, PathBuf};

use arpanet_core::blocking::{PersistedValue, run_blocking};
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::file::replace_file_durably;
use arpanet_util::input::{self, MAX_STATE_BYTES};
use arpanet_util::state_format;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Reads a file, which can be missing. Changes keep the fields of later versions.
pub(crate) async fn open<T>(path: PathBuf) -> Result<PersistedValue<T>>
where
    T: Clone + Default + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    let file = path.clone();
    let read = move || match input::read(&file, MAX_STATE_BYTES) {
        Ok(bytes) => Ok(state_format::decode(&bytes).unwrap_or_else(|error| {
            let path = file.display();
            tracing::warn!(%path, %error, "a file of the cluster endpoint is damaged");
            Default::default()
        })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Default::default()),
        Err(error) => Err(failed("read", &file, error)),
    };
    let (state, unknown_fields): (T, _) = run_blocking(read).await?;
    Ok(PersistedValue::new(state, move |state| {
        let write = || replace_file_durably(&path, &unknown_fields.encode(state)?, 0o600);
        write().map_err(|error| failed("write", &path, error))
    }))
}

fn failed(action: &str, path: &Path, source: io::Error) -> Error {
    let message = format!("could not {action} {}", path.display());
    Error::new(ErrorKind::Internal, message).with_source(source)
}
