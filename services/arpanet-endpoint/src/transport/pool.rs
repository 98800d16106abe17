//! A pool of HTTP connections to one server, which are reused for further requests.
//!
//! The client of `hyper-util` is not used. It cannot close its idle connections, and repeats no read that a broken one has lost.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::cluster::{CallStream, CallTransport};
use arpanet_core::task::spawn_boxed;
use futures_util::future::{BoxFuture, FutureExt, TryFutureExt};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::response::{add_upgrade, check_status, full_body, incoming_body};
use super::{Body, EngineHost, Request, Response};

/// The route by which an endpoint connects another one to its engine.
pub(crate) const TUNNEL_PATH: &str = "/arpanet2/engine";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_IDLE_CONNECTIONS: usize = 16;
const PIPE_BYTES: usize = 64 << 10;

/// The way to a server.
#[derive(Debug, Clone)]
pub(crate) enum Route {
    LocalEngine(Arc<dyn EngineHost>),
    LocalEndpoint(mpsc::UnboundedSender<DuplexStream>),
    RemoteEngine(Arc<dyn CallTransport>, NodeAddr),
    RemoteEndpoint(Arc<dyn CallTransport>, NodeAddr),
}

impl Route {
    pub(crate) async fn connect(&self) -> io::Result<Box<dyn CallStream>> {
        timeout(CONNECT_TIMEOUT, self.connect_without_limit()).await?
    }

    async fn connect_without_limit(&self) -> io::Result<Box<dyn CallStream>> {
        let failed = |error: arpanet_core::Error| io::Error::other(error.message_with_causes());
        match self {
            Self::LocalEngine(host) => host.connect().await,
            Self::LocalEndpoint(server) => {
                let (near, far) = tokio::io::duplex(PIPE_BYTES);
                server.send(far).map_err(io::Error::other)?;
                Ok(Box::new(near))
            }
            Self::RemoteEndpoint(transport, node) => transport.connect(*node).await.map_err(failed),
            Self::RemoteEngine(transport, node) => {
                open_tunnel(transport.connect(*node).await.map_err(failed)?).await
            }
        }
    }
}

/// Performs the HTTP handshake. Returns the sender of requests, and the future that drives the
/// connection.
fn start_http(
    stream: impl CallStream,
) -> BoxFuture<'static, io::Result<(SendRequest<Body>, BoxFuture<'static, ()>)>> {
    let handshake = handshake(TokioIo::new(stream)).map_err(io::Error::other);
    let started = handshake
        .map_ok(|(sender, connection)| (sender, connection.with_upgrades().map(drop).boxed()));
    started.boxed()
}

async fn open_tunnel(stream: Box<dyn CallStream>) -> io::Result<Box<dyn CallStream>> {
    let (mut sender, connection) = start_http(stream).await?;
    let mut request = Request::post(TUNNEL_PATH);
    add_upgrade(&mut request.headers);
    let request = request.into_http().map_err(io::Error::other)?;
    let upgrade = async move {
        let response = sender.send_request(request).await;
        let response = response.map_err(io::Error::other)?.map(incoming_body);
        let response = check_status(response).await.map_err(io::Error::other)?;
        hyper::upgrade::on(response).await.map_err(io::Error::other)
    };
    let (upgraded, ()) = tokio::join!(upgrade, connection);
    Ok(Box::new(TokioIo::new(upgraded?)))
}

/// The connections to a server. They all end when the token is cancelled.
#[derive(Debug)]
pub(crate) struct Pool {
    route: Route,
    idle: Arc<Mutex<Vec<SendRequest<Body>>>>,
    closed: CancellationToken,
}

impl Pool {
    pub(crate) fn new(route: Route, closed: CancellationToken) -> Self {
        let idle = Arc::default();
        Self {
            route,
            idle,
            closed,
        }
    }

    /// Sends a request, and returns when the head of the response has arrived.
    pub(crate) async fn send(&self, mut request: hyper::Request<Body>) -> io::Result<Response> {
        let idle = self.idle.lock().pop();
        if let Some(mut sender) = idle {
            // An idle connection is broken if the server has restarted since its last use. A
            // request that may have arrived is repeated only if it changes nothing.
            let is_safe = [Method::GET, Method::HEAD].contains(request.method());
            let (head, body) = request.into_parts();
            let copy = is_safe.then(|| hyper::Request::from_parts(head.clone(), full_body("")));
            let sent = sender.try_send_request(hyper::Request::from_parts(head, body));
            match sent.await {
                Ok(response) => return Ok(self.keep(sender, response.map(incoming_body))),
                Err(mut error) => {
                    self.close_idle();
                    let again = error.take_message().or(copy);
                    request = again.ok_or_else(|| io::Error::other(error.into_error()))?;
                }
            }
        }
        let connected = self.closed.run_until_cancelled(self.route.connect()).await;
        let stream = connected.ok_or_else(|| io::Error::other("the node is down"))??;
        let (mut sender, connection) = start_http(stream).await?;
        spawn_boxed(self.closed.clone().run_until_cancelled_owned(connection));
        let response = sender.send_request(request).await;
        let response = response.map_err(io::Error::other)?.map(incoming_body);
        Ok(self.keep(sender, response))
    }

    pub(crate) fn close_idle(&self) {
        self.idle.lock().clear();
    }

    /// Makes a connection available again as soon as this response has ended.
    fn keep(&self, mut sender: SendRequest<Body>, response: Response) -> Response {
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let idle = Arc::clone(&self.idle);
            spawn_boxed(async move {
                if sender.ready().await.is_ok() && idle.lock().len() < MAX_IDLE_CONNECTIONS {
                    idle.lock().push(sender);
                }
            });
        }
        response
    }
}
