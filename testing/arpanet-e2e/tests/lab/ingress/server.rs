//! A server in the network namespace of a container that reports the addresses of its clients, and clients for it.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use arpanet_netlink::Namespace;
use socket2::SockRef;

use crate::waiting::TIMEOUT;

/// Listens at 0.0.0.0 on TCP port 80 and UDP port 53. Responds with the line `NAME CLIENT-IP`, followed by what it receives.
///
/// Dropping it closes the TCP port.
pub(crate) struct Server(Arc<(TcpListener, UdpSocket)>);

impl Server {
    pub(crate) fn start(namespace: &Namespace, name: &str) -> Self {
        let bind = || {
            (
                TcpListener::bind("0.0.0.0:80").unwrap(),
                UdpSocket::bind("0.0.0.0:53").unwrap(),
            )
        };
        let sockets = Arc::new(namespace.run(bind).unwrap());
        let (tcp, greeting) = (Arc::clone(&sockets), name.to_owned());
        thread::spawn(move || {
            while let Ok((stream, client)) = tcp.0.accept() {
                let line = format!("{greeting} {}\n", client.ip());
                thread::spawn(move || {
                    (&stream).write_all(line.as_bytes())?;
                    io::copy(&mut &stream, &mut &stream)
                });
            }
        });
        let (udp, name) = (Arc::clone(&sockets), name.to_owned());
        thread::spawn(move || {
            let mut buffer = [0; 9000];
            while let Ok((length, client)) = udp.1.recv_from(&mut buffer) {
                let line = format!("{name} {}\n", client.ip());
                let _ = udp
                    .1
                    .send_to(&[line.as_bytes(), &buffer[..length]].concat(), client);
            }
        });
        Self(sockets)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = SockRef::from(&self.0.0).shutdown(Shutdown::Both);
    }
}

/// Returns a connection and the server's first line.
pub(crate) fn connect(client: &Namespace, to: &str) -> io::Result<(TcpStream, String)> {
    let to: SocketAddr = to.parse().unwrap();
    let stream = client
        .run(|| TcpStream::connect_timeout(&to, TIMEOUT))
        .unwrap()?;
    let line = read_greeting(&stream)?;
    Ok((stream, line))
}

pub(crate) fn read_greeting(stream: &TcpStream) -> io::Result<String> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(line.trim_end().to_owned())
}

/// Returns the server's first line, or the kind of the error. A timeout fails the test.
#[track_caller]
pub(crate) fn greeting(client: &Namespace, to: &str) -> String {
    match connect(client, to) {
        Ok((_, line)) => line,
        Err(error) if error.kind() == io::ErrorKind::TimedOut => panic!("{to} does not respond"),
        Err(error) => error.kind().to_string(),
    }
}

/// Sends bytes on a connection, and checks that the same return.
#[track_caller]
pub(crate) fn echo(mut stream: &TcpStream, bytes: usize) {
    let data: Vec<u8> = (0..=250).cycle().take(bytes).collect();
    let (mut sender, mut received) = (stream, vec![0; bytes]);
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    let result = thread::scope(|threads| {
        threads.spawn(|| sender.write_all(&data));
        io::Read::read_exact(&mut stream, &mut received)
    });
    result.unwrap();
    assert!(received == data, "the data has changed");
}

/// A UDP socket that accepts only datagrams from the address to which it sends.
pub(crate) struct Flow(UdpSocket);

impl Flow {
    pub(crate) fn new(client: &Namespace, to: &str) -> Self {
        let local = if to.starts_with('[') {
            "[::]:0"
        } else {
            "0.0.0.0:0"
        };
        let socket = client.run(|| UdpSocket::bind(local)).unwrap().unwrap();
        socket.connect(to).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(1)))
            .unwrap();
        Self(socket)
    }

    /// Sends a datagram of this size. Returns the first line of a complete response, or the kind of the error.
    pub(crate) fn ask(&self, bytes: usize) -> String {
        let mut buffer = [0; 9000];
        let sent = self.0.send(&vec![b'.'; bytes]);
        match sent.and_then(|_| self.0.recv(&mut buffer)) {
            Ok(length) => {
                let text = String::from_utf8_lossy(&buffer[..length]);
                text.replace(&format!("\n{}", ".".repeat(bytes)), "")
            }
            Err(error) => error.kind().to_string(),
        }
    }
}
