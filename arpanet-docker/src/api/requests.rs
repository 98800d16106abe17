//! Forwards requests from a client to the engine.

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::chunked::{ChunkedDecoder, MalformedChunk};
use super::container_create;
use super::head::{self, Body, Head, Parsed, Purpose};
use super::policy::{AcceptedHosts, Rejection};
use super::server::ServerContext;
use crate::client::EngineClient;
use crate::driver::DRIVER_NAME;
use crate::engine_settings::EngineSettings;
use crate::image::{ImageDefaults, inspect_defaults_by_name};

/// Maximum number of bytes to read at once.
pub(super) const BUFFER_BYTES: usize = 128 << 10;

/// Maximum length of a body that is inspected. Longer ones are forwarded unread.
const MAX_INSPECTED_BODY_BYTES: u64 = 4 << 20;

/// How long the creation of a container waits for the inspection of its network or its image.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The side whose connection is broken.
#[derive(Debug)]
pub(super) enum ClosedSide {
    Client(io::Error),
    Engine,
}

/// The data that follows a request on its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextInput {
    Request,
    /// Data that is not HTTP/1.
    RawStream,
    End,
}

/// The rules for the requests of one connection, and the result.
#[derive(Debug)]
pub(super) struct RequestGuard {
    pub(super) hosts: AcceptedHosts,
    /// The reason for a rejection, which ends the connection.
    pub(super) rejection: OnceLock<Rejection>,
}

impl RequestGuard {
    pub(super) const fn new(hosts: AcceptedHosts) -> Self {
        Self {
            hosts,
            rejection: OnceLock::new(),
        }
    }
}

/// Reads requests from a client and forwards them to the engine.
pub(super) struct RequestForwarder<'a, R, W> {
    client: R,
    engine: W,
    context: &'a ServerContext,
    guard: &'a RequestGuard,
    buffer: BytesMut,
}

impl<'a, R: AsyncRead + Unpin, W: AsyncWrite + Unpin> RequestForwarder<'a, R, W> {
    pub(super) fn new(
        client: R,
        engine: W,
        context: &'a ServerContext,
        guard: &'a RequestGuard,
    ) -> Self {
        Self {
            client,
            engine,
            context,
            guard,
            buffer: BytesMut::with_capacity(BUFFER_BYTES),
        }
    }

    /// Forwards requests until the client sends no more or one is rejected. Then ends the input of the engine.
    pub(super) async fn forward(mut self) -> Result<(), ClosedSide> {
        while let Some(head) = self.read_head().await? {
            let next = match head.purpose {
                Purpose::Other => self.forward_request(head).await?,
                Purpose::ContainerCreate | Purpose::ExecStart => {
                    self.forward_inspected(head).await?
                }
                Purpose::Upgrade => NextInput::RawStream,
            };
            match next {
                NextInput::Request => {}
                NextInput::RawStream => return self.forward_raw_stream().await,
                NextInput::End => break,
            }
        }
        self.engine.shutdown().await.map_err(|_| ClosedSide::Engine)
    }

    /// Forwards all further data unchanged.
    async fn forward_raw_stream(mut self) -> Result<(), ClosedSide> {
        loop {
            self.write_first(self.buffer.len()).await?;
            if !self.fill().await? {
                return self.engine.shutdown().await.map_err(|_| ClosedSide::Engine);
            }
        }
    }

    /// Reads the next head, which stays in the buffer. Returns `None` after the last request or a rejection.
    async fn read_head(&mut self) -> Result<Option<Head>, ClosedSide> {
        loop {
            match head::parse(&self.buffer, &self.guard.hosts) {
                Parsed::Head(head) => return Ok(Some(head)),
                Parsed::Rejected(rejection) => {
                    self.reject(rejection);
                    return Ok(None);
                }
                Parsed::Partial if self.fill().await? => {}
                Parsed::Partial => return Ok(None),
            }
        }
    }

    /// Stores the reason for a rejection, which is then sent to the client.
    fn reject(&self, rejection: Rejection) -> NextInput {
        tracing::warn!(%rejection, "rejected a request to the docker API");
        // Nothing is read after a rejection, so this is the first one.
        let _ = self.guard.rejection.set(rejection);
        NextInput::End
    }

