//! Code of the fuzz targets, which tests run, too. Compiled only with `--cfg fuzzing` or `test`.
#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "for fuzz targets only"
)]

use std::io;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};

use super::container_create;
use super::head::{self, Body, Parsed};
use super::policy::{AcceptedHosts, Rejection};
use super::requests::{RequestForwarder, RequestGuard};
use super::server::ServerContext;
use super::{ContainerDns, DockerApiConfig};
use crate::DockerConfig;
use crate::image::ImageDefaults;

/// Parses arbitrary data of an API client.
pub fn docker_requests(input: &[u8]) {
    if let Some((max_read, bytes)) = input.split_first() {
        check_forwarding(bytes, usize::from(*max_read));
        check_container_create(bytes);
    }
}

/// Forwards requests. The result must not depend on the size of the chunks, and must contain only accepted requests.
fn check_forwarding(bytes: &[u8], max_read: usize) {
    let hosts = hosts();
    if let Parsed::Head(head) = head::parse(bytes, &hosts)
        && head.body != Body::Sized(0)
    {
        let head_bytes = &bytes[..head.length];
        for length in [None, Some(7)] {
            let reframed = head::with_framing(head_bytes, length);
            let Parsed::Head(reframed_head) = head::parse(&reframed, &hosts) else {
                panic!("a head with another framing is not accepted");
            };
            assert_eq!(
                (reframed_head.length, reframed_head.purpose),
                (reframed.len(), head.purpose)
            );
        }
    }
    let in_chunks = max_read.max(1);
    let [in_one_chunk, in_chunks] =
        [bytes.len().max(1), in_chunks].map(|max_read| forward(bytes, max_read).0);
    assert_eq!(in_one_chunk, in_chunks);
    let (reframed, rejection) = forward(&in_one_chunk, in_one_chunk.len().max(1));
    assert_eq!((reframed, rejection), (in_one_chunk, None));
}

fn hosts() -> AcceptedHosts {
    AcceptedHosts {
        address: (Ipv4Addr::new(10, 254, 2, 12), 2375).into(),
        names: Vec::new(),
    }
}

/// Returns the data that the engine receives if a client sends chunks of this size, and the reason for a rejection.
fn forward(bytes: &[u8], max_read: usize) -> (Vec<u8>, Option<Rejection>) {
    thread_local! {
        static RUNTIME: tokio::runtime::Runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    }
    let engine = DockerConfig::default().socket("/nonexistent");
    let dns = ContainerDns::default().overlay_servers([Ipv4Addr::new(169, 254, 1, 1)]);
    let context = ServerContext::new(DockerApiConfig::new(&engine), dns);
    let guard = RequestGuard::new(hosts());
    let mut received = Vec::new();
    let client = ChunkedReader { bytes, max_read };
    let requests = RequestForwarder::new(client, &mut received, &context, &guard);
    // Data before an error has been forwarded.
    let _ = RUNTIME.with(|runtime| runtime.block_on(requests.forward()));
    (received, guard.rejection.into_inner())
}

/// Returns at most `max_read` bytes per call.
struct ChunkedReader<'a> {
    bytes: &'a [u8],
    max_read: usize,
}

impl AsyncRead for ChunkedReader<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let count = self.max_read.min(buffer.remaining()).min(self.bytes.len());
        let (first, remaining) = self.bytes.split_at(count);
        buffer.put_slice(first);
        self.bytes = remaining;
        Poll::Ready(Ok(()))
    }
}

/// Adds DNS settings to a create request. Nothing else may change.
fn check_container_create(bytes: &[u8]) {
    let _ = container_create::is_detached_exec(bytes);
    let Some(body) = container_create::parse(bytes) else {
        return;
    };
    let _ = container_create::custom_network(&body);
    let _ = container_create::image_to_inspect(&body);
    let image = ImageDefaults::default();
    let dns = ContainerDns::default().bridge_servers([[172, 17, 0, 1].into()]);
    if let Some(changed) = container_create::with_dns(body.clone(), &image, &dns) {
        let mut changed = container_create::parse(&changed).unwrap();
        let mut body = body;
        for body in [&mut body, &mut changed] {
            body.retain(|key, _| !key.eq_ignore_ascii_case("HostConfig"));
        }
        assert_eq!(body, changed);
    }
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::corpus::{check_inputs, seed_directory};

    #[test]
    fn finds_request_boundaries_in_arbitrary_bytes() {
        check_inputs(
            seed_directory("docker_requests"),
            2_000,
            super::docker_requests,
        );
    }
}
