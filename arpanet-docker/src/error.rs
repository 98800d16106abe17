//! Converts errors of the engine to errors of this backend.

use std::error::Error as StdError;
use std::io;
use std::path::Path;

use arpanet_core::{Error, ErrorKind, Result};
use bollard::errors::Error as Failure;

pub(crate) const BACKEND: &str = "docker";

/// Creates an error of this backend.
pub(crate) fn backend_error(kind: ErrorKind, message: impl Into<String>) -> Error {
    Error::new(kind, message).backend(BACKEND)
}

/// Converts the error [`ErrorKind::NotFound`] to `None`.
pub(crate) fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Converts an I/O error at a file. `action` is a participle, such as `read`.
pub(crate) fn file_error(path: &Path, action: &str, source: io::Error) -> Error {
    let kind = match source.kind() {
        io::ErrorKind::PermissionDenied => ErrorKind::PermissionDenied,
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::Exhausted,
        _ => ErrorKind::Internal,
    };
    backend_error(kind, format!("{} cannot be {action}", path.display())).with_source(source)
}

/// Converts an error of bollard that occurred with the engine at this socket.
pub(crate) fn engine_error(socket: &Path, failure: Failure) -> Error {
    match failure {
        Failure::DockerResponseServerError {
            status_code,
            message,
        } => backend_error(
            error_kind(status_code, &message),
            engine_message(&message)
                .unwrap_or_else(|| format!("the engine responded with the status {status_code}")),
        ),
        Failure::DockerStreamError { error } => backend_error(
            ErrorKind::Internal,
            engine_message(&error).unwrap_or_else(|| "the engine reported an error".to_owned()),
        ),
        Failure::RequestTimeoutError => backend_error(
            ErrorKind::Timeout,
            format!("the engine at {} did not respond in time", socket.display()),
        ),
        Failure::JsonDataError { .. } | Failure::JsonSerdeError { .. } => backend_error(
            ErrorKind::Incompatible,
            format!(
                "the engine at {} sent an invalid response",
                socket.display()
            ),
        )
        .with_source(failure),
        Failure::APIVersionParseError {} => backend_error(
            ErrorKind::Incompatible,
            format!("the server at {} is not a docker engine", socket.display()),
        ),
        Failure::SocketNotFoundError(_) => unavailable(socket, None),
        // An `IOError` does not return its cause as its source.
        Failure::IOError { err } => unavailable(socket, Some(err.kind())).with_source(err),
        failure => unavailable(socket, io_error_kind(&failure)).with_source(failure),
    }
}

/// Converts an error of reqwest that occurred with the engine at this socket.
pub(crate) fn http_error(socket: &Path, source: reqwest::Error) -> Error {
    if source.is_timeout() {
        return engine_error(socket, Failure::RequestTimeoutError);
    }
    unavailable(socket, io_error_kind(&source)).with_source(source)
}

/// Creates the error for a missing or incomplete response.
fn unavailable(socket: &Path, cause: Option<io::ErrorKind>) -> Error {
    let path = socket.display();
    if cause == Some(io::ErrorKind::PermissionDenied) {
        return backend_error(
            ErrorKind::PermissionDenied,
            format!("no permission to use the engine's socket {path}"),
        )
        .with_hint("run as root, or as a member of the socket's group");
    }
    backend_error(
        ErrorKind::Unavailable,
        format!("the docker engine at {path} does not respond"),
    )
    .with_hint("check that it is running and uses this socket: systemctl status docker")
}

/// Error messages that Podman sends with status 500, while Docker has a specific status for each.
const PODMAN_MESSAGES: [(&str, ErrorKind); 5] = [
    ("is already in use", ErrorKind::Conflict),
    ("container state improper", ErrorKind::Conflict),
    (
        "attempted to invoke a command that was not found",
        ErrorKind::InvalidInput,
    ),
    ("executable file not found", ErrorKind::InvalidInput),
    ("OCI permission denied", ErrorKind::InvalidInput),
];

fn error_kind(status: u16, message: &str) -> ErrorKind {
    match status {
        500 => {
            let pattern = PODMAN_MESSAGES
                .iter()
                .find(|(text, _)| message.contains(text));
            pattern.map_or(ErrorKind::Internal, |(_, kind)| *kind)
        }
        400 => ErrorKind::InvalidInput,
        401 => ErrorKind::Unauthenticated,
        403 => ErrorKind::PermissionDenied,
        404 => ErrorKind::NotFound,
        408 | 504 => ErrorKind::Timeout,
        409 => ErrorKind::Conflict,
        405 | 501 => ErrorKind::Unsupported,
        502 | 503 => ErrorKind::Unavailable,
        _ => ErrorKind::Internal,
    }
}

/// Returns the message of an error response.
pub(crate) fn error_message(body: &str) -> String {
    let json: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
    json["message"].as_str().unwrap_or(body).to_owned()
}

/// Formats the engine's message as one sentence. Returns `None` if it is empty.
pub(crate) fn engine_message(message: &str) -> Option<String> {
    let text = message.split_whitespace().collect::<Vec<_>>().join(" ");
    let text = text.trim_end_matches('.');
    (!text.is_empty()).then(|| format!("the engine reports: {text}"))
}

fn io_error_kind(error: &(dyn StdError + 'static)) -> Option<io::ErrorKind> {
    match error.downcast_ref::<io::Error>() {
        Some(error) => Some(error.kind()),
        None => io_error_kind(error.source()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response_error(status_code: u16, message: &str) -> Error {
        let message = message.to_owned();
        engine_error(
            Path::new("/run/docker.sock"),
            Failure::DockerResponseServerError {
                status_code,
                message,
            },
        )
    }

    #[test]
    fn maps_responses_to_error_kinds_and_keeps_the_message() {
        for (status, kind) in [
            (400, ErrorKind::InvalidInput),
            (404, ErrorKind::NotFound),
            (409, ErrorKind::Conflict),
            (500, ErrorKind::Internal),
            (503, ErrorKind::Unavailable),
        ] {
            let error = response_error(status, "No such\n thing.");
            assert_eq!(error.kind(), kind);
            assert_eq!(error.to_string(), "the engine reports: No such thing");
        }
        for (text, kind) in [
            (
                "the container name \"w1\" is already in use by 94",
                ErrorKind::Conflict,
            ),
            (
                "can only create exec sessions on running containers: container state improper",
                ErrorKind::Conflict,
            ),
            (
                "runc: exec: \"/no\": OCI runtime attempted to invoke a command that was not found",
                ErrorKind::InvalidInput,
            ),
        ] {
            assert_eq!(response_error(500, text).kind(), kind, "{text}");
        }
        assert!(response_error(500, "").to_string().contains("500"));
    }

    #[test]
    fn names_a_missing_socket_and_gives_a_hint() {
        let missing = Failure::SocketNotFoundError("/run/docker.sock".to_owned());
        let error = engine_error(Path::new("/run/docker.sock"), missing);
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.to_string().contains("/run/docker.sock"));
        assert!(error.hint().is_some());
    }

    #[test]
    fn formats_messages_as_one_sentence() {
        assert_eq!(engine_message(" \n"), None);
        let message = engine_message("no\n such thing.").unwrap();
        assert_eq!(message, "the engine reports: no such thing");
    }

    #[test]
    fn reports_a_forbidden_socket_as_permission_denied() {
        let err = io::Error::from(io::ErrorKind::PermissionDenied);
        let error = engine_error(Path::new("/run/docker.sock"), Failure::IOError { err });
        assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    }
}
