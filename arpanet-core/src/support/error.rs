//! The crate's error type. An error has a kind, a message, the failed operation, a hint and a cause.

use std::error::Error as StdError;

use derive_more::Display;
use serde::{Deserialize, Serialize};

/// The result of all fallible operations.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The kind of an error. Retries and exit codes depend on it, never on the message.
///
/// Unknown kinds, such as those of a newer version, are deserialized as [`Internal`](Self::Internal).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Display)]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ErrorKind {
    /// The requested item does not exist.
    #[display("not found")]
    NotFound,
    /// The item already exists and differs from the requested one.
    #[display("already exists")]
    AlreadyExists,
    /// The item is held by another owner or was changed concurrently.
    Conflict,
    /// The caller's input is invalid.
    #[display("invalid input")]
    InvalidInput,
    /// The password, key or token is wrong.
    Unauthenticated,
    /// The caller is known but has no permission.
    #[display("permission denied")]
    PermissionDenied,
    /// A peer, engine or daemon is unreachable or not ready.
    Unavailable,
    /// The operation exceeded its time limit.
    #[display("timed out")]
    Timeout,
    /// The backend does not support the operation in its configuration.
    Unsupported,
    /// The other side uses another protocol or an incompatible version.
    Incompatible,
    /// Stored data is damaged.
    Corrupt,
    /// A disk, table or range is full.
    Exhausted,
    /// A new version of a service has not become ready, and the earlier state is restored.
    #[display("rolled back")]
    RolledBack,
    /// A container of a service has not become ready, and stays.
    #[display("not ready")]
    NotReady,
    /// Any other error, such as a violated invariant or a failed system call.
    #[serde(other)]
    #[display("internal error")]
    Internal,
}

impl ErrorKind {
    /// Whether the same call can succeed later without other changes.
    #[must_use]
    pub const fn is_retryable(self) -> bool {
        matches!(self, Self::Unavailable | Self::Timeout)
    }
}

/// An error of a backend or of the cluster logic.
///
/// `Display` prints a single sentence without the causes, which are in the [`source`](StdError::source) chain.
/// [`hint`](Error::hint) suggests a solution, if one is known.
///
/// ```
/// use arpanet_core::{Error, ErrorKind};
/// let error = Error::new(ErrorKind::Unavailable, "no answer from 192.168.8.120:51820")
///     .operation("join")
///     .backend("arpanet-join")
///     .with_hint("is port 51820/tcp open there?");
/// assert!(error.is_retryable());
/// assert_eq!(error.to_string(), "no answer from 192.168.8.120:51820");
/// assert_eq!(error.hint(), Some("is port 51820/tcp open there?"));
/// ```
#[derive(Debug, Display)]
#[display("{}", _0.message)]
pub struct Error(Box<ErrorDetails>);

#[derive(Debug)]
struct ErrorDetails {
    kind: ErrorKind,
    message: String,
    operation: Option<&'static str>,
    backend: Option<&'static str>,
    hint: Option<String>,
    source: Option<Box<dyn StdError + Send + Sync>>,
}

impl Error {
    /// Creates an error from a sentence without a full stop.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self(Box::new(ErrorDetails {
            kind,
            message: message.into(),
            operation: None,
            backend: None,
            hint: None,
            source: None,
        }))
    }

    /// Creates an error of the kind [`ErrorKind::Unsupported`] for an operation of a backend.
    #[must_use]
    pub fn unsupported(backend: &'static str, operation: &'static str) -> Self {
        Self::new(
            ErrorKind::Unsupported,
            format!("{backend} cannot {operation}"),
        )
        .operation(operation)
        .backend(backend)
    }

    /// Sets the operation, unless an inner layer already did.
    #[must_use]
    pub fn operation(mut self, operation: &'static str) -> Self {
        self.0.operation.get_or_insert(operation);
        self
    }

    /// Sets the backend, unless an inner layer already did.
    #[must_use]
    pub fn backend(mut self, backend: &'static str) -> Self {
        self.0.backend.get_or_insert(backend);
        self
    }

    /// Suggests a solution to the user.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.0.hint = Some(hint.into());
        self
    }

    /// Sets the cause.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.0.source = Some(source.into());
        self
    }

    /// Wraps this error in a message of a higher layer. The kind, hint, operation and backend remain the same.
    #[must_use]
    pub fn context(self, message: impl Into<String>) -> Self {
        let mut outer = Self::new(self.kind(), message);
        outer.0.operation = self.0.operation;
        outer.0.backend = self.0.backend;
        outer.0.hint.clone_from(&self.0.hint);
        outer.0.source = Some(Box::new(self));
        outer
    }

    /// Returns the error's kind.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Whether the same call can succeed later without other changes.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.0.kind.is_retryable()
    }

    /// Makes the output of another program safe for an error message: a single line without control characters, at most
    /// 300 characters long.
    ///
    /// ```
    /// assert_eq!(arpanet_core::Error::sanitize("no\n leader \u{1b}[2J."), "no leader [2J");
    /// ```
    #[must_use]
    pub fn sanitize(output: &str) -> String {
        const LONGEST: usize = 300;
        let text = output.split(|c: char| c.is_whitespace() || c.is_control());
        let text = text.filter(|word| !word.is_empty());
        let text = text.collect::<Vec<_>>().join(" ");
        text.trim_end_matches('.').chars().take(LONGEST).collect()
    }

    /// Returns the message and those of all causes, on one line.
    #[must_use]
    pub fn message_with_causes(&self) -> String {
        let causes = std::iter::successors(self.source(), |cause| (*cause).source());
        causes.fold(self.to_string(), |text, cause| format!("{text}: {cause}"))
    }

    /// Returns the failed operation, if known.
    #[must_use]
    pub fn operation_name(&self) -> Option<&'static str> {
        self.0.operation
    }

    /// Returns the failed backend, if known.
    #[must_use]
    pub fn backend_name(&self) -> Option<&'static str> {
        self.0.backend
    }

    /// Returns the suggested solution, if any.
    #[must_use]
    pub fn hint(&self) -> Option<&str> {
        self.0.hint.as_deref()
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.0.source.as_deref().map(|source| source as _)
    }
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::new(ErrorKind::Internal, "a task ended early").with_source(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_keeps_the_kind_and_adds_the_cause_once() {
        let error = Error::new(ErrorKind::Timeout, "no answer")
            .operation("connect")
            .with_hint("open the port")
            .context("the seed is unreachable");
        assert_eq!(error.kind(), ErrorKind::Timeout);
        assert_eq!(error.hint(), Some("open the port"));
        assert_eq!(error.operation_name(), Some("connect"));
        assert_eq!(
            error.message_with_causes(),
            "the seed is unreachable: no answer"
        );
    }
}
