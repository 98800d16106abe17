//! Forwards queries to other resolvers.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::server::reaches_socket;
use crate::zone::HEADER_BYTES;

/// The largest UDP response that is received from a resolver.
const MAX_DATAGRAM_BYTES: usize = 4096;
const TRUNCATED: u8 = 0x02;

/// The transport of a query. It is forwarded over the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DnsTransport {
    Udp,
    Tcp,
}

/// The resolvers that queries are forwarded to.
#[derive(Debug)]
pub(crate) struct Upstreams {
    resolvers: Vec<SocketAddr>,
    timeout: Duration,
    /// The index of the resolver that answered last, which is tried first.
    preferred: AtomicUsize,
}

impl Upstreams {
    pub(crate) fn new(resolvers: Vec<SocketAddr>, timeout: Duration) -> Self {
        Self {
            resolvers,
            timeout,
            preferred: AtomicUsize::new(0),
        }
    }

    /// Returns a resolver that is one of this server's own sockets.
    pub(crate) fn find_own_socket(&self, local_addresses: &[SocketAddr]) -> Option<SocketAddr> {
        let is_ours = |resolver: &&SocketAddr| {
            local_addresses
                .iter()
                .any(|local| reaches_socket(**resolver, *local))
        };
        self.resolvers.iter().find(is_ours).copied()
    }

    /// Forwards an encoded query and returns the encoded response. Tries the resolvers in turn. `None` if none responds.
    pub(crate) async fn query(
        &self,
        query_bytes: &[u8],
        transport: DnsTransport,
    ) -> Option<Vec<u8>> {
        let mut failure = None;
        let first = self.preferred.load(Ordering::Relaxed);
        for attempt in 0..self.resolvers.len() {
            let index = (first + attempt) % self.resolvers.len();
            let resolver = self.resolvers[index];
            let response = async {
                match transport {
                    DnsTransport::Udp => query_udp(query_bytes, resolver).await,
                    DnsTransport::Tcp => query_tcp(query_bytes, resolver).await,
                }
            };
            match timeout(self.timeout, response).await {
                Ok(Ok(response)) if is_failure(&response) => {
                    failure.get_or_insert(response);
                }
                Ok(Ok(response)) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Some(response);
                }
                Ok(Err(error)) => tracing::debug!(%resolver, %error, "can't query a resolver"),
                Err(_) => tracing::debug!(%resolver, "a resolver does not respond"),
            }
        }
        failure
    }
}

/// Whether another resolver should be tried: SERVFAIL or REFUSED.
fn is_failure(response: &[u8]) -> bool {
    matches!(response.get(3).map(|flags| flags & 0x0f), Some(2 | 5))
}

/// Replaces the id of a query by a random one.
fn with_random_id(question: &[u8]) -> (Vec<u8>, [u8; 2]) {
    let id = rand::random::<[u8; 2]>();
    let mut query = question.to_vec();
    query[..2].copy_from_slice(&id);
    (query, id)
}

async fn query_udp(question: &[u8], resolver: SocketAddr) -> std::io::Result<Vec<u8>> {
    let local: SocketAddr = if resolver.is_ipv4() {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    };
    // A new port for each query makes responses hard to forge (RFC 5452).
    let socket = UdpSocket::bind(local).await?;
    socket.connect(resolver).await?;
    let (query, id) = with_random_id(question);
    socket.send(&query).await?;
    let mut response = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let length = socket.recv(&mut response).await?;
        if is_response_to(&response[..length], id, question) {
            response.truncate(length);
            response[..2].copy_from_slice(&question[..2]);
            return Ok(response);
        }
    }
}

async fn query_tcp(question: &[u8], resolver: SocketAddr) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(resolver).await?;
    let (query, id) = with_random_id(question);
    let length = u16::try_from(query.len()).map_err(std::io::Error::other)?;
    let mut framed = length.to_be_bytes().to_vec();
    framed.extend_from_slice(&query);
    stream.write_all(&framed).await?;
    let length = stream.read_u16().await?;
    let mut response = vec![0; usize::from(length)];
    stream.read_exact(&mut response).await?;
    if !is_response_to(&response, id, question) {
        return Err(std::io::Error::other(
            "the response belongs to another query",
        ));
    }
    response[..2].copy_from_slice(&question[..2]);
    Ok(response)
}

/// Whether a response has the id and the question of the query.
fn is_response_to(response: &[u8], id: [u8; 2], question: &[u8]) -> bool {
    let is_response = response.get(2).is_some_and(|flags| flags & 0x80 != 0);
    let expected = question_section(question);
    is_response
        && response.starts_with(&id)
        && expected.is_some()
        && expected
            .zip(question_section(response))
            .is_some_and(|(expected, actual)| expected.eq_ignore_ascii_case(actual))
}

/// Returns the question section of a message with a single question.
fn question_section(message: &[u8]) -> Option<&[u8]> {
    if message.get(4..6)? != [0, 1] {
        return None;
    }
    let mut position = HEADER_BYTES;
    loop {
        let length = usize::from(*message.get(position)?);
        position += 1 + length;
        match length {
            0 => return message.get(HEADER_BYTES..position + 4),
            // A compression pointer, which is invalid in the first name of a message.
            64.. => return None,
            _ => {}
        }
    }
}

/// Limits the size of a response. Larger ones are truncated to their question section.
pub(crate) fn truncate_response(mut response: Vec<u8>, limit: u16) -> Vec<u8> {
    if response.len() <= usize::from(limit) {
        return response;
    }
    let length = HEADER_BYTES + question_section(&response).map_or(0, <[u8]>::len);
    response.truncate(length);
    response[2] |= TRUNCATED;
    response[6..HEADER_BYTES].fill(0);
    if length == HEADER_BYTES {
        response[4..6].fill(0);
    }
    response
}
