//! Errors in the form of Docker's API.

use arpanet_core::ErrorKind;
use hyper::StatusCode;

pub(crate) type ApiResult<T> = Result<T, ApiError>;

/// A status and the sentence that Docker's clients print.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{message}")]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

impl std::error::Error for ApiError {}

impl ApiError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { status, message }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    pub(crate) fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    pub(crate) fn with_hint(mut self, hint: impl AsRef<str>) -> Self {
        self.message = format!("{}; hint: {}", self.message, hint.as_ref());
        self
    }

    /// Appends the name of a node. Clients recognize errors by the start of their messages.
    pub(crate) fn on_node(mut self, node: &str) -> Self {
        let (message, suffix) = (self.message.trim_end(), format!(" (on {node})"));
        self.message = format!("{}{suffix}", message.trim_end_matches(&suffix));
        self
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }
}

impl From<arpanet_core::Error> for ApiError {
    fn from(source: arpanet_core::Error) -> Self {
        let status = match source.kind() {
            ErrorKind::InvalidInput => StatusCode::BAD_REQUEST,
            ErrorKind::Conflict => StatusCode::CONFLICT,
            ErrorKind::Unavailable | ErrorKind::Timeout => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let error = Self::new(status, source.message_with_causes());
        match source.hint() {
            Some(hint) => error.with_hint(hint),
            None => error,
        }
    }
}

impl From<ApiError> for arpanet_core::Error {
    fn from(source: ApiError) -> Self {
        let kind = match source.status {
            StatusCode::BAD_REQUEST => ErrorKind::InvalidInput,
            StatusCode::NOT_FOUND => ErrorKind::NotFound,
            StatusCode::CONFLICT => ErrorKind::Conflict,
            StatusCode::SERVICE_UNAVAILABLE => ErrorKind::Unavailable,
            StatusCode::INSUFFICIENT_STORAGE => ErrorKind::Exhausted,
            _ => ErrorKind::Internal,
        };
        match source.message.split_once("; hint: ") {
            Some((message, hint)) => Self::new(kind, message.to_owned()).with_hint(hint.to_owned()),
            None => Self::new(kind, source.message),
        }
    }
}
