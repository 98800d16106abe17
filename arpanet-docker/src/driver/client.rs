//! Sends requests to the agent and to other proxies.
//!
//! Uses hyper, because the proxy has to connect and send in separate steps, which reqwest cannot do.

use std::path::Path;

use arpanet_core::task::spawn_boxed;
use axum::BoxError;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, header};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio_util::task::AbortOnDropHandle;

use super::PluginResponse;
use super::protocol::CONTENT_TYPE;

/// Maximum length of a response.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

type PluginResult = Result<PluginResponse, BoxError>;

/// Connects and sends one request.
pub(super) async fn post(socket: &Path, method: &str, body: &[u8]) -> PluginResult {
    send(UnixStream::connect(socket).await?, method, body).await
}

/// Sends one request on a connection.
pub(super) async fn send(stream: UnixStream, method: &str, body: &[u8]) -> PluginResult {
    let request = Request::post(format!("/{method}"))
        .header(header::HOST, "arpanet")
        .header(header::CONTENT_TYPE, CONTENT_TYPE)
        .body(Body::from(body.to_vec()))?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let _connection = AbortOnDropHandle::new(spawn_boxed(connection));
    let response = sender.send_request(request).await?;
    let status = response.status();
    let body = to_bytes(Body::new(response.into_body()), MAX_RESPONSE_BYTES).await?;
    match status {
        StatusCode::OK => Ok(PluginResponse::Json(serde_json::from_slice(&body)?)),
        StatusCode::NOT_FOUND => Ok(PluginResponse::UnknownMethod),
        status => Err(status.to_string().into()),
    }
}
