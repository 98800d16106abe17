//! The errors of the endpoint. Code decides by their [`Fault`], and never by their text.

use std::fmt;

use arpanet_core::ErrorKind;
use serde::{Deserialize, Serialize};

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// The kind of an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    Invalid,
    NotFound,
    Conflict,
    /// The conflict of an engine that refuses the name of a new container.
    NameInUse,
    /// A node or its engine does not respond, so the result of the request is unknown.
    Unavailable,
    /// The node lacks the [capability](crate::model::Capability) for the request.
    Unsupported,
    DiskFull,
    /// A registry does not respond.
    RegistryTimeout,
    /// A new version has not become ready, and its predecessors have returned.
    RolledBack,
    Internal,
    /// Any other status of an engine. Clients get it unchanged.
    Other(u16),
}

/// A failure, with the sentence that clients print.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Error {
    pub(crate) fault: Fault,
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
}

impl Error {
    pub(crate) fn new(fault: Fault, message: impl Into<String>) -> Self {
        Self {
            fault,
            message: message.into(),
            hint: None,
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Fault::Invalid, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(Fault::NotFound, message)
    }

    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::new(Fault::Conflict, message)
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Fault::Unavailable, message)
    }

    pub(crate) fn internal(message: impl Into<String>) -> Self {
        Self::new(Fault::Internal, message)
    }

    pub(crate) fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    pub(crate) fn with_fault(self, fault: Fault) -> Self {
        Self { fault, ..self }
    }

    /// Puts a text and a colon before the message.
    pub(crate) fn context(mut self, text: impl fmt::Display) -> Self {
        self.message = format!("{text}: {}", self.message);
        self
    }

    /// Adds the name of a node to the end of the message, because Docker's clients recognize errors by its start.
    pub(crate) fn on_node(mut self, node: &str) -> Self {
        let (message, suffix) = (self.message.trim_end(), format!(" (on {node})"));
        self.message = format!("{}{suffix}", message.trim_end_matches(&suffix));
        self
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.fault == Fault::NotFound
    }

    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self.fault, Fault::Conflict | Fault::NameInUse)
    }

    pub(crate) fn is_unavailable(&self) -> bool {
        self.fault == Fault::Unavailable
    }
}

/// Turns the errors that a caller expects into `None`.
pub(crate) trait Optional<T> {
    fn unless(self, fault: Fault) -> Result<Option<T>>;
}

impl<T> Optional<T> for Result<T> {
    fn unless(self, fault: Fault) -> Result<Option<T>> {
        match self {
            Err(error) if error.fault == fault => Ok(None),
            result => result.map(Some),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.hint {
            Some(hint) => write!(f, "{}; hint: {hint}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

impl std::error::Error for Error {}

impl From<arpanet_core::Error> for Error {
    fn from(source: arpanet_core::Error) -> Self {
        let fault = match source.kind() {
            ErrorKind::InvalidInput => Fault::Invalid,
            ErrorKind::Conflict => Fault::Conflict,
            ErrorKind::Unavailable | ErrorKind::Timeout => Fault::Unavailable,
            _ => Fault::Internal,
        };
        let mut error = Self::new(fault, source.message_with_causes());
        error.hint = source.hint().map(str::to_owned);
        error
    }
}

impl From<Error> for arpanet_core::Error {
    fn from(source: Error) -> Self {
        let kind = match source.fault {
            Fault::Invalid => ErrorKind::InvalidInput,
            Fault::NotFound => ErrorKind::NotFound,
            Fault::Conflict | Fault::NameInUse | Fault::Unsupported => ErrorKind::Conflict,
            Fault::Unavailable => ErrorKind::Unavailable,
            Fault::DiskFull => ErrorKind::Exhausted,
            Fault::RolledBack => ErrorKind::RolledBack,
            _ => ErrorKind::Internal,
        };
        match source.hint {
            Some(hint) => Self::new(kind, source.message).with_hint(hint),
            None => Self::new(kind, source.message),
        }
    }
}
