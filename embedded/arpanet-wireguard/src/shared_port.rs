//! A UDP transport that is available before the first launch and survives restarts of the tunnel.

use std::net::SocketAddr;
use std::sync::Arc;

use arpanet_core::transport::relayed_node;
use arpanet_core::{DatagramTransport, Error, ErrorKind, Result};
use arpanet_macros::async_impl;
use bytes::Bytes;
use tokio::sync::watch;

use crate::tunnel::relay::Relay;

/// Sends and receives datagrams on the overlay's UDP port, whichever tunnel runs at the moment.
#[derive(Debug)]
pub(crate) struct SharedUdpPort {
    current: watch::Sender<Option<Arc<dyn DatagramTransport>>>,
    pub(crate) relay: Arc<Relay>,
}

impl SharedUdpPort {
    pub(crate) fn new(relay: Relay) -> Self {
        Self {
            relay: Arc::new(relay),
            current: watch::Sender::new(None),
        }
    }

    pub(crate) fn set(&self, transport: Option<Arc<dyn DatagramTransport>>) {
        self.current.send_replace(transport);
    }

    fn launched(&self) -> Result<Arc<dyn DatagramTransport>> {
        let not_launched =
            || Error::new(ErrorKind::Unavailable, "the overlay has not been launched");
        self.current.borrow().clone().ok_or_else(not_launched)
    }
}

#[async_impl]
impl DatagramTransport for SharedUdpPort {
    async fn send(&self, datagram: &[u8], to: SocketAddr) -> Result<()> {
        if let Some(node) = relayed_node(to) {
            self.relay.send(node, [datagram], &mut Vec::new());
            return Ok(());
        }
        self.launched()?.send(datagram, to).await
    }

    async fn send_batch(&self, datagrams: &[Vec<u8>], to: SocketAddr) -> Result<()> {
        if relayed_node(to).is_none() {
            return self.launched()?.send_batch(datagrams, to).await;
        }
        for datagram in datagrams {
            self.send(datagram, to).await?;
        }
        Ok(())
    }

    /// Waits for the launch if no tunnel runs.
    async fn recv(&self) -> Result<(Bytes, SocketAddr)> {
        let mut current = self.current.subscribe();
        loop {
            let transport = current.borrow_and_update().clone();
            if let Some(transport) = transport {
                return transport.recv().await;
            }
            if current.changed().await.is_err() {
                return Err(Error::new(
                    ErrorKind::Unavailable,
                    "the overlay has been dropped",
                ));
            }
        }
    }
}
