//! All requests that the server accepts. Each builds its own request to the agent, so a browser cannot choose another.

use std::net::SocketAddr;

use arpanet_client::{ErrorReport, LogQuery, NodeClient, WhyQuery};
use arpanet_core::deployment::ActivityQuery;
use arpanet_core::{Error, ErrorKind};
use axum::body::Body;
use axum::extract::{ConnectInfo, Path, Query, Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use tokio_util::io::ReaderStream;

use crate::access::Access;
use crate::container::shorten_cause;
use crate::output::{LOG_TAIL_LINES, LogSelection, RecentRequests, RequestSelection, ServiceLog};
use crate::{feed, files};

const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

pub(crate) fn router(agent: NodeClient, access: Access) -> Router {
    let api = Router::new()
        .route("/api/logs/{node}/{container}", get(read_logs))
        .route("/api/service-logs/{name}", get(read_service_log))
        .route("/api/requests/{project}", get(list_requests))
        .route_layer(from_fn_with_state(access.clone(), require_local_peer))
        .route("/api/feed", get(read_feed))
        .route("/api/why", get(diagnose))
        .route("/api/releases/{project}", get(list_releases))
        .route("/api/activity/{project}", get(read_activity))
        .route_layer(from_fn_with_state(access.clone(), require_token))
        .with_state(agent);
    api.merge(files::router())
        .layer(from_fn_with_state(access, check_host_and_add_headers))
}

struct Failure(Error);

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self(error)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        // The page reads 401 as a wrong token, so the agent's errors never get it.
        let status = match self.0.kind() {
            ErrorKind::InvalidInput => StatusCode::BAD_REQUEST,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            _ => StatusCode::BAD_GATEWAY,
        };
        (status, Json(ErrorReport::from(&self.0))).into_response()
    }
}

async fn check_host_and_add_headers(
    State(access): State<Access>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = match access.accepts_host(request.headers()) {
        true => next.run(request).await,
        false => {
            let text = "This server does not accept the host name. Use the address that arpanet2 ui has printed.\n";
            (StatusCode::FORBIDDEN, text).into_response()
        }
    };
    let headers = SECURITY_HEADERS.map(|(name, value)| {
        (
            HeaderName::from_static(name),
            HeaderValue::from_static(value),
        )
    });
    response.headers_mut().extend(headers);
    response
}

async fn require_token(State(access): State<Access>, request: Request, next: Next) -> Response {
    if access.has_token(request.headers()) {
        return next.run(request).await;
    }
    let error = Error::new(ErrorKind::Unauthenticated, "the request lacks the token")
        .with_hint("open the whole address that arpanet2 ui has printed");
    let challenge = [(header::WWW_AUTHENTICATE, "Bearer")];
    (
        StatusCode::UNAUTHORIZED,
        challenge,
        Json(ErrorReport::from(&error)),
    )
        .into_response()
}

/// Logs and the paths of requests can have secrets and personal data, and the server has no TLS.
async fn require_local_peer(
    State(access): State<Access>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Response {
    if access.is_local(peer.ip()) {
        return next.run(request).await;
    }
    let message = "logs and requests do not leave their host unencrypted";
    let error = Error::new(ErrorKind::PermissionDenied, message)
        .with_hint("open the page through the ssh command that arpanet2 ui has printed");
    (StatusCode::FORBIDDEN, Json(ErrorReport::from(&error))).into_response()
}

async fn read_feed(State(agent): State<NodeClient>) -> impl IntoResponse {
    (
        [(header::CONTENT_TYPE, "application/x-ndjson")],
        feed::body(agent),
    )
}

async fn diagnose(
    State(agent): State<NodeClient>,
    Query(query): Query<WhyQuery>,
) -> Result<impl IntoResponse, Failure> {
    Ok(Json(agent.diagnose(&query).await?))
}

async fn list_releases(
    State(agent): State<NodeClient>,
    Path(project): Path<String>,
) -> Result<impl IntoResponse, Failure> {
    let mut releases = agent.deployments().releases(&project).await?;
    for failure in releases
        .iter_mut()
        .flat_map(|release| &mut release.failed_deploys)
    {
        shorten_cause(&mut failure.cause);
    }
    Ok(Json(releases))
}

async fn read_activity(
    State(agent): State<NodeClient>,
    Path(project): Path<String>,
) -> Result<impl IntoResponse, Failure> {
    let mut query = ActivityQuery::default();
    (query.project, query.minutes) = (Some(project), true);
    Ok(Json(agent.deployments().activity(&query).await?))
}

async fn list_requests(
    State(agent): State<NodeClient>,
    Path(project): Path<String>,
    Query(selection): Query<RequestSelection>,
) -> Result<impl IntoResponse, Failure> {
    Ok(Json(
        RecentRequests::fetch(&agent, &project, selection).await?,
    ))
}

async fn read_service_log(
    State(agent): State<NodeClient>,
    Path(name): Path<String>,
    Query(selection): Query<LogSelection>,
) -> Result<impl IntoResponse, Failure> {
    Ok(Json(ServiceLog::fetch(&agent, &name, selection).await?))
}

async fn read_logs(
    State(agent): State<NodeClient>,
    Path((node, container)): Path<(String, String)>,
) -> Result<impl IntoResponse, Failure> {
    let mut query = LogQuery::default();
    (query.tail, query.follow) = (Some(LOG_TAIL_LINES), true);
    let frames = agent
        .on(node.parse()?)
        .logs(&container.parse()?, &query)
        .await?;
    let body = Body::from_stream(ReaderStream::new(frames));
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], body))
}
