//! Converts errors of the operating system to errors of this backend.

use std::io;
use std::path::Path;

use arpanet_core::{Error, ErrorKind};

pub(crate) const BACKEND: &str = "process";

/// Creates an error of this backend.
pub(crate) fn backend_error(kind: ErrorKind, message: impl Into<String>) -> Error {
    Error::new(kind, message).backend(BACKEND)
}

/// Converts an I/O error.
pub(crate) fn io_error(message: impl Into<String>, error: impl Into<io::Error>) -> Error {
    let error = error.into();
    let kind = match error.kind() {
        io::ErrorKind::NotFound => ErrorKind::NotFound,
        io::ErrorKind::PermissionDenied => ErrorKind::PermissionDenied,
        io::ErrorKind::StorageFull
        | io::ErrorKind::QuotaExceeded
        | io::ErrorKind::FileTooLarge
        | io::ErrorKind::OutOfMemory => ErrorKind::Exhausted,
        io::ErrorKind::TimedOut => ErrorKind::Timeout,
        io::ErrorKind::ConnectionRefused
        | io::ErrorKind::ConnectionReset
        | io::ErrorKind::BrokenPipe
        | io::ErrorKind::UnexpectedEof => ErrorKind::Unavailable,
        _ => ErrorKind::Internal,
    };
    backend_error(kind, format!("{}: {error}", message.into())).with_source(error)
}

/// Treats the removal of a missing file as a success.
pub(crate) fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Converts an I/O error at a file. A missing file is an internal error, because the state directory should contain it.
pub(crate) fn file_error(problem: &str, path: &Path, error: impl Into<io::Error>) -> Error {
    let error = error.into();
    let message = format!("{} {problem}", path.display());
    if error.kind() == io::ErrorKind::NotFound {
        return backend_error(ErrorKind::Internal, format!("{message}: {error}"))
            .with_source(error);
    }
    io_error(message, error)
}
