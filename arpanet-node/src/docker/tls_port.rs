//! A port at 10.254.A.B on which nodes connect to each other, over TLS with the certificates of the Docker API.
//!
//! It is beside the Docker API, so the same routing rules protect it, and `arpanet2 hide docker` closes it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::cluster::{CallStream, CallTransport};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_docker::ServerTls;
use async_trait::async_trait;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::certificates::DockerCertificates;
use crate::backends::overlay::RouterHost;

/// Detects a lost host within 30 seconds.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(15))
    .with_interval(Duration::from_secs(5))
    .with_retries(3);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Opens and accepts the connections of one port.
#[derive(Debug, derive_more::Constructor)]
pub(crate) struct TlsPort {
    port: u16,
    /// `None` to listen in the namespace of the host.
    router: Option<Arc<dyn RouterHost>>,
    certificates: Arc<DockerCertificates>,
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream).set_tcp_keepalive(&KEEPALIVE)
}

#[async_trait]
impl CallTransport for TlsPort {
    async fn connect(&self, node: NodeAddr) -> Result<Box<dyn CallStream>> {
        let (tls, addr) = (
            self.certificates.client()?,
            SocketAddr::from((node.docker(), self.port)),
        );
        let connect = async {
            let stream = TcpStream::connect(addr).await?;
            configure(&stream)?;
            tls.connect(node, stream).await
        };
        Ok(Box::new(connect.await.map_err(|source| {
            let message = format!("could not connect to {addr}");
            Error::new(ErrorKind::Unavailable, message).with_source(source)
        })?))
    }
}

impl TlsPort {
    /// Binds the port, and returns the future that passes each authenticated connection to `serve`.
    pub(crate) async fn listen<S, F>(
        &self,
        node: NodeAddr,
        serve: S,
    ) -> Result<impl Future<Output = ()> + use<S, F>>
    where
        S: Fn(Box<dyn CallStream>) -> F + Clone + Send + 'static,
        F: Future<Output = io::Result<()>> + Send,
    {
        let addr = SocketAddr::from((node.docker(), self.port));
        let socket = match &self.router {
            Some(router) => router.router_namespace().await?.run(TcpSocket::new_v4)?,
            None => TcpSocket::new_v4(),
        };
        let listener = socket.and_then(|socket| {
            socket.set_reuseaddr(true)?;
            SockRef::from(&socket).set_freebind_v4(true)?;
            socket.bind(addr)?;
            socket.listen(1024)
        });
        let listener = listener.map_err(|source| {
            let message = format!("could not listen on {addr}");
            Error::new(ErrorKind::Unavailable, message).with_source(source)
        })?;
        Ok(accept(listener, self.certificates.server()?, serve))
    }
}

/// Dropping the future ends all calls of `serve`.
async fn accept<F: Future<Output = io::Result<()>> + Send>(
    listener: TcpListener,
    tls: watch::Receiver<ServerTls>,
    serve: impl Fn(Box<dyn CallStream>) -> F + Clone + Send + 'static,
) {
    let mut connections = JoinSet::new();
    loop {
        let (stream, peer) = tokio::select! {
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "could not accept a connection");
                    sleep(ACCEPT_RETRY_INTERVAL).await;
                    continue;
                }
            },
        };
        let (tls, serve) = (tls.borrow().clone(), serve.clone());
        let served = async move {
            configure(&stream)?;
            let stream = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??;
            serve(Box::new(stream)).await
        };
        connections.spawn(async move {
            if let Err(error) = served.await {
                tracing::debug!(%peer, %error, "a connection of another node has failed");
            }
        });
    }
}
