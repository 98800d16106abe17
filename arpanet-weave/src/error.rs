//! Converts errors of weave and the operating system to errors of arpanet-core.

use std::error::Error as StdError;
use std::io;
use std::path::Path;

use arpanet_core::{Error, ErrorKind};
use reqwest::StatusCode;

pub(crate) const BACKEND: &str = "weave";

/// Creates an error of this backend.
pub(crate) fn backend_error(kind: ErrorKind, message: impl Into<String>) -> Error {
    Error::new(kind, message).backend(BACKEND)
}

/// Creates an error that was caused by a system call.
pub(crate) fn system_error(message: impl Into<String>, error: io::Error) -> Error {
    let kind = match error.kind() {
        _ if error.raw_os_error() == Some(libc::ENODEV) => ErrorKind::NotFound,
        io::ErrorKind::NotFound => ErrorKind::NotFound,
        io::ErrorKind::PermissionDenied => ErrorKind::PermissionDenied,
        _ => ErrorKind::Internal,
    };
    backend_error(kind, message).with_source(error)
}

/// Creates the error for a failed action on a file, such as `read`.
pub(crate) fn file_error(action: &str, path: &Path, error: io::Error) -> Error {
    system_error(format!("can't {action} {}", path.display()), error)
}

/// Creates an error that describes a problem of the router at this address.
fn router_error(kind: ErrorKind, address: &str, problem: &str) -> Error {
    backend_error(kind, format!("the weave router at {address} {problem}"))
}

/// Converts an unsuccessful response.
pub(crate) fn status_error(address: &str, status: StatusCode, body: &str) -> Error {
    let kind = match status.as_u16() {
        400 => ErrorKind::InvalidInput,
        404 | 405 | 501 => ErrorKind::Incompatible,
        503 => ErrorKind::Unavailable,
        _ => ErrorKind::Internal,
    };
    let problem = match Error::sanitize(body).as_str() {
        "" => format!("returned status {} without a message", status.as_u16()),
        message => format!("returned an error: {message}"),
    };
    router_error(kind, address, &problem)
}

/// Creates the error for a response that is not from a supported version of weave.
pub(crate) fn invalid_response(address: &str, cause: impl ToString) -> Error {
    let message = format!("the response from {address} is not from a supported weave router");
    backend_error(ErrorKind::Incompatible, message)
        // The message can contain parts of the response.
        .with_source(Error::sanitize(&cause.to_string()))
        .with_hint("supported versions are 2.8 and 2.9")
}

/// Converts an error of the HTTP client: no response, or an incomplete one.
pub(crate) fn request_error(address: &str, error: reqwest::Error) -> Error {
    let (kind, problem) = if error.is_timeout() {
        (ErrorKind::Timeout, "did not respond in time")
    } else if error.is_body() || error.is_decode() {
        (ErrorKind::Unavailable, "sent an incomplete response")
    } else {
        (ErrorKind::Unavailable, "does not respond")
    };
    router_error(kind, address, problem).with_source(error)
}

/// Whether the error means that no router is running: the connection was refused, or there is no socket.
pub(crate) fn is_not_running(error: &Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, NotFound};
    std::iter::successors(error.source(), |&cause| cause.source())
        .find_map(|cause| cause.downcast_ref::<io::Error>())
        .is_some_and(|cause| matches!(cause.kind(), ConnectionRefused | NotFound))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitizes_and_truncates_response_text() {
        let text = format!("a \u{1b}[2J\n{}", "x".repeat(10_000));
        let sanitized = Error::sanitize(&text);
        assert!(
            sanitized.starts_with("a [2J x") && sanitized.len() == 300,
            "{sanitized}"
        );
        let error = invalid_response("there", text);
        let cause = std::error::Error::source(&error).unwrap().to_string();
        assert!(cause.len() == 300 && !cause.contains('\u{1b}'), "{cause}");
    }

    #[test]
    fn maps_status_codes_to_error_kinds() {
        for (status, kind) in [
            (400, ErrorKind::InvalidInput),
            (404, ErrorKind::Incompatible),
            (500, ErrorKind::Internal),
            (503, ErrorKind::Unavailable),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let error = status_error("127.0.0.1:6784", status, "invalid\n peer name.");
            assert_eq!(error.kind(), kind);
            assert_eq!(
                error.to_string(),
                "the weave router at 127.0.0.1:6784 returned an error: invalid peer name"
            );
            assert!(
                status_error("there", status, " ")
                    .to_string()
                    .contains(status.as_str())
            );
        }
    }
}
