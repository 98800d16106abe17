//! File operations that survive a power failure, and whose errors name the path. All of them fail as [`file_error`] describes.

use std::fs;
use std::io;
use std::path::Path;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::file::{
    create_dir_durably, remove_file_durably, replace_file_durably, sync_parent,
};

/// Returns a function that converts an I/O error to "could not VERB PATH".
///
/// The kind is [`ErrorKind::Exhausted`] if the disk is full, [`ErrorKind::PermissionDenied`], or [`ErrorKind::Internal`].
pub fn file_error(verb: &str, path: &Path) -> impl Fn(io::Error) -> Error {
    move |source| {
        let kind = match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::Exhausted,
            io::ErrorKind::PermissionDenied => ErrorKind::PermissionDenied,
            _ => ErrorKind::Internal,
        };
        Error::new(kind, format!("could not {verb} {}", path.display())).with_source(source)
    }
}

/// Converts the error for a missing file to `None`.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Creates a directory and its missing parents. The umask reduces the mode.
pub fn create_dir(path: &Path, mode: u32) -> Result<()> {
    create_dir_durably(path, mode).map_err(file_error("create", path))
}

/// Writes a file that all users can read. It is durable when this returns, and unchanged after an error.
pub fn write_public(path: &Path, text: &str) -> Result<()> {
    create_dir(path.parent().unwrap_or(path), 0o755)?;
    replace_file_durably(path, text.as_bytes(), 0o644).map_err(file_error("write", path))
}

/// Removes a file if it exists.
pub fn remove_file(path: &Path) -> Result<()> {
    remove_file_durably(path).map_err(file_error("remove", path))
}

/// Removes a directory with its content if it exists. A mount point remains, without content.
pub fn remove_dir(path: &Path) -> Result<()> {
    let is_empty = || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
    let removed = match fs::remove_dir_all(path) {
        Ok(()) => sync_parent(path),
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy && is_empty() => {
            fs::File::open(path).and_then(|directory| directory.sync_all())
        }
        error => error,
    };
    if_exists(removed).map_err(file_error("remove", path))?;
    Ok(())
}
