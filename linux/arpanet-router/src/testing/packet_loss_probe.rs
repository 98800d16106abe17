//! Detects packet loss during an operation.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use arpanet_netlink::Namespace;

/// The port of the Echo Protocol (RFC 862).
const ECHO_PORT: u16 = 7;
/// Time limit for receiving a datagram.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time between two datagrams.
const SEND_INTERVAL: Duration = Duration::from_millis(5);
/// Content of the last datagram. It is sent repeatedly until it returns.
const END_MARKER: [u8; 1] = [0];

/// Sends datagrams from one namespace to another, which returns them. Sends at most 200 per second.
#[derive(Debug)]
pub struct PacketLossProbe {
    is_stopping: Arc<AtomicBool>,
    sender: JoinHandle<u32>,
    receiver: JoinHandle<u32>,
    echo_server: JoinHandle<()>,
}

impl PacketLossProbe {
    /// Starts to send datagrams to `ip`, an address in the namespace `to`.
    ///
    /// # Panics
    /// Panics if `to` does not have this address.
    #[must_use]
    pub fn start(from: &Namespace, to: &Namespace, ip: Ipv4Addr) -> Self {
        let bind = |namespace: &Namespace, addr: SocketAddr| {
            let socket = namespace.run(|| UdpSocket::bind(addr)).unwrap().unwrap();
            socket.set_read_timeout(Some(RECEIVE_TIMEOUT)).unwrap();
            socket
        };
        let addr = SocketAddr::from((ip, ECHO_PORT));
        let (echo_socket, client) = (
            bind(to, addr),
            bind(from, (Ipv4Addr::UNSPECIFIED, 0).into()),
        );
        client.connect(addr).unwrap();
        let receiver = client.try_clone().unwrap();
        let is_stopping = Arc::new(AtomicBool::new(false));
        let (should_stop, end_received) =
            (Arc::clone(&is_stopping), Arc::new(AtomicBool::new(false)));
        let end_was_received = Arc::clone(&end_received);
        Self {
            is_stopping,
            echo_server: thread::spawn(move || echo(&echo_socket)),
            receiver: thread::spawn(move || {
                let mut count = 0;
                let mut buffer = [0; 8];
                // ICMP errors of earlier datagrams are reported here.
                loop {
                    match receiver.recv(&mut buffer) {
                        Ok(length) if length == END_MARKER.len() => break,
                        Ok(_) => count += 1,
                        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => break,
                        Err(_) => {}
                    }
                }
                end_received.store(true, Ordering::Relaxed);
                count
            }),
            sender: thread::spawn(move || {
                let mut sent = 0_u32;
                while !should_stop.load(Ordering::Relaxed) {
                    // Datagrams that cannot be sent count as lost.
                    let _ = client.send(&sent.to_be_bytes());
                    sent += 1;
                    thread::sleep(SEND_INTERVAL);
                }
                while !end_was_received.load(Ordering::Relaxed) {
                    let _ = client.send(&END_MARKER);
                    thread::sleep(SEND_INTERVAL);
                }
                sent
            }),
        }
    }

    /// Stops sending and returns the numbers of sent and received datagrams.
    ///
    /// # Panics
    /// Panics if one of the threads has panicked.
    #[must_use]
    pub fn finish(self) -> (u32, u32) {
        self.is_stopping.store(true, Ordering::Relaxed);
        let counts = (self.sender.join().unwrap(), self.receiver.join().unwrap());
        self.echo_server.join().unwrap();
        counts
    }
}

/// Returns all datagrams until the last one arrives.
fn echo(socket: &UdpSocket) {
    let mut buffer = [0; 8];
    while let Ok((length, from)) = socket.recv_from(&mut buffer) {
        let _ = socket.send_to(&buffer[..length], from);
        if length == END_MARKER.len() {
            return;
        }
    }
}
