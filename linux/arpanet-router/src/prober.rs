//! Health checks of containers over HTTP and TCP.
//!
//! The connections come from the router's namespace. Every attached container accepts them, and no routes of the host
//! interfere.

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::time::Duration;

use arpanet_core::addr::ROUTER_ADDRESS;
use arpanet_core::health::{HttpResponse, Prober};
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_macros::async_impl;
use arpanet_netlink::Namespace;
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Request, header};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

/// Time limit for the body after the header. The body is only read to explain failures.
const BODY_TIMEOUT: Duration = Duration::from_millis(500);

/// A [`Prober`] that connects from 169.254.1.1 in the router's namespace.
#[derive(derive_more::Debug)]
pub struct RouterProber {
    #[debug(skip)]
    router_namespace: Box<dyn Fn() -> BoxFuture<'static, Result<Namespace>> + Send + Sync>,
}

impl RouterProber {
    /// Creates a prober. It calls `router` before each connection, because the namespace exists only while an overlay runs.
    pub fn new<F, A>(router: F) -> Self
    where
        F: Fn() -> A + Send + Sync + 'static,
        A: Future<Output = Result<Namespace>> + Send + 'static,
    {
        Self {
            router_namespace: Box::new(move || Box::pin(router())),
        }
    }

    async fn connect_from_router(&self, to: SocketAddrV4) -> Result<TcpStream> {
        let router = (self.router_namespace)().await?;
        // A socket stays in the namespace in which it was created.
        let socket = router.run(|| {
            let socket = TcpSocket::new_v4()?;
            socket.bind(SocketAddr::from((ROUTER_ADDRESS, 0)))?;
            Ok(socket)
        })?;
        let result = match socket {
            Ok(socket) => socket.connect(to.into()).await,
            Err(error) => Err(error),
        };
        result.map_err(|source: io::Error| {
            let message = format!("can't connect to {to}");
            Error::new(ErrorKind::Unavailable, message).with_source(source)
        })
    }
}

#[async_impl]
impl Prober for RouterProber {
    fn name(&self) -> &'static str {
        "router"
    }

    async fn connect(&self, to: SocketAddrV4) -> Result<()> {
        self.connect_from_router(to).await.map(drop)
    }

    async fn get(&self, to: SocketAddrV4, path: &str) -> Result<HttpResponse> {
        http_get(self.connect_from_router(to).await?, to, path).await
    }
}

fn http_error(
    to: SocketAddrV4,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> Error {
    let message = format!("{to} does not answer over HTTP");
    Error::new(ErrorKind::Unavailable, message).with_source(source)
}

async fn http_get(stream: TcpStream, to: SocketAddrV4, path: &str) -> Result<HttpResponse> {
    let request = Request::get(path)
        .header(header::HOST, to.to_string())
        .header(
            header::USER_AGENT,
            concat!("arpanet2/", env!("CARGO_PKG_VERSION")),
        )
        .header(header::ACCEPT, "*/*")
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(|source| http_error(to, source))?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|source| http_error(to, source))?;
    let exchange = async {
        let response = sender
            .send_request(request)
            .await
            .map_err(|source| http_error(to, source))?;
        let status = response.status().as_u16();
        let body = read_body_start(response.into_body()).await;
        Ok(HttpResponse::new(status, body))
    };
    let connection = async {
        let _ = connection.await;
        // `response` reports the end of the connection.
        std::future::pending::<()>().await;
    };
    tokio::select! {
        response = exchange => response,
        () = connection => Err(http_error(to, io::Error::from(io::ErrorKind::ConnectionReset))),
    }
}

/// Reads the start of a body, up to a size and time limit. Ignores errors, because the status is sufficient.
async fn read_body_start(mut body: Incoming) -> Bytes {
    let mut start = BytesMut::new();
    let reading = async {
        while let Some(Ok(frame)) = body.frame().await {
            let data = frame.into_data().unwrap_or_default();
            let remaining = HttpResponse::MAX_BODY_BYTES.saturating_sub(start.len());
            start.extend(data.into_iter().take(remaining));
            if start.len() >= HttpResponse::MAX_BODY_BYTES {
                return;
            }
        }
    };
    let _ = timeout(BODY_TIMEOUT, reading).await;
    start.freeze()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Sends a request to a test server with a fixed response. Returns the result and the request.
    async fn http_get_from_test_server(
        path: &str,
        response: &[u8],
        closes: bool,
    ) -> (Result<HttpResponse>, String) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let SocketAddr::V4(to) = listener.local_addr().unwrap() else {
            unreachable!("bound to an IPv4 address");
        };
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            // The client may have closed the connection.
            let _ = stream.write_all(response).await;
            let stream = (!closes).then_some(stream);
            (String::from_utf8(request).unwrap(), stream)
        };
        let client = async {
            let stream = TcpStream::connect(to).await.unwrap();
            http_get(stream, to, path).await
        };
        let (result, (request, _stream)) = tokio::join!(client, server);
        (result, request)
    }

    #[tokio::test]
    async fn returns_status_and_body() {
        let (response, request) = http_get_from_test_server(
            "/health?deep=1",
            b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 2\r\n\r\nno",
            true,
        )
        .await;
        assert_eq!(response.unwrap(), HttpResponse::new(503, "no"));
        assert!(
            request.starts_with("GET /health?deep=1 HTTP/1.1\r\nhost: 127.0.0.1:"),
            "{request}"
        );
        // The format of busybox's httpd.
        let (response, _) =
            http_get_from_test_server("/", b"HTTP/1.0 404 Not Found\r\n\r\ngone", true).await;
        assert_eq!(response.unwrap(), HttpResponse::new(404, "gone"));
    }

    #[tokio::test]
    async fn limits_size_and_duration_of_the_body() {
        let endless = [&b"HTTP/1.1 200 OK\r\n\r\n"[..], &[b'x'; 100_000]].concat();
        let (response, _) = http_get_from_test_server("/", &endless, false).await;
        let response = response.unwrap();
        assert_eq!(
            (response.status, response.body.len()),
            (200, HttpResponse::MAX_BODY_BYTES)
        );
        // The body is shorter than announced.
        let promised = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nwell";
        let (response, _) = http_get_from_test_server("/", promised, false).await;
        assert_eq!(response.unwrap(), HttpResponse::new(200, "well"));
    }

    #[tokio::test]
    async fn reports_servers_that_do_not_speak_http() {
        for (bytes, closes) in [(&b"SSH-2.0-x\r\n\r\n"[..], false), (b"", true)] {
            let (response, _) = http_get_from_test_server("/", bytes, closes).await;
            let error = response.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unavailable);
            assert!(error.to_string().contains("does not answer over HTTP"));
        }
    }
}
