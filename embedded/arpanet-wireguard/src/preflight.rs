//! Checks of the host before a launch.

use std::fs::OpenOptions;
use std::io;
use std::net::UdpSocket;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::{Namespace, TransportProtocol, process_using_port};
use arpanet_router::UNDERLAY_MARK;
use arpanet_util::dual_stack;
use nix::sys::socket::{setsockopt, sockopt};

/// Checks whether this process can create TUN devices.
pub(crate) fn check_tun_device() -> Result<()> {
    let device = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/net/tun");
    device.map(drop).map_err(|error| {
        let (kind, hint) = match error.kind() {
            io::ErrorKind::PermissionDenied => (ErrorKind::PermissionDenied, "run it as root"),
            _ => (
                ErrorKind::Unsupported,
                "load the kernel module: modprobe tun",
            ),
        };
        Error::new(kind, "/dev/net/tun can't be opened")
            .with_hint(hint)
            .with_source(error)
    })
}

/// Opens the UDP socket on the underlay, for IPv4 and IPv6. Its packets have the mark [`UNDERLAY_MARK`].
pub(crate) fn bind_underlay_port(namespace: &Namespace, port: u16) -> Result<UdpSocket> {
    let bound = namespace.run(|| {
        let socket = dual_stack::bind_udp(dual_stack::any_address(port))?;
        setsockopt(&socket, sockopt::Mark, &UNDERLAY_MARK)?;
        Ok::<_, io::Error>(socket)
    })?;
    bound.map_err(|error| {
        let failed = |kind, problem: String| {
            Error::new(kind, format!("UDP port {port} {problem}"))
                .operation("open the UDP port")
                .backend(crate::transport::BACKEND)
        };
        let error = match error.kind() {
            io::ErrorKind::AddrInUse => {
                let process = namespace.run(|| process_using_port(TransportProtocol::Udp, port));
                let process = process
                    .ok()
                    .flatten()
                    .map_or_else(String::new, |process| format!(" by {process}"));
                // The process that uses the port explains the error sufficiently.
                return failed(ErrorKind::Conflict, format!("is in use{process}"))
                    .with_hint("end that process, or choose another port with --port");
            }
            io::ErrorKind::PermissionDenied => failed(
                ErrorKind::PermissionDenied,
                "requires more privileges".to_owned(),
            )
            .with_source(error),
            _ => failed(ErrorKind::Internal, "can't be opened".to_owned()).with_source(error),
        };
        error.with_hint("run it as root, or choose another port with --port")
    })
}
