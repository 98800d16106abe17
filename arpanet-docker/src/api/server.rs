use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::task::spawn_boxed;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::tcp::{self, ConnectionTask};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use super::connection::{self, ApiClient};
use super::error_response::error_response;
use super::{ContainerDns, DockerApiConfig, ServerTls};

/// Timeout of the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first byte of every TLS connection: a handshake record.
const TLS_HANDSHAKE: u8 = 22;

/// Serves an engine's API on a listening socket, which can be in another network namespace.
///
/// Dropping it closes the socket and all connections.
///
/// # Limits
///
/// - If the engine refuses a protocol upgrade, `DockerApi` forwards later requests on that connection unchecked, and without DNS settings. The `docker` command never sends any.
/// - Websockets (`attach/ws`) are rejected if the Docker client sends the header `Origin`.
/// - Idle streams have no timeout. The failure of a Docker client's host is detected within 30 s, unless data is in flight.
#[derive(Debug)]
pub struct DockerApi {
    address: SocketAddr,
    context: Arc<ServerContext>,
    accept_task: Mutex<Option<AbortOnDropHandle<()>>>,
}

/// State that all connections share.
#[derive(Debug)]
pub(super) struct ServerContext {
    pub(super) config: DockerApiConfig,
    /// The current DNS settings; `config` has the initial ones.
    dns: Mutex<ContainerDns>,
    /// TLS settings for new connections, or `None` for plain HTTP.
    tls: Option<watch::Receiver<ServerTls>>,
}

impl ServerContext {
    #[cfg(any(test, fuzzing))]
    pub(super) const fn new(config: DockerApiConfig, dns: ContainerDns) -> Self {
        Self {
            config,
            dns: Mutex::new(dns),
            tls: None,
        }
    }

    /// Returns the DNS settings for new containers.
    pub(super) fn dns(&self) -> ContainerDns {
        self.dns.lock().clone()
    }
}

impl DockerApi {
    /// Starts serving. While the engine is unavailable, requests get the status 503.
    ///
    /// # Errors
    /// [`Internal`](ErrorKind::Internal) if the socket cannot be used.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    pub fn serve(listener: std::net::TcpListener, config: DockerApiConfig) -> Result<Self> {
        Self::start(listener, config, None)
    }

    /// Starts serving over TLS. Each new connection uses the latest settings, which also determine the accepted client
    /// certificates; see [`ApiCertificates::server`](super::ApiCertificates::server).
    ///
    /// # Errors
    /// Errors of [`serve`](Self::serve).
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    pub fn serve_tls(
        listener: std::net::TcpListener,
        config: DockerApiConfig,
        tls: watch::Receiver<ServerTls>,
    ) -> Result<Self> {
        Self::start(listener, config, Some(tls))
    }

    fn start(
        listener: std::net::TcpListener,
        config: DockerApiConfig,
        tls: Option<watch::Receiver<ServerTls>>,
    ) -> Result<Self> {
        let prepare = || {
            listener.set_nonblocking(true)?;
            Ok((listener.local_addr()?, TcpListener::from_std(listener)?))
        };
        let (address, listener) = prepare().map_err(|source: io::Error| {
            Error::new(
                ErrorKind::Internal,
                "cannot use the socket of the docker API",
            )
            .with_source(source)
        })?;
        let dns = Mutex::new(config.dns.clone());
        let context = Arc::new(ServerContext { config, dns, tls });
        let accept_task = spawn_boxed(accept(listener, Arc::clone(&context)));
        Ok(Self {
            address,
            context,
            accept_task: Mutex::new(Some(AbortOnDropHandle::new(accept_task))),
        })
    }

    /// Returns the address of the socket.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Changes the DNS settings for new containers.
    pub fn set_dns(&self, dns: ContainerDns) {
        *self.context.dns.lock() = dns;
    }

    /// Closes the socket and all connections. A second call has no effect.
    pub async fn stop(&self) {
        let accept_task = self.accept_task.lock().take();
        if let Some(accept_task) = accept_task {
            accept_task.abort();
            // The result only reports that the task was aborted.
            let _ = accept_task.await;
        }
    }
}

/// Accepts clients. Dropping the future closes all connections.
async fn accept(listener: TcpListener, context: Arc<ServerContext>) {
    let serve = |client, peer| -> Option<ConnectionTask> {
        let context = Arc::clone(&context);
        Some(Box::pin(async move {
            if let Err(error) = handle_connection(client, peer, &context).await {
                tracing::debug!(%peer, %error, "lost the connection to a client of the docker API");
            }
        }))
    };
    let report =
        |error: io::Error| tracing::warn!(%error, "cannot accept a client of the docker API");
    tcp::accept_connections(listener, &serve, report).await;
}

async fn handle_connection(
    client: TcpStream,
    peer: SocketAddr,
    context: &ServerContext,
) -> io::Result<()> {
    if !matches!(peer.ip().to_canonical(), std::net::IpAddr::V4(ip) if context.config.allows(ip)) {
        tracing::warn!(%peer, "rejected a client of the docker API");
        let message = format!("{} has no access to the docker API of this node", peer.ip());
        let response = error_response("403 Forbidden", &message);
        return connection::respond_and_close(client, &response).await;
    }
    tcp::configure(&client)?;
    // Clients that only check whether the port is open do not cause a connection to the engine.
    client.readable().await?;
    let Some(tls) = &context.tls else {
        return connection::serve(ApiClient::new(client)?, context).await;
    };
    let tls = tls.borrow().clone();
    let handshake = timeout(HANDSHAKE_TIMEOUT, accept_tls(client, tls));
    match handshake.await?? {
        Some(client) => connection::serve(client, context).await,
        None => Ok(()),
    }
}

/// Performs the TLS handshake. Returns `None` for a client without TLS, after an error response.
async fn accept_tls(
    client: TcpStream,
    tls: ServerTls,
) -> io::Result<Option<ApiClient<TlsStream<TcpStream>>>> {
    let mut first = [0];
    client.peek(&mut first).await?;
    if first != [TLS_HANDSHAKE] {
        let message = "this port of the docker API needs TLS; hint: use arpanet2 docker, or --tlsverify with the certificates of a node";
        let response = error_response("400 Bad Request", message);
        connection::respond_and_close(client, &response).await?;
        return Ok(None);
    }
    let client = ApiClient::new(client)?;
    let stream = TlsAcceptor::from(tls.0).accept(client.stream).await?;
    Ok(Some(ApiClient {
        stream,
        address: client.address,
        socket: client.socket,
    }))
}
