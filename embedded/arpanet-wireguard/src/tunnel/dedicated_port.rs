//! A UDP port without a tunnel. Gossip uses it while WireGuard runs in the kernel, on a port of its own.

use std::io::{IoSlice, IoSliceMut};
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};

use arpanet_core::{DatagramTransport, Error, ErrorKind, Result};
use arpanet_macros::async_impl;
use bytes::Bytes;
use nix::cmsg_space;
use nix::sys::socket::{MsgFlags, recvmsg};
use tokio::io::Interest;

use super::DEMUX_MAGIC;
use super::demux::{require_magic, send_error};
use super::socket::enlarge_buffers;
use super::source_addresses::SourceAddresses;

/// Maximum length of a received datagram. It exceeds the limit of [`DatagramTransport`].
const MAX_DATAGRAM_BYTES: usize = 2048;

/// Sends and receives datagrams on a UDP port that no tunnel shares.
#[derive(Debug)]
pub struct DedicatedUdpPort {
    socket: tokio::net::UdpSocket,
    sources: SourceAddresses,
}

impl DedicatedUdpPort {
    /// Uses a bound socket of any namespace. Requires a Tokio runtime.
    ///
    /// # Errors
    /// [`ErrorKind::Exhausted`] if the runtime can't register the socket.
    ///
    /// # Panics
    /// Panics outside of a Tokio runtime.
    pub fn new(socket: UdpSocket) -> Result<Self> {
        enlarge_buffers(&socket);
        SourceAddresses::enable(&socket);
        let socket = socket
            .set_nonblocking(true)
            .and_then(|()| tokio::net::UdpSocket::from_std(socket));
        let socket = socket.map_err(|error| {
            Error::new(
                ErrorKind::Exhausted,
                "the UDP socket can't be registered with the runtime",
            )
            .with_source(error)
        })?;
        Ok(Self {
            socket,
            sources: SourceAddresses::default(),
        })
    }

    /// Sets the source address of IPv6 datagrams to peers that have sent none yet.
    pub(crate) fn ipv6_source(mut self, source: Option<Ipv6Addr>) -> Self {
        self.sources = SourceAddresses::new(source);
        self
    }

    /// Receives a datagram without waiting. Returns its length and its sender.
    fn try_receive(&self, buffer: &mut [u8]) -> std::io::Result<(usize, Option<SocketAddr>)> {
        let (mut parts, mut controls) = ([IoSliceMut::new(buffer)], cmsg_space!(libc::in6_pktinfo));
        let socket = self.socket.as_raw_fd();
        let message = recvmsg(socket, &mut parts, Some(&mut controls), MsgFlags::empty())?;
        Ok((message.bytes, self.sources.record(&message)))
    }
}

#[async_impl]
impl DatagramTransport for DedicatedUdpPort {
    async fn send(&self, datagram: &[u8], to: SocketAddr) -> Result<()> {
        require_magic(datagram)?;
        let send = || {
            let (socket, parts) = (self.socket.as_fd(), [IoSlice::new(datagram)]);
            Ok(self
                .sources
                .send(socket, &parts, None, to, MsgFlags::empty())?)
        };
        let sent = self.socket.async_io(Interest::WRITABLE, send).await;
        sent.map_err(|error| send_error(to, error))
    }

    /// Ignores datagrams of other protocols, such as WireGuard messages from peers that do not know the tunnel's port yet.
    async fn recv(&self) -> Result<(Bytes, SocketAddr)> {
        let mut buffer = [0; MAX_DATAGRAM_BYTES];
        loop {
            let receive = || self.try_receive(&mut buffer);
            match self.socket.async_io(Interest::READABLE, receive).await {
                Ok((length, Some(from))) if buffer[..length].first() == Some(&DEMUX_MAGIC) => {
                    return Ok((Bytes::copy_from_slice(&buffer[..length]), from));
                }
                Ok(_) => {}
                // ICMP errors of earlier datagrams are reported here.
                Err(error) => tracing::trace!(%error, "an earlier datagram was rejected"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use arpanet_util::dual_stack;

    use super::*;

    #[tokio::test]
    async fn ignores_datagrams_of_other_protocols() {
        let port = || UdpSocket::bind("127.0.0.1:0").unwrap();
        let (one, two) = (port(), port());
        let address = two.local_addr().unwrap();
        let other_socket = port();
        let (one, two) = (
            DedicatedUdpPort::new(one).unwrap(),
            DedicatedUdpPort::new(two).unwrap(),
        );
        other_socket.send_to(&[1, 0, 0, 0], address).unwrap();
        other_socket.send_to(&[], address).unwrap();
        let error = one.send(&[1, 2, 3], address).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        one.send(&[DEMUX_MAGIC, 7], address).await.unwrap();
        let (datagram, from) = two.recv().await.unwrap();
        assert_eq!(&datagram[..], [DEMUX_MAGIC, 7]);
        assert_eq!(from, one.socket.local_addr().unwrap());
    }

    #[arpanet_live::needs(root)]
    #[tokio::test]
    async fn replies_from_the_address_that_received_the_datagram() {
        let namespace = arpanet_netlink::Namespace::create();
        let host = namespace.unwrap();
        let netlink = host.netlink().unwrap();
        netlink.set_link_up("lo", true).await.unwrap();
        let [client_ip, first, second] =
            [1, 2, 3].map(|last| Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last));
        for ip in [client_ip, first, second] {
            netlink.add_ipv6_address("lo", ip.into()).await.unwrap();
        }
        let open = |port, source| {
            let socket = host.run(|| dual_stack::bind_udp(dual_stack::any_address(port)));
            DedicatedUdpPort::new(socket.unwrap().unwrap())
                .unwrap()
                .ipv6_source(source)
        };
        let (client, server) = (open(1, Some(client_ip)), open(2, None));
        let transfer = async |from: &DedicatedUdpPort, to: &DedicatedUdpPort, at: SocketAddr| {
            // A new address works only after a moment.
            loop {
                let _ = from.send(&[DEMUX_MAGIC], at).await;
                if let Ok(received) = tokio::time::timeout(Duration::from_secs(1), to.recv()).await
                {
                    return received.unwrap().1;
                }
            }
        };
        let exchange = async {
            for at in [
                (first, 2).into(),
                (second, 2).into(),
                ([127, 0, 0, 1], 2).into(),
            ] {
                let sender = transfer(&client, &server, at).await;
                assert_eq!(sender.is_ipv4(), at.is_ipv4());
                assert_eq!(transfer(&server, &client, sender).await, at);
            }
            netlink
                .delete_ipv6_address("lo", second.into())
                .await
                .unwrap();
            let sender = transfer(&server, &client, (client_ip, 1).into()).await;
            assert_ne!(sender.ip(), second);
        };
        tokio::time::timeout(Duration::from_secs(30), exchange)
            .await
            .unwrap();
    }
}
