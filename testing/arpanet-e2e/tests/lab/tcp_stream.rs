//! Measures how long TCP streams stall during an operation.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use arpanet_netlink::Namespace;

const PORT: u16 = 7000;
const SEND_INTERVAL: Duration = Duration::from_millis(20);
/// Number of bytes that are sent after the operation: for one second.
const FINAL_BYTES: u32 = 50;
/// A stream that stalls longer is broken.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Two seconds are promised on an idle machine, but several tests can run at the same time.
const MAX_STALL: Duration = Duration::from_secs(6);

/// A connection to an echo server in another network namespace.
#[derive(Debug)]
pub(crate) struct EchoStream {
    stream: TcpStream,
    accepted: TcpStream,
}

impl Drop for EchoStream {
    /// Ends the server's thread, also if the network is gone.
    fn drop(&mut self) {
        let _ = self.accepted.shutdown(Shutdown::Both);
    }
}

impl EchoStream {
    /// Connects to an address in the namespace `server`.
    pub(crate) fn connect(client: &Namespace, server: &Namespace, ip: Ipv4Addr) -> Self {
        let addr = SocketAddr::from((ip, PORT));
        let listener = server.run(|| TcpListener::bind(addr)).unwrap().unwrap();
        let stream = client.run(|| TcpStream::connect(addr)).unwrap().unwrap();
        let (accepted, _) = listener.accept().unwrap();
        let echo = accepted.try_clone().unwrap();
        thread::spawn(move || std::io::copy(&mut &echo, &mut &echo));
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
        let mut connected = Self { stream, accepted };
        connected.exchange_byte();
        connected
    }

    fn exchange_byte(&mut self) -> Duration {
        let started = Instant::now();
        self.stream.write_all(b"?").unwrap();
        self.stream.read_exact(&mut [0]).expect("the stream broke");
        started.elapsed()
    }

    /// Returns the longest stall until `is_finished` is set, and for a second afterwards.
    fn measure_stall(&mut self, is_finished: &AtomicBool) -> Duration {
        let mut longest = Duration::ZERO;
        let mut final_bytes = 0;
        while final_bytes < FINAL_BYTES {
            longest = longest.max(self.exchange_byte());
            thread::park_timeout(SEND_INTERVAL);
            final_bytes += u32::from(is_finished.load(Ordering::SeqCst));
        }
        longest
    }
}

/// Fails if one of the streams breaks or stalls too long during an operation.
pub(crate) fn check_stalls<const N: usize>(
    streams: [&mut EchoStream; N],
    operation: impl FnOnce() + Send,
) {
    let is_finished = AtomicBool::new(false);
    let stalls = thread::scope(|threads| {
        let measurements =
            streams.map(|stream| threads.spawn(|| stream.measure_stall(&is_finished)));
        // The measurements must end also if the operation panics.
        let result = threads.spawn(operation).join();
        is_finished.store(true, Ordering::SeqCst);
        result.expect("the operation succeeds");
        measurements.map(|measurement| measurement.join().unwrap())
    });
    eprintln!("longest stalls of the streams: {stalls:?}");
    assert!(stalls.iter().all(|stall| *stall < MAX_STALL), "{stalls:?}");
}
