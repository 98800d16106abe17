//! Forwards TCP ports of the loopback interface to a part of the node.
//!
//! By default, only root can connect, because the receiver cannot identify the local user behind a forwarded connection.

use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::task::JoinSetExt;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::{TransportProtocol, client_uid, process_using_port};
use nix::unistd::geteuid;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

const LOOPBACK: &[u8] = b"lo";
/// Connections that can wait for their acceptance.
const BACKLOG: u32 = 1024;
/// Used if the process has no free file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Retry interval for a port that is in use. The kernel sends no event when it becomes free.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Listens at once, and returns the future that forwards connections until it is dropped.
///
/// If the port is in use, `warn` receives the error, and the future retries.
pub(crate) fn forward_port(
    from: SocketAddr,
    to: SocketAddr,
    users: AllowedUsers,
    warn: &dyn Fn(&Error),
) -> impl Future<Output = ()> + use<> {
    let mut listener = listen(from).inspect_err(warn);
    async move {
        loop {
            match listener {
                Ok(listener) => return forward_connections(listener, to, users).await,
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
            listener = listen(from);
        }
    }
}

/// The local users that can connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AllowedUsers {
    /// All users of this host.
    All,
    /// Root and the user of the agent.
    Root,
}

impl AllowedUsers {
    /// Whether the process at the other end of a connection belongs to an allowed user. `false` if that is unknown.
    async fn allow(self, stream: &TcpStream) -> bool {
        let (Ok(client), Ok(server)) = (stream.peer_addr(), stream.local_addr()) else {
            return false;
        };
        if self == Self::All {
            return true;
        }
        let user = tokio::task::spawn_blocking(move || client_uid(client, server)).await;
        let user = user.ok().flatten();
        let is_root = user.is_some_and(|user| user == 0 || user == geteuid().as_raw());
        if !is_root {
            tracing::info!(?user, %client, %server, "rejected a connection: only root can connect");
        }
        // While the connection exists, no other process can have the port of the client.
        is_root && stream.peer_addr().is_ok()
    }
}

/// Returns [`ErrorKind::Conflict`] if the port is in use, with the name of the process.
fn listen(addr: SocketAddr) -> Result<TcpListener> {
    bind_to_loopback(addr).map_err(|source| {
        let message = match process_using_port(TransportProtocol::Tcp, addr.port()) {
            Some(process) => format!("tcp {addr} is in use by {process}"),
            None => format!("could not listen on tcp {addr}"),
        };
        Error::new(ErrorKind::Conflict, message).with_source(source)
    })
}

/// Accepts connections from the loopback interface only. With `route_localnet`, which kube-proxy sets, 127.0.0.1 is otherwise
/// reachable from the LAN.
fn bind_to_loopback(addr: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind_device(Some(LOOPBACK))?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)
}

/// Never returns. Dropping the future closes all connections.
async fn forward_connections(listener: TcpListener, to: SocketAddr, users: AllowedUsers) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    connections.spawn_boxed(async move {
                        if users.allow(&stream).await {
                            forward_connection(stream, to).await;
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "could not accept a connection");
                    // The process usually has no free file descriptors until a connection ends.
                    if connections.join_next().await.is_none() {
                        sleep(ACCEPT_BACKOFF).await;
                    }
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn forward_connection(mut from: TcpStream, to: SocketAddr) {
    let copy = async {
        let mut to = TcpStream::connect(to).await?;
        copy_bidirectional(&mut from, &mut to).await
    };
    if let Err(error) = copy.await {
        tracing::debug!(%error, %to, "a forwarded connection failed");
    }
}

#[cfg(test)]
mod tests {
    use arpanet_netlink::{Namespace, Route, VethEnd};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::task::JoinHandle;

    use super::*;

    /// Forwards a free port, and returns its address.
    fn spawn_forward(to: SocketAddr, users: AllowedUsers) -> (SocketAddr, JoinHandle<()>) {
        let free_port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let from = free_port.local_addr().unwrap();
        drop(free_port);
        let forward = forward_port(from, to, users, &|error| panic!("{error}"));
        (from, tokio::spawn(forward))
    }

    #[tokio::test]
    async fn forwards_both_directions_and_half_closes_until_stopped() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (from, task) = spawn_forward(server.local_addr().unwrap(), AllowedUsers::Root);
        let mut client = TcpStream::connect(from).await.unwrap();
        client.write_all(b"request").await.unwrap();
        client.shutdown().await.unwrap();
        let (mut served, _) = server.accept().await.unwrap();
        let mut received = Vec::new();
        served.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"request");
        served.write_all(b"reply").await.unwrap();
        drop(served);
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"reply");

        let error = listen(from).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Conflict);
        let port = from.port().to_string();
        assert!(error.to_string().contains(&port), "{error}");
        task.abort();
        let port_is_free = async {
            while listen(from).is_err() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(10), port_is_free)
            .await
            .unwrap();
    }

    #[arpanet_live::needs(root)]
    #[test]
    fn rejects_neighbours_on_a_host_with_route_localnet() {
        let host = Namespace::create().unwrap();
        let neighbour = Namespace::create().unwrap();
        let runtime = || {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_all().build().unwrap()
        };
        runtime().block_on(async {
            let [host_end, neighbour_end] =
                [&host, &neighbour].map(|namespace| VethEnd::new("lan0", namespace));
            let net = host.netlink().unwrap();
            net.set_link_up("lo", true).await.unwrap();
            net.add_veth(&host_end, &neighbour_end).await.unwrap();
            for (address, namespace) in [("192.0.2.1/24", &host), ("192.0.2.2/24", &neighbour)] {
                let route_localnet = ("net.ipv4.conf.all.route_localnet", "1");
                namespace.set_sysctls(&[route_localnet]).unwrap();
                let net = namespace.netlink().unwrap();
                net.add_address("lan0", address.parse().unwrap())
                    .await
                    .unwrap();
                net.set_link_up("lan0", true).await.unwrap();
            }
            // Its own loopback interface is down.
            let route = Route::new("127.0.0.1/32".parse().unwrap()).via([192, 0, 2, 1].into());
            let net = neighbour.netlink().unwrap();
            net.set_route(&route.link("lan0")).await.unwrap();
        });
        let connect = |to: SocketAddr, timeout| {
            let connect = || std::net::TcpStream::connect_timeout(&to, timeout);
            neighbour.run(connect).unwrap()
        };
        let serve = || {
            runtime().block_on(async {
                let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let to = server.local_addr().unwrap();
                let (from, _task) = spawn_forward(to, AllowedUsers::All);
                connect(to, Duration::from_secs(20)).unwrap();
                TcpStream::connect(from).await.unwrap();
                let from_neighbour = connect(from, Duration::from_millis(500));
                assert!(from_neighbour.is_err(), "{from_neighbour:?}");
            });
        };
        host.run(serve).unwrap();
    }
}
