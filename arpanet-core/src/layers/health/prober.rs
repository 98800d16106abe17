//! Network probes of containers.

use std::fmt;
use std::net::SocketAddrV4;

use async_trait::async_trait;
use bytes::Bytes;

use crate::{Error, Result};

/// A container's response to an HTTP probe.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// The beginning of the body, at most [`MAX_BODY_BYTES`](Self::MAX_BODY_BYTES) bytes. It explains failures to the
    /// user.
    pub body: Bytes,
}

impl HttpResponse {
    /// The maximum length of a stored body: 4 KiB.
    pub const MAX_BODY_BYTES: usize = 4 << 10;

    /// Creates a response and truncates its body.
    #[must_use]
    pub fn new(status: u16, body: impl Into<Bytes>) -> Self {
        let mut body: Bytes = body.into();
        body.truncate(Self::MAX_BODY_BYTES);
        Self { status, body }
    }
}

/// Sends probes to containers of this host, from the router's address 169.254.1.1.
///
/// All implementations follow these rules:
/// - A probe goes to the container on this host, regardless of the overlay's state.
/// - If a call is cancelled, its connection is closed.
/// - Callers limit the time of a call by cancelling it.
/// - Concurrent calls are independent.
#[cfg_attr(feature = "mock", mockall::automock)]
#[async_trait]
pub trait Prober: fmt::Debug + Send + Sync + 'static {
    /// Returns the implementation's name, such as `router` or `memory`.
    fn name(&self) -> &'static str;

    /// Opens a TCP connection and closes it.
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable) if the connection is refused or the container is unreachable.
    async fn connect(&self, to: SocketAddrV4) -> Result<()> {
        let _ = to;
        Err(Error::unsupported(self.name(), "send tcp probes"))
    }

    /// Sends a GET request over HTTP/1.1, without following redirects. Returns after the response header, with the part
    /// of the body that arrives soon after it.
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable) if the container is unreachable or the response is not HTTP.
    async fn get(&self, to: SocketAddrV4, path: &str) -> Result<HttpResponse> {
        let _ = (to, path);
        Err(Error::unsupported(self.name(), "send http probes"))
    }
}
