//! The sockets of one DNS address, which stay open during a restart.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::MetadataExt;

use socket2::{Domain, Socket, Type};

use crate::agent::descriptor_store::{DescriptorStore, HeldDescriptor};

/// TCP connections that can wait for their acceptance.
const BACKLOG: i32 = 128;

/// Keeps the sockets of an address in the store until it is dropped.
pub(crate) type HeldSockets = [HeldDescriptor; 2];

/// Takes the previous agent's sockets for an address in the network namespace of the calling thread, or binds new ones.
///
/// `configure` is called for each new socket before it is bound.
pub(crate) fn open_sockets(
    store: &DescriptorStore,
    address: SocketAddr,
    configure: impl Fn(&Socket) -> io::Result<()>,
) -> io::Result<((UdpSocket, TcpListener), HeldSockets)> {
    // A socket keeps its namespace alive, so no other namespace can get this inode.
    let namespace = std::fs::metadata("/proc/thread-self/ns/net")?.ino();
    let open = |protocol: &str, kind: Type| {
        store.take_or_create(&format!("dns/{namespace}/{address}/{protocol}"), || {
            let socket = Socket::new(Domain::for_address(address), kind, None)?;
            socket.set_reuse_address(kind == Type::STREAM)?;
            configure(&socket)?;
            socket.bind(&address.into())?;
            if kind == Type::STREAM {
                socket.listen(BACKLOG)?;
            }
            Ok(socket)
        })
    };
    let (udp, held_udp) = open("udp", Type::DGRAM)?;
    let (tcp, held_tcp) = open("tcp", Type::STREAM)?;
    Ok(((udp.into(), tcp.into()), [held_udp, held_tcp]))
}
