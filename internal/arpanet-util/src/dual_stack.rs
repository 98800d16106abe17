//! Sockets and addresses for IPv4 and IPv6.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt::SetStruct};
use socket2::{Domain, Socket, Type};

/// Number of TCP connections that wait to be accepted.
const BACKLOG: i32 = 128;

/// The option `IPV6_ADDR_PREFERENCES` (RFC 5014), which no safe library has.
#[derive(Clone, Copy)]
struct AddressPreferences;

nix::setsockopt_impl!(
    AddressPreferences,
    libc::IPPROTO_IPV6,
    libc::IPV6_ADDR_PREFERENCES,
    libc::c_int,
    SetStruct<'_, libc::c_int>
);

/// Returns `[::]:port`, which the functions of this module bind to all addresses of both families.
#[must_use]
pub fn any_address(port: u16) -> SocketAddr {
    (Ipv6Addr::UNSPECIFIED, port).into()
}

/// Converts an IPv4-mapped address, which sockets for both families report, to IPv4.
#[must_use]
pub fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => (ip, address.port()).into(),
        IpAddr::V6(_) => address,
    }
}

/// Returns the unit that limits apply to: an IPv4 address, or an IPv6 /64, in which one host can use any address.
#[must_use]
pub fn rate_limit_key(source: IpAddr) -> IpAddr {
    match source.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64)).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}

/// Opens a socket for the family of an address. An IPv6 socket also works with IPv4, and avoids temporary source addresses
/// (RFC 8981), which expire.
///
/// # Errors
/// `EAFNOSUPPORT` for IPv6 if the kernel lacks it, and other errors of the system.
pub fn open_socket(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
        // Some sandboxes lack the option, and temporary addresses work, too.
        let _ = setsockopt(&socket, AddressPreferences, &libc::IPV6_PREFER_SRC_PUBLIC);
    }
    Ok(socket)
}

fn bind(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = match open_socket(address, kind) {
        Err(_) if address.ip() == Ipv6Addr::UNSPECIFIED => {
            return bind((Ipv4Addr::UNSPECIFIED, address.port()).into(), kind);
        }
        socket => socket?,
    };
    // Permits a restart while connections of the previous process are in `TIME_WAIT`.
    socket.set_reuse_address(kind == Type::STREAM)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Binds a UDP socket. On a kernel without IPv6, `0.0.0.0` replaces `[::]`.
///
/// # Errors
/// Errors of the system.
pub fn bind_udp(address: SocketAddr) -> io::Result<UdpSocket> {
    bind(address, Type::DGRAM).map(Into::into)
}

/// Opens a listening TCP socket. On a kernel without IPv6, `0.0.0.0` replaces `[::]`.
///
/// # Errors
/// Errors of the system.
pub fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bind(address, Type::STREAM)?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}
