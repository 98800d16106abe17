//! Converts operating system errors to errors of arpanet-core.

use std::io;

use arpanet_core::{Error, ErrorKind};

const BACKEND: &str = "arpanet-netlink";

fn error_kind(error: &io::Error) -> ErrorKind {
    match error.raw_os_error() {
        Some(libc::ENOENT | libc::ENODEV | libc::ESRCH | libc::EADDRNOTAVAIL | libc::ENXIO) => {
            ErrorKind::NotFound
        }
        Some(libc::EEXIST) => ErrorKind::AlreadyExists,
        Some(libc::EPERM | libc::EACCES | libc::EROFS) => ErrorKind::PermissionDenied,
        Some(libc::EBUSY | libc::EADDRINUSE) => ErrorKind::Conflict,
        Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT | libc::ENOSYS) => ErrorKind::Unsupported,
        Some(
            libc::ENOSPC
            | libc::EDQUOT
            | libc::EMFILE
            | libc::ENFILE
            | libc::ENOMEM
            | libc::ENOBUFS,
        ) => ErrorKind::Exhausted,
        Some(libc::EINVAL | libc::ERANGE | libc::ENETUNREACH) => ErrorKind::InvalidInput,
        _ => ErrorKind::Internal,
    }
}

/// Creates an error that was caused by a system call.
pub(crate) fn system_error(
    operation: &'static str,
    message: impl Into<String>,
    source: io::Error,
) -> Error {
    let kind = error_kind(&source);
    let error = Error::new(kind, message)
        .operation(operation)
        .backend(BACKEND);
    let error = match kind {
        ErrorKind::PermissionDenied => {
            error.with_hint("run this as root, or in a user namespace of your own")
        }
        _ => error,
    };
    error.with_source(source)
}

/// Converts the results of system calls.
pub(crate) trait IoContext<T> {
    /// Converts an error with [`system_error`].
    fn context(self, operation: &'static str, message: impl Into<String>) -> Result<T, Error>;
}

impl<T, E: Into<io::Error>> IoContext<T> for Result<T, E> {
    fn context(self, operation: &'static str, message: impl Into<String>) -> Result<T, Error> {
        self.map_err(|error| system_error(operation, message, error.into()))
    }
}

/// Creates an error that was not caused by a system call.
pub(crate) fn backend_error(
    operation: &'static str,
    kind: ErrorKind,
    message: impl Into<String>,
) -> Error {
    Error::new(kind, message)
        .operation(operation)
        .backend(BACKEND)
}
