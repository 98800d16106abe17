//! Finds out whether the containers behind a URL listen at its port, and speak its protocol.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use arpanet_core::application::{ClosedPort, ServiceUrl, UrlProtocol};
use arpanet_core::label;
use arpanet_core::why::{TraceStage, TraceStep};
use arpanet_netlink::Namespace;
use futures_util::future::join_all;
use tokio::task::spawn_blocking;

use super::closed_ports::{self, FindClosedPort};
use crate::docker::{Container, ContainerIdBuf, Labels};
use crate::error::Result;
use crate::model::{ContainerSummary, Url, UrlClaim};
use crate::transport::{Site, peer_requests};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A ClientHello of TLS 1.2 with one cipher. Each TLS server answers it, if only with an alert.
const CLIENT_HELLO: &[u8] = b"\x16\x03\x01\x00\x2d\x01\x00\x00\x29\x03\x03 arpanet2 asks for TLS here \r\n\r\n\x00\x00\x02\xc0\x2f\x01\x00";
/// The preface of HTTP/2, with an empty frame of settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00";

peer_requests! {
    /// Returns why a container cannot serve one of its URLs by a protocol.
    POST "urls/examine" since OPERATIONS: ExamineUrl(container: ContainerIdBuf; target: (Url, UrlProtocol)) -> Option<TraceStep>;
}

/// See [`Endpoint::examine_url`](crate::Endpoint::examine_url).
pub(crate) async fn examine(site: &Site, route: &ServiceUrl) -> Option<TraceStep> {
    let target = (route.url.parse::<Url>().ok()?, route.protocol);
    let has_url = |known: &&ContainerSummary| {
        known.is_serving()
            && (known.url_claim()).is_some_and(|claim| claim.urls.contains(&target.0))
    };
    let (nodes, mut requests) = (site.nodes(), Vec::new());
    for upstream in &route.upstreams {
        for (engine, known) in closed_ports::containers_of(&nodes, &upstream.service) {
            if let Ok(Some(closed)) = engine
                .ask(FindClosedPort::with(&known.id, &None::<u16>))
                .await
            {
                let finding = format!("{} {}", known.name, closed.reason);
                return Some(TraceStep::stops(TraceStage::Health, finding, closed.hint));
            }
        }
    }
    for node in nodes.iter() {
        requests.extend(node.containers().filter(has_url).map(async |known| {
            let request = ExamineUrl::with(&known.id, &target);
            node.engine.as_ref()?.ask(request).await.ok()?
        }));
    }
    join_all(requests).await.into_iter().flatten().next()
}

/// Handles [`ExamineUrl`].
pub(crate) async fn on_request(site: &Site, request: ExamineUrl) -> Result<Option<TraceStep>> {
    let (container, (url, expected)) = (
        site.local.inspect(&request.container).await?,
        request.target,
    );
    let Some(claim) = UrlClaim::of(container.labels()).filter(|_| container.process().is_some())
    else {
        return Ok(None);
    };
    let (name, port) = (container.name(), claim.port_of(&url));
    let mut closed = closed_ports::find_among(site, &container, [port].into()).await;
    if closed.is_none() {
        closed = find_wrong_protocol(site, &container, &url, port, expected).await;
    }
    Ok(closed
        .map(|it| TraceStep::stops(TraceStage::Health, format!("{name} {}", it.reason), it.hint)))
}

/// Connects to an open port of a container of this node. Describes that port if it speaks another protocol.
pub(super) async fn find_wrong_protocol(
    site: &Site,
    container: &Container,
    url: &Url,
    port: u16,
    expected: UrlProtocol,
) -> Option<ClosedPort> {
    let process = container
        .process()
        .filter(|_| site.host.has_real_processes())?;
    let host = url.host().replace('*', "www");
    let probe = move || {
        let namespace = Namespace::open(format!("/proc/{process}/ns/net")).ok()?;
        namespace
            .run(|| find_other_protocol(&host, port, expected))
            .ok()?
    };
    let spoken = spawn_blocking(probe).await.ok()??;
    let reason =
        format!("speaks {spoken} at the port {port}, but the proxy connects by {expected}");
    Some(ClosedPort::new(
        port,
        reason,
        hint(container.labels(), port, spoken),
    ))
}

fn hint(all_labels: Labels<'_>, port: u16, spoken: UrlProtocol) -> String {
    let has_suffix = |name| all_labels.by_port(name).any(|(_, own)| own == Some(port));
    match (
        all_labels.is_applied(),
        has_suffix(label::URL) || has_suffix(label::PROTOCOL),
    ) {
        (true, true) => format!("set the port {port} in protocols_by_port to {spoken}"),
        (true, false) => format!("set protocol to {spoken}"),
        (false, true) => format!("set the label {}.{port}={spoken}", label::PROTOCOL),
        (false, false) => format!("set the label {}={spoken}", label::PROTOCOL),
    }
}