    /// Forwards a request unchanged.
    async fn forward_request(&mut self, head: Head) -> Result<NextInput, ClosedSide> {
        match head.body {
            Body::Sized(length) => {
                let mut remaining = length.saturating_add(head.length as u64);
                loop {
                    let available = usize::try_from(remaining)
                        .unwrap_or(usize::MAX)
                        .min(self.buffer.len());
                    self.write_first(available).await?;
                    remaining -= available as u64;
                    if remaining == 0 {
                        return Ok(NextInput::Request);
                    }
                    if !self.fill().await? {
                        return Ok(NextInput::End);
                    }
                }
            }
            Body::Chunked => {
                self.write_first(head.length).await?;
                self.forward_chunks(ChunkedDecoder::new()).await
            }
        }
    }

    /// Forwards the rest of a chunked body.
    async fn forward_chunks(&mut self, mut body: ChunkedDecoder) -> Result<NextInput, ClosedSide> {
        loop {
            let available = match body.decode(&self.buffer, |_| ()) {
                Ok(available) => available,
                Err(MalformedChunk(available)) => {
                    self.write_first(available).await?;
                    return Ok(
                        self.reject(Rejection::Malformed("has a body with a malformed chunk"))
                    );
                }
            };
            self.write_first(available).await?;
            if body.is_done() {
                return Ok(NextInput::Request);
            }
            if !self.fill().await? {
                return Ok(NextInput::End);
            }
        }
    }

    /// Forwards a request after reading its body.
    ///
    /// If the client waits for a "100 Continue" of the engine before it sends the body, the head is forwarded first. The body
    /// then follows as one chunk, because its length can change.
    async fn forward_inspected(&mut self, head: Head) -> Result<NextInput, ClosedSide> {
        let is_chunked = head.body == Body::Chunked;
        if matches!(head.body, Body::Sized(length) if length > MAX_INSPECTED_BODY_BYTES) {
            return self.forward_request(head).await;
        }
        let is_head_sent = is_chunked || head.expects_continue;
        let head_bytes = self.buffer.split_to(head.length);
        if is_head_sent && !is_chunked {
            let reframed = head::with_framing(&head_bytes, None);
            self.write(&reframed).await?;
        } else if is_head_sent {
            self.write(&head_bytes).await?;
        }
        let Some((body, raw)) = self.read_body(head.body).await? else {
            if is_chunked {
                return self.forward_chunks(ChunkedDecoder::new()).await;
            }
            if !is_head_sent {
                self.write(&head_bytes).await?;
            }
            // The client stopped sending within the body.
            return Ok(NextInput::RawStream);
        };
        let (changed, next) = match head.purpose {
            Purpose::ContainerCreate => (self.with_dns(&body).await, NextInput::Request),
            _ if container_create::is_detached_exec(&body) => (None, NextInput::Request),
            _ => (None, NextInput::RawStream),
        };
        let message = match (changed, is_head_sent) {
            (Some(new_body), false) => [
                head::with_framing(&head_bytes, Some(new_body.len())),
                new_body,
            ]
            .concat(),
            (None, false) => [head_bytes, raw].concat(),
            (None, true) if is_chunked => raw.to_vec(),
            (changed, true) => encode_as_one_chunk(&changed.unwrap_or(body)),
        };
        self.write(&message).await?;
        Ok(next)
    }

    /// Returns the body of a create request with DNS settings, or `None` if it does not change.
    async fn with_dns(&self, body: &[u8]) -> Option<Vec<u8>> {
        let body = container_create::parse(body)?;
        let engine = EngineClient::new(self.context.config.engine_socket.clone());
        // In networks of our driver, 127.0.0.11 resolves the names of the cluster.
        if let Some(name) = container_create::custom_network(&body)
            && is_on_overlay(&engine, name).await
        {
            return None;
        }
        let mut dns = self.context.dns();
        let image = match container_create::image_to_inspect(&body) {
            Some(name) => {
                // The search domain of the cluster would replace those of the engine.
                dns.search_domains
                    .extend(EngineSettings::fetch(engine.socket()).await.dns_search);
                let defaults = timeout(INSPECTION_TIMEOUT, inspect_defaults_by_name(&engine, name));
                defaults.await.ok().flatten().unwrap_or_default()
            }
            None => ImageDefaults::default(),
        };
        container_create::with_dns(body, &image, &dns)
    }

