//! Connections for calls between nodes: TLS with the certificates of the Docker API, at 10.254.A.B.
//!
//! The port is beside the Docker API, so the same routing rules protect it, and `arpanet2 hide docker` closes it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::addr::CALL_PORT;
use arpanet_core::cluster::{CallStream, CallTransport, Subsystem, SubsystemContext, WeakCluster};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_docker::ServerTls;
use async_trait::async_trait;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::backends::overlay::RouterHost;
use crate::docker::certificates::DockerCertificates;

/// Detects a lost host within 30 seconds.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(15))
    .with_interval(Duration::from_secs(5))
    .with_retries(3);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Opens and accepts the connections of calls.
#[derive(Debug)]
pub(super) struct CallPort {
    /// `None` to listen in the namespace of the host.
    router: Option<Arc<dyn RouterHost>>,
    certificates: Arc<DockerCertificates>,
    task: Mutex<JoinSet<()>>,
}

impl CallPort {
    pub(super) fn new(
        router: Option<Arc<dyn RouterHost>>,
        certificates: Arc<DockerCertificates>,
    ) -> Self {
        Self {
            router,
            certificates,
            task: Mutex::default(),
        }
    }
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream).set_tcp_keepalive(&KEEPALIVE)
}

#[async_trait]
impl CallTransport for CallPort {
    async fn connect(&self, node: NodeAddr) -> Result<Box<dyn CallStream>> {
        let (tls, addr) = (
            self.certificates.client()?,
            SocketAddr::from((node.docker(), CALL_PORT)),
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

#[async_trait]
impl Subsystem for CallPort {
    fn name(&self) -> &'static str {
        "the port for other nodes"
    }

    async fn start(&self, context: &SubsystemContext) -> Result<()> {
        let mut task = self.task.lock().await;
        task.shutdown().await;
        let addr = SocketAddr::from((context.membership.local_node.node.docker(), CALL_PORT));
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
        task.spawn(accept(
            listener,
            self.certificates.server()?,
            context.cluster.clone(),
        ));
        Ok(())
    }

    async fn stop(&self) -> Result<()> {
        self.task.lock().await.shutdown().await;
        Ok(())
    }
}

/// Dropping the future closes all connections.
async fn accept(listener: TcpListener, tls: watch::Receiver<ServerTls>, cluster: WeakCluster) {
    let mut calls = JoinSet::new();
    loop {
        let (stream, peer) = tokio::select! {
            Some(_) = calls.join_next() => continue,
            accepted = listener.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "could not accept a call");
                    sleep(ACCEPT_RETRY_INTERVAL).await;
                    continue;
                }
            },
        };
        let (tls, cluster) = (tls.borrow().clone(), cluster.clone());
        let serve = async move {
            configure(&stream)?;
            let stream = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??;
            let cluster = cluster.upgrade().ok_or(io::ErrorKind::NotConnected)?;
            cluster.serve_call(stream).await
        };
        calls.spawn(async move {
            if let Err(error) = serve.await {
                tracing::debug!(%peer, %error, "a call has failed");
            }
        });
    }
}