/// Returns the protocol of a port of this network namespace, if that rejects the expected one. Silence is no rejection.
fn find_other_protocol(host: &str, port: u16, expected: UrlProtocol) -> Option<UrlProtocol> {
    if speaks(host, port, expected).unwrap_or(true) {
        return None;
    }
    let mut all = [UrlProtocol::Https, UrlProtocol::Http, UrlProtocol::H2c].into_iter();
    all.find(|other| *other != expected && speaks(host, port, *other).unwrap_or(false))
}

/// Some applications report an unknown host name as an error, so the request has that of the URL.
fn http_request(method: &str, host: &str) -> Vec<u8> {
    let headers = format!("Host: {host}\r\nUser-Agent: arpanet2\r\nConnection: close");
    format!("{method} / HTTP/1.1\r\n{headers}\r\n\r\n").into()
}

fn speaks(host: &str, port: u16, protocol: UrlProtocol) -> io::Result<bool> {
    Ok(match protocol {
        UrlProtocol::Https => matches!(exchange(port, CLIENT_HELLO)?[..], [0x15 | 0x16, 3, ..]),
        UrlProtocol::H2c => matches!(exchange(port, PREFACE)?[..], [0, _, _, 4, ..]),
        _ => speaks_http(host, port)?,
    })
}

/// A TLS server answers a plain request with 400, or not at all. So do some HTTP servers for `OPTIONS`, which has the fewest effects.
fn speaks_http(host: &str, port: u16) -> io::Result<bool> {
    let is_rejection = |start: &[u8]| matches!(start, [] | [b'H', .., b'4', b'0', b'0']);
    let start = exchange(port, &http_request("OPTIONS", host))?;
    if !is_rejection(&start) {
        return Ok(start.starts_with(b"HTTP/1."));
    } else if !speaks(host, port, UrlProtocol::Https).unwrap_or(false) {
        return Ok(true);
    }
    // A port can take both protocols.
    Ok(!is_rejection(&exchange(port, &http_request("HEAD", host))?))
}

/// Returns the start of the response, which for HTTP/1 ends with its status.
fn exchange(port: u16, request: &[u8]) -> io::Result<Vec<u8>> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let (mut stream, mut start) = (
        TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?,
        Vec::new(),
    );
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    stream.write_all(request)?;
    match stream
        .take("HTTP/1.1 200".len() as u64)
        .read_to_end(&mut start)
    {
        Err(error) if start.is_empty() && error.kind() != io::ErrorKind::ConnectionReset => {
            Err(error)
        }
        _ => Ok(start),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use UrlProtocol::{H2c, Http, Https};

    use super::*;

    /// Returns the port of a server with these responses to TLS, to HTTP/1.1 and to HTTP/2.
    fn serve(responses: [&'static [u8]; 3]) -> u16 {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut request = [0; 100];
                let length = stream.read(&mut request).unwrap();
                let index = match &request[..length] {
                    CLIENT_HELLO => 0,
                    PREFACE => 2,
                    _ => 1,
                };
                stream.write_all(responses[index]).unwrap();
            }
        });
        port
    }

    #[test]
    fn finds_another_protocol_only_if_the_expected_one_is_rejected() {
        let (ok, bad) = (
            &b"HTTP/1.1 200 OK\r\n"[..],
            &b"HTTP/1.0 400 Bad Request\r\n"[..],
        );
        let (alert, settings) = (
            &b"\x15\x03\x03\0\x02\x02\x28"[..],
            &b"\0\0\0\x04\0\0\0\0\0"[..],
        );
        for (responses, expected) in [
            ([bad, ok, bad], [None, Some(Http), Some(Http)]),
            ([bad, bad, bad], [None, Some(Http), Some(Http)]),
            ([bad, ok, settings], [None, None, Some(Http)]),
            ([bad, b"", settings], [None, None, Some(Http)]),
            ([alert, b"", b""], [Some(Https), Some(Https), None]),
            ([alert, bad, b""], [Some(Https), Some(Https), None]),
            ([settings; 3], [Some(H2c), None, Some(H2c)]),
            ([&b"SSH-2.0-server\r\n"[..]; 3], [None; 3]),
        ] {
            let port = serve(responses);
            let found =
                [Http, H2c, Https].map(|protocol| find_other_protocol("a.test", port, protocol));
            assert_eq!(found, expected, "{responses:?}");
        }
        assert_eq!(usize::from(CLIENT_HELLO[4]) + 5, CLIENT_HELLO.len());
    }
}
