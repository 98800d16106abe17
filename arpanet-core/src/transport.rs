//! Datagram transport on the underlay, for protocols without sockets of their own.

use std::fmt;
use std::net::SocketAddr;

use async_trait::async_trait;
use bytes::Bytes;

use crate::Result;

#[doc(hidden)]
pub use crate::renamed::transport::*;

/// Sends and receives unreliable datagrams: a UDP socket, the side channel of a tunnel's port or a simulated network.
#[cfg_attr(feature = "mock", mockall::automock)]
#[async_trait]
pub trait DatagramTransport: fmt::Debug + Send + Sync + 'static {
    /// Sends a datagram of at most 1,400 bytes. Success does not imply delivery.
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable) for a temporary network error. The caller can continue.
    async fn send(&self, datagram: &[u8], to: SocketAddr) -> Result<()>;

    /// Receives a datagram with its sender. No datagram is lost if the future is dropped.
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable) once the transport is closed. No datagram follows.
    async fn recv(&self) -> Result<(Bytes, SocketAddr)>;
}
