//! Converts all errors of the API into an [`ErrorReport`], also those of the HTTP framework, such as unknown paths and invalid bodies.

use arpanet_client::ErrorReport;
use arpanet_core::{Error, ErrorKind};
use axum::Json;
use axum::body::to_bytes;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

/// Longer explanations of the framework are omitted.
const MAX_REASON_BYTES: usize = 1_000;

/// An error as an HTTP response with an [`ErrorReport`].
#[derive(Debug)]
pub(crate) struct ApiError(Error);

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        Self(error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = match self.0.kind() {
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::AlreadyExists | ErrorKind::Conflict => StatusCode::CONFLICT,
            ErrorKind::InvalidInput => StatusCode::BAD_REQUEST,
            ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
            ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
            ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::Timeout => StatusCode::GATEWAY_TIMEOUT,
            ErrorKind::Unsupported => StatusCode::NOT_IMPLEMENTED,
            // Clients and proxies would repeat a request after a status of 5xx.
            ErrorKind::RolledBack | ErrorKind::NotReady => StatusCode::UNPROCESSABLE_ENTITY,
            ErrorKind::Exhausted => StatusCode::INSUFFICIENT_STORAGE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, Json(ErrorReport::from(&self.0))).into_response()
    }
}

/// The result of a handler that returns JSON.
pub(crate) type ApiResult<T> = Result<Json<T>, ApiError>;

/// Converts the errors of the HTTP framework. Returns successful responses and JSON unchanged.
pub(crate) async fn report_errors_as_json(response: Response) -> Response {
    let status = response.status();
    let is_error = status.is_client_error() || status.is_server_error();
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_json =
        content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/json"));
    if !is_error || is_json {
        return response;
    }
    let allow = response.headers().get(header::ALLOW).cloned();
    let reason = to_bytes(response.into_body(), MAX_REASON_BYTES).await;
    let reason = String::from_utf8_lossy(&reason.unwrap_or_default()).into_owned();
    let report = ErrorReport::from(&rejection_error(status, reason));
    let mut response = (status, Json(report)).into_response();
    if let Some(allow) = allow {
        response.headers_mut().insert(header::ALLOW, allow);
    }
    response
}

fn rejection_error(status: StatusCode, reason: String) -> Error {
    let (kind, message) = match status {
        StatusCode::NOT_FOUND => (ErrorKind::NotFound, ErrorReport::UNKNOWN_PATH),
        StatusCode::METHOD_NOT_ALLOWED => (
            ErrorKind::Unsupported,
            "the API does not support this method for this path",
        ),
        StatusCode::PAYLOAD_TOO_LARGE => (ErrorKind::InvalidInput, "the request is too large"),
        _ if status.is_server_error() => (
            ErrorKind::Internal,
            "the agent could not process the request",
        ),
        _ => (ErrorKind::InvalidInput, "the request is invalid"),
    };
    let error = Error::new(kind, message)
        .with_hint("/v1/openapi.json has the routes and the parameters of this agent's version");
    match reason.is_empty() {
        true => error,
        false => error.with_source(reason),
    }
}
