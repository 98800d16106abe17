//! Reachability of addresses.

use std::io::{Error, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use arpanet_netlink::Namespace;

use super::TEST_TIMEOUT;

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeResult {
    /// The destination answered that the port is closed.
    Reached,
    /// A router answered that the packet is prohibited, or the host itself has no route.
    Rejected,
    /// There was no answer.
    Lost,
}

impl ProbeResult {
    fn from_error(error: &Error) -> Option<Self> {
        match error.kind() {
            ErrorKind::ConnectionRefused => Some(Self::Reached),
            ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
            | ErrorKind::PermissionDenied => Some(Self::Rejected),
            _ => None,
        }
    }
}

/// Sends datagrams to a closed port for up to 2 s, and returns the first reaction.
#[must_use]
pub fn probe(from: &Namespace, to: Ipv4Addr) -> ProbeResult {
    probe_from(from, Ipv4Addr::UNSPECIFIED, to)
}

/// Like [`probe`], with a given source address.
///
/// # Panics
/// Panics if the namespace can't be entered or does not have the source address.
#[must_use]
pub fn probe_from(from: &Namespace, source: Ipv4Addr, to: Ipv4Addr) -> ProbeResult {
    from.run(|| send_until_reply(source, to)).unwrap()
}

fn send_until_reply(source: Ipv4Addr, to: Ipv4Addr) -> ProbeResult {
    let socket = UdpSocket::bind((source, 0)).unwrap();
    let read_timeout = Some(Duration::from_millis(50));
    socket.set_read_timeout(read_timeout).unwrap();
    if let Err(error) = socket.connect((to, 9)) {
        return ProbeResult::from_error(&error).unwrap_or_else(|| panic!("{to}: {error}"));
    }
    // The first packet can be lost during a handshake, and an answer because of the kernel's ICMP rate limit.
    for _ in 0..36 {
        let sent = socket.send(b"?").err();
        let received = || socket.recv(&mut [0; 8]).err();
        let result = sent.as_ref().and_then(ProbeResult::from_error);
        if let Some(result) =
            result.or_else(|| received().as_ref().and_then(ProbeResult::from_error))
        {
            return result;
        }
    }
    ProbeResult::Lost
}

/// Repeats a probe until it has the expected result.
///
/// # Panics
/// Panics after [`TEST_TIMEOUT`].
pub fn wait_for_probe(from: &Namespace, to: Ipv4Addr, expected: ProbeResult) {
    let start = Instant::now();
    loop {
        let now = probe(from, to);
        if now == expected {
            return;
        }
        assert!(
            start.elapsed() < TEST_TIMEOUT,
            "{to} is {now:?}, not {expected:?}"
        );
    }
}

/// Returns both ends of a TCP connection.
pub fn tcp_connection(from: &Namespace, to: &Namespace, at: Ipv4Addr) -> (TcpStream, TcpStream) {
    let listener = to.run(|| TcpListener::bind((at, 0))).unwrap().unwrap();
    let addr = listener.local_addr().unwrap();
    let connect = || TcpStream::connect_timeout(&addr, TEST_TIMEOUT);
    let client = from.run(connect).unwrap().unwrap();
    let (server, _) = listener.accept().unwrap();
    for stream in [&client, &server] {
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
    }
    (client, server)
}

/// Sends some megabytes and checks that they arrive unchanged.
pub fn assert_transfers(from: &mut TcpStream, to: &mut TcpStream) {
    // A loop over all bytes would take seconds in a virtual machine.
    let sent = Vec::from_iter(0..251_u8).repeat((4 << 20) / 251);
    let mut received = vec![0; sent.len()];
    std::thread::scope(|scope| {
        scope.spawn(|| from.write_all(&sent).unwrap());
        to.read_exact(&mut received).unwrap();
    });
    assert!(sent == received);
}