    /// Reads a whole body. Returns its data and the received bytes, or `None` if it is too long, incomplete or malformed. In
    /// this case the data stays in the buffer.
    async fn read_body(
        &mut self,
        framing: Body,
    ) -> Result<Option<(Vec<u8>, BytesMut)>, ClosedSide> {
        let (mut chunks, mut data, mut decoded) = (ChunkedDecoder::new(), Vec::new(), 0);
        loop {
            let end = match framing {
                Body::Sized(length) => usize::try_from(length)
                    .ok()
                    .filter(|end| *end <= self.buffer.len()),
                Body::Chunked => {
                    let undecoded = &self.buffer[decoded..];
                    match chunks.decode(undecoded, |part| data.extend_from_slice(part)) {
                        Ok(count) => decoded += count,
                        Err(_) => return Ok(None),
                    }
                    chunks.is_done().then_some(decoded)
                }
            };
            if let Some(end) = end {
                let raw = self.buffer.split_to(end);
                if framing != Body::Chunked {
                    data = raw.to_vec();
                }
                return Ok(Some((data, raw)));
            }
            if self.buffer.len() as u64 > 2 * MAX_INSPECTED_BODY_BYTES || !self.fill().await? {
                return Ok(None);
            }
        }
    }

    /// Reads more data. Returns whether there was any.
    async fn fill(&mut self) -> Result<bool, ClosedSide> {
        self.buffer.reserve(BUFFER_BYTES);
        let read = self.client.read_buf(&mut self.buffer).await;
        read.map(|count| count > 0).map_err(ClosedSide::Client)
    }

    async fn write_first(&mut self, count: usize) -> Result<(), ClosedSide> {
        let written = self.engine.write_all(&self.buffer[..count]).await;
        self.buffer.advance(count);
        written.map_err(|_| ClosedSide::Engine)
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), ClosedSide> {
        self.engine
            .write_all(bytes)
            .await
            .map_err(|_| ClosedSide::Engine)
    }
}

/// Whether a network belongs to our driver. Returns `false` if the engine does not know the network or does not respond in
/// time.
async fn is_on_overlay(engine: &EngineClient, network: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    if !network.bytes().all(is_valid) {
        return false;
    }
    let path = format!("/networks/{network}");
    let Ok(Ok(body)) = timeout(INSPECTION_TIMEOUT, engine.get(&path)).await else {
        return false;
    };
    let network: Option<Value> = serde_json::from_slice(&body).ok();
    network.is_some_and(|network| network["Driver"] == DRIVER_NAME)
}

fn encode_as_one_chunk(body: &[u8]) -> Vec<u8> {
    if body.is_empty() {
        return b"0\r\n\r\n".to_vec();
    }
    let size = format!("{:x}\r\n", body.len());
    [size.as_bytes(), body, b"\r\n0\r\n\r\n"].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DockerConfig;
    use crate::api::{ContainerDns, DockerApiConfig};

    /// If the sum of both lengths overflowed, the rest of the body would be parsed as another request.
    #[tokio::test]
    async fn forwards_a_body_of_the_maximum_length() {
        let config = DockerApiConfig::new(&DockerConfig::default());
        let context = ServerContext::new(config, ContainerDns::default());
        let head = format!(
            "POST /build HTTP/1.1\r\nHost: docker\r\nContent-Length: {}\r\n\r\n",
            u64::MAX
        );
        let sent = [head.as_bytes(), &[b'x'; 1_000]].concat();
        let mut received = Vec::new();
        let guard = RequestGuard::new(AcceptedHosts {
            address: "10.254.2.12:2375".parse().unwrap(),
            names: Vec::new(),
        });
        let requests = RequestForwarder::new(&sent[..], &mut received, &context, &guard);
        requests.forward().await.unwrap();
        assert_eq!(received, sent);
    }
}
