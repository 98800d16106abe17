//! A client for the HTTP API of a weave router.
//!
//! It never requests `/metrics`, which crashes a router without weave's address allocator. Peers are always given as IP
//! addresses, because the router blocks for up to 10 s to resolve names.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::{ErrorKind, Result};
use arpanet_util::http::{client_builder, read_body};
use reqwest::{Method, RequestBuilder, StatusCode};

use crate::error::{backend_error, invalid_response, request_error, status_error};
use crate::report::WeaveReport;

/// A report of a thousand routers has about 10 MB.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// A client of one router. Each request uses a new connection, so the client also works after the router restarts.
#[derive(Debug, Clone)]
pub(crate) struct WeaveClient {
    http: reqwest::Client,
    /// The part of the URL before the path.
    base_url: String,
    /// The router's API address, for error messages.
    pub(crate) address: Arc<str>,
}

impl WeaveClient {
    pub(crate) fn new(address: &str, timeout: Duration) -> Result<Self> {
        let invalid_address = || {
            backend_error(
                ErrorKind::InvalidInput,
                format!("{address:?} is not a valid address for the HTTP API of weave"),
            )
            .with_hint("use IP:PORT or the path of a Unix socket")
        };
        let builder = client_builder().pool_max_idle_per_host(0).timeout(timeout);
        let (builder, base) = if address.starts_with('/') {
            let builder = builder.unix_socket(Path::new(address));
            (builder, "http://localhost".to_owned())
        } else {
            let address: SocketAddr = address
                .parse()
                .map_err(|error| invalid_address().with_source(error))?;
            (builder, format!("http://{address}"))
        };
        Ok(Self {
            http: builder
                .build()
                .map_err(|error| invalid_address().with_source(error))?,
            base_url: base,
            address: address.into(),
        })
    }

    /// Whether the router is ready. Until then it responds with 503.
    pub(crate) async fn is_ready(&self) -> Result<bool> {
        let (status, body) = self.send(self.request(Method::GET, "/status")).await?;
        match status {
            StatusCode::OK => Ok(true),
            StatusCode::SERVICE_UNAVAILABLE => Ok(false),
            status => Err(status_error(&self.address, status, &body)),
        }
    }

    /// Requests the router's report.
    pub(crate) async fn report(&self) -> Result<WeaveReport> {
        let (status, body) = self.send(self.request(Method::GET, "/report")).await?;
        if status != StatusCode::OK {
            return Err(status_error(&self.address, status, &body));
        }
        parse_report(&self.address, &body)
    }

    /// Adds peers that the router connects to and reconnects to. It retries existing ones immediately.
    pub(crate) async fn connect(&self, peers: &[SocketAddr]) -> Result<()> {
        self.post_peers("/connect", peers).await
    }

    /// Removes peers. Existing connections stay open.
    pub(crate) async fn forget(&self, peers: &[SocketAddr]) -> Result<()> {
        self.post_peers("/forget", peers).await
    }

    async fn post_peers(&self, path: &str, peers: &[SocketAddr]) -> Result<()> {
        if peers.is_empty() {
            return Ok(());
        }
        let form: Vec<_> = peers.iter().map(|peer| ("peer", peer)).collect();
        let request = self.request(Method::POST, path).form(&form);
        let (status, body) = self.send(request).await?;
        if status.is_success() {
            return Ok(());
        }
        Err(status_error(&self.address, status, &body))
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let request = self.http.request(method, self.base_url.clone() + path);
        // Without this header, the router expects a Go template.
        request.header("Accept", "application/json")
    }

    async fn send(&self, request: RequestBuilder) -> Result<(StatusCode, String)> {
        let failed = |error| request_error(&self.address, error);
        let response = request.send().await.map_err(failed)?;
        let status = response.status();
        let body = read_body(response, MAX_RESPONSE_BYTES).await;
        let Some(body) = body.map_err(failed)? else {
            return Err(invalid_response(&self.address, "the response is too large"));
        };
        let body =
            String::from_utf8(body).map_err(|error| invalid_response(&self.address, error))?;
        Ok((status, body))
    }
}

/// Parses a report, and checks that it is from weave.
pub(crate) fn parse_report(address: &str, body: &str) -> Result<WeaveReport> {
    let report: WeaveReport =
        serde_json::from_str(body).map_err(|error| invalid_response(address, error))?;
    if report.router.protocol != "weave" {
        let error = format!("its protocol is {:?}", report.router.protocol);
        return Err(invalid_response(address, error));
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::thread::JoinHandle;

    use super::*;
    use crate::error::is_not_running;

    const REPORT: &str = include_str!("../tests/recordings/three-peers/report.json");

    /// Starts a server that sends this response to one request, and returns the request.
    fn server(response: String) -> (WeaveClient, JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let serving = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = String::new();
            while !request.contains("\r\n\r\n")
                || (request.starts_with("POST") && !request.contains("peer="))
            {
                let mut bytes = [0; 4096];
                let length = stream.read(&mut bytes).unwrap();
                request.push_str(std::str::from_utf8(&bytes[..length]).unwrap());
            }
            stream.write_all(response.as_bytes()).unwrap();
            request
        });
        (
            WeaveClient::new(&address, Duration::from_secs(5)).unwrap(),
            serving,
        )
    }

    fn ok(body: &str) -> String {
        let length = body.len();
        format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}")
    }

    #[tokio::test]
    async fn reads_a_recorded_report() {
        let (client, serving) = server(ok(REPORT));
        let router = client.report().await.unwrap().router;
        assert_eq!((router.peers.len(), router.unicast_routes.len()), (3, 3));
        // The uid uses all 64 bits, and empty lists are `null`.
        assert_eq!(router.peers[0].uid, 15_142_124_886_176_697_629);
        assert!(router.targets.is_empty());
        let request = serving.join().unwrap().to_lowercase();
        assert!(request.starts_with("get /report http/1.1"), "{request}");
        assert!(request.contains("accept: application/json"), "{request}");
        // The server has stopped.
        assert!(is_not_running(&client.report().await.unwrap_err()));
    }

    #[tokio::test]
    async fn sends_all_peers_in_one_request() {
        let (client, serving) = server(ok(""));
        let peers = [
            "192.0.2.1:6783".parse().unwrap(),
            "[2001:db8::1]:7000".parse().unwrap(),
        ];
        client.connect(&peers).await.unwrap();
        let request = serving.join().unwrap();
        assert!(request.starts_with("POST /connect HTTP/1.1"), "{request}");
        let form = "peer=192.0.2.1%3A6783&peer=%5B2001%3Adb8%3A%3A1%5D%3A7000";
        assert!(request.ends_with(form), "{request}");
    }

    #[tokio::test]
    async fn classifies_invalid_responses() {
        let incomplete = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{{",
            REPORT.len()
        );
        let other_protocol = REPORT.replace("\"Protocol\": \"weave\"", "\"Protocol\": \"other\"");
        for (response, kind) in [
            (incomplete, ErrorKind::Unavailable),
            (ok("{\"Ready\": tru"), ErrorKind::Incompatible),
            (ok(&other_protocol), ErrorKind::Incompatible),
            (ok("hello"), ErrorKind::Incompatible),
        ] {
            let (client, serving) = server(response);
            let error = client.report().await.unwrap_err();
            assert_eq!(error.kind(), kind, "{error}");
            assert!(!is_not_running(&error), "{error}");
            serving.join().unwrap();
        }
    }
}
