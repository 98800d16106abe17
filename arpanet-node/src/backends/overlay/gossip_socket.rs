//! The UDP port of a node whose overlay does not share its own.

use std::net::SocketAddr;
use std::sync::Arc;

use arpanet_core::{DatagramTransport, Error, ErrorKind, Result};
use arpanet_gossip::UdpTransport;
use arpanet_macros::async_impl;
use bytes::Bytes;
use parking_lot::Mutex;

/// A socket that can be closed while a stopped cluster still refers to it.
#[derive(Debug)]
pub(super) struct GossipSocket(Mutex<Option<Arc<UdpTransport>>>);

impl GossipSocket {
    pub(super) fn new(socket: UdpTransport) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Some(Arc::new(socket)))))
    }

    pub(super) fn close(&self) {
        self.0.lock().take();
    }

    fn socket(&self) -> Result<Arc<UdpTransport>> {
        let socket = self.0.lock().clone();
        socket.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the node has ended"))
    }
}

#[async_impl]
impl DatagramTransport for GossipSocket {
    async fn send(&self, datagram: &[u8], to: SocketAddr) -> Result<()> {
        self.socket()?.send(datagram, to).await
    }

    async fn recv(&self) -> Result<(Bytes, SocketAddr)> {
        self.socket()?.recv().await
    }
}
