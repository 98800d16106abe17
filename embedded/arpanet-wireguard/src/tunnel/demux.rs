//! Datagrams of other protocols on the tunnel's UDP port.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::sync::Arc;

use arpanet_core::{DatagramTransport, Error, ErrorKind, Result};
use arpanet_macros::async_impl;
use bytes::Bytes;
use nix::sys::socket::MsgFlags;
use tokio::sync::{Mutex, mpsc};

use super::engine::{TunnelEngine, stopped_error};
use super::socket::{Delivery, GsoFallback};

/// The first byte of all datagrams that do not belong to WireGuard. WireGuard's messages begin with 1 to 4.
pub const DEMUX_MAGIC: u8 = 0xA2;

/// Maximum number of received datagrams that wait for a reader. More are dropped and counted.
pub(super) const QUEUE_LEN: usize = 512;

/// Sends and receives datagrams of another protocol, such as gossip, on the tunnel's port. Clones share one queue, so each
/// datagram is received once.
#[derive(derive_more::Debug, Clone)]
#[debug("DemuxChannel {{ .. }}")]
pub struct DemuxChannel {
    engine: Arc<TunnelEngine>,
    queue: Arc<Mutex<mpsc::Receiver<(Bytes, SocketAddr)>>>,
    gso_fallback: Arc<GsoFallback>,
}

impl DemuxChannel {
    pub(super) fn new(
        engine: Arc<TunnelEngine>,
        queue: mpsc::Receiver<(Bytes, SocketAddr)>,
    ) -> Self {
        Self {
            engine,
            queue: Arc::new(Mutex::new(queue)),
            gso_fallback: Arc::default(),
        }
    }
}

/// Checks the first byte, by which the receiver distinguishes the protocols.
pub(super) fn require_magic(datagram: &[u8]) -> Result<()> {
    match datagram.first() {
        Some(&DEMUX_MAGIC) => Ok(()),
        _ => Err(Error::new(
            ErrorKind::InvalidInput,
            "datagrams that share the tunnel's port must begin with the byte 0xA2",
        )),
    }
}

pub(super) fn send_error(to: SocketAddr, error: io::Error) -> Error {
    Error::new(ErrorKind::Unavailable, format!("can't send to {to}"))
        .operation("send")
        .with_source(error)
}

#[async_impl]
impl DatagramTransport for DemuxChannel {
    async fn send(&self, datagram: &[u8], to: SocketAddr) -> Result<()> {
        require_magic(datagram)?;
        if self.engine.is_stopped() {
            return Err(stopped_error());
        }
        self.engine
            .send_with_flags(datagram, to, MsgFlags::MSG_DONTWAIT)
            .map_err(|error| send_error(to, error))
    }

    async fn send_batch(&self, datagrams: &[Vec<u8>], to: SocketAddr) -> Result<()> {
        datagrams
            .iter()
            .try_for_each(|datagram| require_magic(datagram))?;
        let socket = self
            .engine
            .sockets
            .first()
            .filter(|_| !self.engine.is_stopped());
        let parts = Vec::from_iter(datagrams.iter().map(|datagram| IoSlice::new(datagram)));
        let delivery = Delivery {
            to,
            source: None,
            flags: MsgFlags::MSG_DONTWAIT,
            gso_fallback: &self.gso_fallback,
        };
        match socket.ok_or_else(stopped_error)?.send_all(&parts, delivery) {
            0 => Ok(()),
            count => Err(send_error(
                to,
                io::Error::other(format!("the kernel has rejected {count} datagrams")),
            )),
        }
    }

    async fn recv(&self) -> Result<(Bytes, SocketAddr)> {
        self.queue
            .lock()
            .await
            .recv()
            .await
            .ok_or_else(stopped_error)
    }
}
