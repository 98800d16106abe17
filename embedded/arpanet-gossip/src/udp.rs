//! A transport with its own UDP socket.

use std::net::SocketAddr;

use arpanet_core::{DatagramTransport, Error, ErrorKind, Result};
use arpanet_macros::async_impl;
use arpanet_util::dual_stack;
use bytes::Bytes;
use socket2::SockRef;
use tokio::net::UdpSocket;

/// Large enough for a burst of responses while this process waits for a processor.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// A UDP socket as a [`DatagramTransport`].
#[derive(Debug)]
pub struct UdpTransport {
    socket: UdpSocket,
}

impl UdpTransport {
    /// Binds a socket. Port 0 selects a free port. `[::]` accepts IPv4 and IPv6, or only IPv4 if the kernel lacks IPv6.
    /// Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) if the address can't be bound.
    pub fn bind(at: SocketAddr) -> Result<Self> {
        let bound = || -> std::io::Result<UdpSocket> {
            let socket = dual_stack::bind_udp(at)?;
            socket.set_nonblocking(true)?;
            // The system may limit the size, which is not an error.
            let _ = SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES);
            let _ = SockRef::from(&socket).set_send_buffer_size(SOCKET_BUFFER_BYTES);
            UdpSocket::from_std(socket)
        };
        let socket = bound().map_err(|source| {
            Error::new(ErrorKind::Unavailable, format!("{at}/udp can't be bound"))
                .operation("bind")
                .backend("gossip")
                .with_hint("check whether another process uses the port")
                .with_source(source)
        })?;
        Ok(Self { socket })
    }

    /// Sets the firewall mark of sent datagrams (`SO_MARK`), which routing rules can match.
    ///
    /// # Errors
    /// [`PermissionDenied`](ErrorKind::PermissionDenied) without `CAP_NET_ADMIN`.
    #[cfg(target_os = "linux")]
    pub fn with_fwmark(self, mark: u32) -> Result<Self> {
        let marked = SockRef::from(&self.socket).set_mark(mark);
        marked.map_err(|source| {
            Error::new(
                ErrorKind::PermissionDenied,
                "the firewall mark of the socket can't be set",
            )
            .operation("bind")
            .backend("gossip")
            .with_source(source)
        })?;
        Ok(self)
    }

    /// Returns the bound address.
    ///
    /// # Errors
    /// [`Internal`](ErrorKind::Internal) if the system call fails.
    pub fn local_addr(&self) -> Result<SocketAddr> {
        self.socket.local_addr().map_err(|source| {
            Error::new(
                ErrorKind::Internal,
                "the address of the socket can't be read",
            )
            .with_source(source)
        })
    }
}

#[async_impl]
impl DatagramTransport for UdpTransport {
    async fn send(&self, datagram: &[u8], to: SocketAddr) -> Result<()> {
        match self.socket.send_to(datagram, to).await {
            Ok(_) => Ok(()),
            Err(source) => Err(Error::new(
                ErrorKind::Unavailable,
                format!("a datagram to {to} can't be sent"),
            )
            .operation("send")
            .backend("gossip")
            .with_source(source)),
        }
    }

    async fn recv(&self) -> Result<(Bytes, SocketAddr)> {
        let mut buffer = [0; 2048];
        loop {
            match self.socket.recv_from(&mut buffer).await {
                Ok((length, from)) => {
                    let datagram = Bytes::copy_from_slice(&buffer[..length]);
                    return Ok((datagram, dual_stack::canonical(from)));
                }
                // This is an ICMP error for an earlier datagram.
                Err(error) => tracing::trace!(%error, "received an error for an earlier datagram"),
            }
        }
    }
}
