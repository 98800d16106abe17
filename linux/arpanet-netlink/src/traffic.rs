//! Reads how much each TCP connection of a network namespace has transferred.

use std::io;
use std::net::SocketAddrV4;
use std::time::Duration;

use crate::TransportProtocol;
use crate::listeners::{TCP_ESTABLISHED, dump};
use crate::netfilter::find;

/// The attribute with a `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;
// The offsets of fields in `struct tcp_info`.
const LAST_DATA_SENT: usize = 44;
const LAST_DATA_RECEIVED: usize = 52;
const BYTES_ACKED: usize = 120;
const BYTES_RECEIVED: usize = 128;

/// The traffic of an established TCP connection so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct TcpTraffic {
    /// The address of this end.
    pub local: SocketAddrV4,
    /// The address of the peer.
    pub remote: SocketAddrV4,
    /// The bytes that the peer has acknowledged.
    pub sent_bytes: u64,
    /// The bytes that have arrived.
    pub received_bytes: u64,
    /// The time since this end has sent data.
    pub since_sent: Duration,
    /// The time since this end has received data.
    pub since_received: Duration,
}

/// Returns the traffic of each established IPv4 connection in the calling thread's network namespace.
///
/// # Errors
/// If the kernel lacks sock_diag(7) for TCP.
pub fn tcp_traffic() -> io::Result<Vec<TcpTraffic>> {
    let (mut all, extensions) = (Vec::new(), 1 << (INET_DIAG_INFO - 1));
    for family in [libc::AF_INET, libc::AF_INET6] {
        let add = |ends, attributes: &[u8]| all.extend(parse(ends, attributes));
        dump(
            TransportProtocol::Tcp,
            family,
            1 << TCP_ESTABLISHED,
            extensions,
            add,
        )?;
    }
    Ok(all)
}

fn parse((local, remote): (SocketAddrV4, SocketAddrV4), attributes: &[u8]) -> Option<TcpTraffic> {
    let info = find(attributes, &[INET_DIAG_INFO])?;
    let bytes = |offset: usize| Some(u64::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
    let age = |offset: usize| {
        let millis = u32::from_ne_bytes(*info.get(offset..)?.first_chunk()?);
        Some(Duration::from_millis(millis.into()))
    };
    Some(TcpTraffic {
        local,
        remote,
        sent_bytes: bytes(BYTES_ACKED)?,
        received_bytes: bytes(BYTES_RECEIVED)?,
        since_sent: age(LAST_DATA_SENT)?,
        since_received: age(LAST_DATA_RECEIVED)?,
    })
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn counts_the_bytes_of_each_direction() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, peer) = listener.accept().unwrap();
        server.write_all(b"hello").unwrap();
        client.read_exact(&mut [0; 5]).unwrap();
        client.write_all(b"bye").unwrap();
        server.read_exact(&mut [0; 3]).unwrap();
        // The kernel can skip a socket while other tests close theirs.
        let mut all = (0..3).flat_map(|_| tcp_traffic().unwrap());
        let own = all.find(|it| peer == it.remote.into()).unwrap();
        assert_eq!((own.sent_bytes, own.received_bytes), (5, 3));
    }
}
