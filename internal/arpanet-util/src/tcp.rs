//! Accepts and configures TCP connections.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Detects a lost host within 30 seconds. Slow peers stay connected.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(15))
    .with_interval(Duration::from_secs(5))
    .with_retries(3);

/// How long to wait after a failed `accept`, for example because too many files are open.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The future that serves one connection.
pub type ConnectionTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Disables Nagle's algorithm, and enables keepalive probes.
///
/// # Errors
/// The error of the system.
pub fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream).set_tcp_keepalive(&KEEPALIVE)
}

/// Spawns the task that `serve` returns for each connection, if any. Never returns; dropping the future aborts all tasks.
///
/// Passes the errors of the listener to `report`, and retries.
pub async fn accept_connections(
    listener: TcpListener,
    serve: &(dyn Fn(TcpStream, SocketAddr) -> Option<ConnectionTask> + Sync),
    report: fn(io::Error),
) {
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) => {
                    if let Some(task) = serve(stream, peer) {
                        tasks.spawn(task);
                    }
                }
                Err(error) => {
                    report(error);
                    sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            },
            Some(_) = tasks.join_next() => {}
        }
    }
}
