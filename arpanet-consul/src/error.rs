//! Converts Consul's errors.
//!
//! Consul reports most errors as status 500 with a message. Only this file interprets these messages.

use std::error::Error as StdError;
use std::io;

use arpanet_core::{Error, ErrorKind, Result};
use reqwest::StatusCode;
use tokio_rustls::rustls;

pub(crate) const BACKEND: &str = "consul";

/// Creates an error of this backend.
pub(crate) fn consul_error(kind: ErrorKind, message: impl Into<String>) -> Error {
    Error::new(kind, message).backend(BACKEND)
}

pub(crate) fn invalid_input(message: impl Into<String>) -> Error {
    consul_error(ErrorKind::InvalidInput, message)
}

pub(crate) trait ResultExt {
    /// Adds the name of the failed operation to an error.
    fn operation(self, operation: &'static str) -> Self;
}

impl<T> ResultExt for Result<T> {
    fn operation(self, operation: &'static str) -> Self {
        self.map_err(|error| error.operation(operation))
    }
}

/// Messages while there is no leader, or while the leader is not ready.
const NO_LEADER_MESSAGES: [&str; 14] = [
    "No cluster leader",
    "No known Consul servers",
    "node is not the leader",
    "leadership lost",
    "leadership transfer",
    "Raft leader not found",
    "not ready to serve consistent reads",
    "raft is already shutdown",
    "Failed to confirm leadership",
    "rpc error",
    "stream closed",
    "i/o timeout",
    // The agent's node is not in the catalog yet.
    "Missing node registration",
    "Missing check 'serfHealth' registration",
];

/// Hint for agents that reject each other's certificates.
pub(crate) const CERTIFICATE_HINT: &str = "use one authority for the certificates of all agents, and the name server.DATACENTER.DOMAIN in those of servers";

/// Errors of Go's TLS library about a certificate of either side.
const CERTIFICATE_MESSAGES: [&str; 5] = [
    "x509:",
    "tls: bad certificate",
    "tls: certificate required",
    "tls: expired certificate",
    "tls: unknown certificate authority",
];

/// Whether a message reports that agents reject each other's certificates.
pub(crate) fn is_certificate_error(message: &str) -> bool {
    CERTIFICATE_MESSAGES
        .iter()
        .any(|needle| message.contains(needle))
}

/// Messages about missing items that come with status 500.
const NOT_FOUND_MESSAGES: [&str; 4] = [
    "does not have associated TTL",
    "Unknown check",
    "Unknown service",
    "No node found",
];

/// Messages about invalid input that come with status 500.
const INVALID_INPUT_MESSAGES: [&str; 6] = [
    "invalid key name",
    "Invalid Session TTL",
    "Invalid service",
    "Invalid check",
    "Must provide",
    "too large",
];

/// Converts a response with an error status.
pub(crate) fn response_error(address: &str, status: StatusCode, body: &str) -> Error {
    let contains = |needle: &str| body.contains(needle);
    // The agent forwards requests to servers, and reports their certificate errors as status 500.
    let is_certificate = is_certificate_error(body);
    // An "rpc error" contains the message of another server, which takes precedence.
    let kind = match status.as_u16() {
        401 | 403 if contains("ACL not found") => ErrorKind::Unauthenticated,
        500 if is_certificate => ErrorKind::Unauthenticated,
        500 if contains("wrong datacenter") => ErrorKind::Incompatible,
        401 => ErrorKind::Unauthenticated,
        403 => ErrorKind::PermissionDenied,
        400 if contains("HTTP request to an HTTPS server") => ErrorKind::Incompatible,
        404 => ErrorKind::NotFound,
        400 | 413 => ErrorKind::InvalidInput,
        405 | 501 => ErrorKind::Unsupported,
        408 | 504 => ErrorKind::Timeout,
        409 => ErrorKind::Conflict,
        429 | 502 | 503 => ErrorKind::Unavailable,
        _ if contains("ACL not found") => ErrorKind::Unauthenticated,
        _ if contains("Permission denied") => ErrorKind::PermissionDenied,
        _ if NOT_FOUND_MESSAGES.iter().any(|needle| contains(needle)) => ErrorKind::NotFound,
        _ if INVALID_INPUT_MESSAGES.iter().any(|needle| contains(needle)) => {
            ErrorKind::InvalidInput
        }
        _ if NO_LEADER_MESSAGES.iter().any(|needle| contains(needle)) => ErrorKind::Unavailable,
        _ => ErrorKind::Internal,
    };
    let error = consul_error(kind, response_message(address, status, body));
    match kind {
        ErrorKind::Unauthenticated if is_certificate => error.with_hint(CERTIFICATE_HINT),
        ErrorKind::Unauthenticated => {
            error.with_hint("this Consul cluster does not know the ACL token")
        }
        ErrorKind::PermissionDenied => error
            .with_hint("the ACL token, or the anonymous one if none is set, lacks the permission"),
        ErrorKind::Incompatible if contains("wrong datacenter") => {
            error.with_hint("all agents of a cluster must be in the same datacenter")
        }
        ErrorKind::Incompatible => error.with_hint("use an https:// address"),
        ErrorKind::Unavailable if contains("No cluster leader") => {
            error.with_hint("Consul needs a majority of its servers to elect a leader")
        }
        _ => error,
    }
}

/// Creates the error that Consul returns while it has no leader.
pub(crate) fn no_leader_error(address: &str) -> Error {
    response_error(
        address,
        StatusCode::INTERNAL_SERVER_ERROR,
        "No cluster leader",
    )
}

/// Formats Consul's message on one line.
fn response_message(address: &str, status: StatusCode, body: &str) -> String {
    let message = Error::sanitize(body);
    if message.is_empty() {
        return format!(
            "Consul at {address} returned status {} without a message",
            status.as_u16()
        );
    }
    format!("Consul at {address}: {message}")
}

/// Converts the failure of a request without a complete response.
pub(crate) fn transport_error(address: &str, error: reqwest::Error) -> Error {
    // The URL can contain names from earlier responses, of any length.
    let error = error.without_url();
    let io_kind = find_cause::<io::Error>(&error).map(io::Error::kind);
    let converted = if let Some(reason) = certificate_error(&error) {
        let message = format!(
            "Consul at {address} and this node do not accept each other's certificates: {reason}"
        );
        let hint = "check that tls.ca signed Consul's certificate and tls.server_name is its name; Consul may also require tls.certificate";
        consul_error(ErrorKind::Unauthenticated, message).with_hint(hint)
    } else if find_cause::<rustls::Error>(&error).is_some() {
        let message = format!("the service at {address} does not support this node's TLS");
        consul_error(ErrorKind::Incompatible, message)
            .with_hint("check the port: Consul uses different ones for HTTPS and HTTP")
    } else if io_kind == Some(io::ErrorKind::PermissionDenied) {
        let message = format!("no permission for Consul's socket {address}");
        consul_error(ErrorKind::PermissionDenied, message)
            .with_hint("run as root or as the owner of the socket")
    } else {
        let message = format!("Consul at {address} does not respond");
        consul_error(ErrorKind::Unavailable, message)
            .with_hint("check that the agent is running, and its address")
    };
    converted.with_source(error)
}

/// Describes a rejected certificate, either Consul's or this node's.
fn certificate_error(error: &reqwest::Error) -> Option<String> {
    use rustls::{AlertDescription as Alert, Error as Tls};
    match find_cause::<Tls>(error)? {
        Tls::InvalidCertificate(reason) => Some(format!("{reason:?}")),
        Tls::AlertReceived(
            alert @ (Alert::BadCertificate
            | Alert::CertificateRequired
            | Alert::CertificateUnknown
            | Alert::CertificateExpired
            | Alert::UnknownCA
            | Alert::DecryptError
            | Alert::AccessDenied),
        ) => Some(format!("{alert:?}")),
        _ => None,
    }
}

/// Returns the first cause of this type. An I/O error can wrap its cause without returning it as its source.
fn find_cause<E: StdError + 'static>(error: &reqwest::Error) -> Option<&E> {
    let mut next: Option<&(dyn StdError + 'static)> = Some(error);
    while let Some(error) = next {
        if let Some(cause) = error.downcast_ref::<E>() {
            return Some(cause);
        }
        next = match error
            .downcast_ref::<io::Error>()
            .and_then(|error| error.get_ref())
        {
            Some(inner) => Some(inner as &(dyn StdError + 'static)),
            None => error.source(),
        };
    }
    None
}

/// Creates the error for a response that can't be parsed.
pub(crate) fn invalid_response(address: &str, cause: impl ToString) -> Error {
    let message = format!("Consul at {address} returned an invalid response");
    consul_error(ErrorKind::Incompatible, message)
        // The cause can quote the response.
        .with_source(Error::sanitize(&cause.to_string()))
        .with_hint("check that this is the HTTP port of a Consul agent")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_consul_messages_to_error_kinds() {
        use ErrorKind::*;
        for (status, body, kind) in [
            (500, "No cluster leader", Unavailable),
            (500, "rpc error making call: EOF", Unavailable),
            (500, "rpc error making call: ACL not found", Unauthenticated),
            (
                500,
                "rpc error making call: Invalid Session TTL '1', must be between [10s=24h0m0s]",
                InvalidInput,
            ),
            (500, "leadership lost while committing log", Unavailable),
            (429, "", Unavailable),
            (
                500,
                "1 error occurred: * Failed to join 10.253.0.1: Member 'node1' part of wrong datacenter 'east'",
                Incompatible,
            ),
            (
                500,
                "rpc error getting client: failed to get conn: x509: certificate signed by unknown authority",
                Unauthenticated,
            ),
            (
                500,
                "rpc error making call: remote error: tls: unknown certificate authority",
                Unauthenticated,
            ),
            (
                500,
                "rpc error making call: remote error: tls: expired certificate",
                Unauthenticated,
            ),
            (
                500,
                "invalid key name, keys should respect the format",
                InvalidInput,
            ),
            (403, "ACL not found", Unauthenticated),
            (403, "Permission denied", PermissionDenied),
            (
                403,
                "Permission denied: token with AccessorID '00000000-0000-0000-0000-000000000002' lacks permission 'key:write' on \"a\"",
                PermissionDenied,
            ),
            (
                500,
                "Invalid Session TTL '1000000', must be between [10s=24h0m0s]",
                InvalidInput,
            ),
            (
                413,
                "Request body(1) too large, max size: 0 bytes.",
                InvalidInput,
            ),
            (
                500,
                "CheckID \"nix\" does not have associated TTL",
                NotFound,
            ),
            (
                404,
                "Unknown check ID \"nix\". Ensure that the check ID is passed, not the check name.",
                NotFound,
            ),
            (
                400,
                "Client sent an HTTP request to an HTTPS server.",
                Incompatible,
            ),
            (500, "something else", Internal),
        ] {
            let error = response_error("there", StatusCode::from_u16(status).unwrap(), body);
            assert_eq!(error.kind(), kind, "{status} {body}");
        }
    }

    #[test]
    fn puts_consuls_message_on_one_line() {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        let error = response_error("127.0.0.1:8500", status, "No cluster\n leader.");
        assert_eq!(
            error.to_string(),
            "Consul at 127.0.0.1:8500: No cluster leader"
        );
        assert!(
            response_error("127.0.0.1:8500", status, "")
                .to_string()
                .contains("500")
        );
    }
}
