//! The Unix socket of the API.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use arpanet_core::Result;
use arpanet_core::task::JoinSetExt;
use axum::Router;
use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::middleware::map_request;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use super::routes::MAX_VALUE_BYTES;
use crate::state::files::file_error;

const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A socket that only root can open. Dropping it removes its file.
#[derive(Debug)]
pub(crate) struct ApiSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl ApiSocket {
    /// The caller must hold the agent lock.
    pub(crate) fn bind(path: PathBuf) -> Result<Self> {
        // An existing file is a leftover of an earlier agent.
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).and_then(|listener| {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))
                .map(|()| listener)
        });
        let listener = listener.map_err(file_error("create the socket", &path))?;
        Ok(Self { listener, path })
    }

    /// Serves requests until `work` is complete, and then closes all connections.
    pub(crate) async fn serve_during<T>(self, router: Router, work: impl Future<Output = T>) -> T {
        let router = router.layer(map_request(receive_body));
        let mut connections = JoinSet::new();
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                result = &mut work => {
                    // Lets the response to a request for this shutdown leave first.
                    tokio::task::yield_now().await;
                    connections.shutdown().await;
                    return result;
                }
                Some(_) = connections.join_next() => {}
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        let service = TowerToHyperService::new(router.clone());
                        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                        connections.spawn_boxed(connection.with_upgrades());
                    }
                    Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
                },
            }
        }
    }
}

impl Drop for ApiSocket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// A response that precedes the body of its request closes the connection. A client that is still sending would lose the response, or its
/// next request. So a small body of a known length is received first, unless the client waits for `100 Continue`.
async fn receive_body(request: Request) -> Result<Request, StatusCode> {
    let length = request.body().size_hint().exact();
    let is_small = length.is_some_and(|bytes| bytes <= MAX_VALUE_BYTES as u64);
    if !is_small || request.headers().contains_key(header::EXPECT) {
        return Ok(request);
    }
    let (head, body) = request.into_parts();
    let content = to_bytes(body, MAX_VALUE_BYTES).await;
    let content = content.map_err(|_| StatusCode::BAD_REQUEST)?;
    Ok(Request::from_parts(head, Body::from(content)))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;

    use super::*;

    #[tokio::test]
    async fn a_refused_request_with_a_late_body_keeps_its_connection() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("agent.sock");
        let socket = ApiSocket::bind(path.clone()).unwrap();
        let client = async {
            let mut stream = UnixStream::connect(path).await.unwrap();
            let head = b"PUT /none HTTP/1.1\r\nContent-Length: 2\r\n\r\n";
            stream.write_all(head).await.unwrap();
            // The server must not respond yet.
            let early = tokio::time::timeout(Duration::from_millis(100), stream.read_u8());
            assert!(early.await.is_err());
            let rest = b"{}GET /none HTTP/1.1\r\nConnection: close\r\n\r\n";
            stream.write_all(rest).await.unwrap();
            let mut responses = String::new();
            stream.read_to_string(&mut responses).await.unwrap();
            responses
        };
        let responses = socket.serve_during(Router::new(), client).await;
        assert_eq!(responses.matches("HTTP/1.1 404").count(), 2, "{responses}");
    }
}
