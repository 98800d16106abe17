//! The sockets of one DNS address, which stay open during a restart.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::MetadataExt;

use socket2::{Domain, Socket, Type};

use crate::process::descriptor_store::{DescriptorStore, HeldDescriptor};

/// The port to which port 53 is redirected where it must stay free for other servers. Tracked connections keep it across restarts.
pub(super) const AGENT_PORT: u16 = 61053;
/// TCP connections that can wait for their acceptance.
const BACKLOG: i32 = 128;

/// Keeps the sockets of an address in the store until it is dropped.
pub(crate) type HeldSockets = [HeldDescriptor; 2];

/// Returns the name in the store of a descriptor for an address in the network namespace of the calling thread.
pub(super) fn descriptor_name(address: SocketAddr, kind: &str) -> io::Result<String> {
    // A socket keeps its namespace alive, so no other namespace can get this inode.
    let namespace = std::fs::metadata("/proc/thread-self/ns/net")?.ino();
    Ok(format!("dns/{namespace}/{address}/{kind}"))
}

/// Takes the previous agent's sockets for an address in the network namespace of the calling thread, or binds new ones.
///
/// `configure` is called for each new socket before it is bound.
pub(crate) fn open_sockets(
    store: &DescriptorStore,
    address: SocketAddr,
    configure: impl Fn(&Socket) -> io::Result<()>,
) -> io::Result<((UdpSocket, TcpListener), HeldSockets)> {
    let open = |protocol: &str, kind: Type| {
        store.take_or_create(&descriptor_name(address, protocol)?, || {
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
