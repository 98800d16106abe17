//! Errors of file operations.

use std::io;
use std::path::Path;

use arpanet_core::{Error, ErrorKind};

/// Returns a function that creates the error "cannot `action` `path`".
pub(crate) fn file_error(action: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let message = format!("cannot {action} {}", path.display());
    |source| Error::new(ErrorKind::Internal, message).with_source(source)
}
