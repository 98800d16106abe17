//! Errors as JSON, for the API and the command line.

use arpanet_core::{Error, ErrorKind};
use serde::{Deserialize, Serialize};

/// An error with its causes and a hint, as the API returns it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ErrorReport {
    /// The [`ErrorKind`] in kebab case, or `internal`.
    pub kind: String,
    /// One sentence.
    pub message: String,
    /// The causes, from the nearest to the root.
    pub causes: Vec<String>,
    /// What the user can do about it.
    pub hint: Option<String>,
}

const KIND_NAMES: &[(ErrorKind, &str)] = &[
    (ErrorKind::NotFound, "not-found"),
    (ErrorKind::AlreadyExists, "already-exists"),
    (ErrorKind::Conflict, "conflict"),
    (ErrorKind::InvalidInput, "invalid-input"),
    (ErrorKind::Unauthenticated, "unauthenticated"),
    (ErrorKind::PermissionDenied, "permission-denied"),
    (ErrorKind::Unavailable, "unavailable"),
    (ErrorKind::Timeout, "timeout"),
    (ErrorKind::Unsupported, "unsupported"),
    (ErrorKind::Incompatible, "incompatible"),
    (ErrorKind::Corrupt, "corrupt"),
    (ErrorKind::Exhausted, "exhausted"),
    (ErrorKind::RolledBack, "rolled-back"),
    (ErrorKind::NotReady, "not-ready"),
];

const DISK_FULL_HINT: &str = "the disk is full: free some space and try again";

impl From<&Error> for ErrorReport {
    fn from(error: &Error) -> Self {
        let kind = KIND_NAMES
            .iter()
            .find(|(kind, _)| *kind == error.kind())
            .map_or("internal", |(_, name)| name);
        let mut causes = Vec::new();
        let mut is_disk_full = false;
        let mut cause = std::error::Error::source(error);
        while let Some(error) = cause {
            let io = error.downcast_ref::<std::io::Error>();
            is_disk_full |= io.is_some_and(|error| error.kind() == std::io::ErrorKind::StorageFull);
            causes.push(error.to_string());
            cause = error.source();
        }
        Self {
            kind: kind.to_owned(),
            message: error.to_string(),
            causes,
            hint: error
                .hint()
                .or(is_disk_full.then_some(DISK_FULL_HINT))
                .map(str::to_owned),
        }
    }
}

impl From<ErrorReport> for Error {
    fn from(report: ErrorReport) -> Self {
        let kind = KIND_NAMES
            .iter()
            .find(|(_, name)| *name == report.kind)
            .map_or(ErrorKind::Internal, |(kind, _)| *kind);
        // Built from the root outwards, so that the chain has the original order.
        let mut causes = report.causes.into_iter().rev();
        let error = match causes.next() {
            Some(root) => causes
                .fold(Self::new(kind, root), |error, cause| error.context(cause))
                .context(report.message),
            None => Self::new(kind, report.message),
        };
        match report.hint {
            Some(hint) => error.with_hint(hint),
            None => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_kind_causes_and_hint_when_serialized() {
        let error = Error::new(ErrorKind::Timeout, "no response")
            .context("the seed is unreachable")
            .context("could not join the cluster")
            .with_hint("open port 51820/tcp");
        let report = ErrorReport::from(&error);
        let json = serde_json::to_string(&report).unwrap();
        let received = Error::from(serde_json::from_str::<ErrorReport>(&json).unwrap());
        assert_eq!(ErrorReport::from(&received), report);
        assert_eq!(received.kind(), ErrorKind::Timeout);
    }
}
