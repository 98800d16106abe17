//! Receives requests of the engine on a unix socket.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arpanet_core::task::spawn_boxed;
use arpanet_core::{Error, ErrorKind, Result};
use axum::Router;
use axum::body::Bytes;
use axum::http::{StatusCode, Uri, header};
use axum::response::IntoResponse;
use serde_json::Value;
use tokio::net::UnixListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::journal::RequestJournal;
use super::protocol::CONTENT_TYPE;
use super::{NetworkDriver, PluginResponse, error_body};

/// The path where engines look for the plugin.
pub const PLUGIN_SOCKET: &str = "/run/docker/plugins/arpanet.sock";

/// A running server. Dropping it closes and removes the socket.
#[derive(Debug)]
pub struct DriverServer {
    socket: PathBuf,
    task: JoinHandle<()>,
}

impl DriverServer {
    /// Starts a server on a socket that only root can open, and replaces an existing one. Without a [proxy](super::run_proxy),
    /// this is the socket of the engine.
    ///
    /// The driver first handles the requests in the proxy's journal, and restores its state in the cluster.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if the socket cannot be created; another error if the journal cannot be read.
    pub async fn start(
        driver: Arc<NetworkDriver>,
        socket: impl Into<PathBuf>,
        journal: Option<&Path>,
    ) -> Result<Self> {
        let socket = socket.into();
        let listener = listen(&socket)?;
        // The socket is already listening, so the proxy writes to the journal only before this lock, or not at all.
        if let Some(journal) = journal {
            let journal = RequestJournal::lock(journal).await?;
            for request in journal.read().await? {
                driver
                    .handle_request(&request.method, request.body.as_bytes())
                    .await;
            }
            journal.clear().await?;
        }
        driver.restore().await;
        let handle = move |method: String, body: Bytes| {
            let driver = Arc::clone(&driver);
            async move { driver.handle_request(&method, &body).await }
        };
        let task = spawn_boxed(serve(listener, handle, std::future::pending()));
        Ok(Self { socket, task })
    }
}

impl Drop for DriverServer {
    fn drop(&mut self) {
        self.task.abort();
        let _ = fs::remove_file(&self.socket);
    }
}

/// Creates a listening socket. An existing one is replaced atomically, so that the path is always valid.
pub(super) fn listen(socket: &Path) -> Result<UnixListener> {
    let bind = || -> io::Result<UnixListener> {
        if let Some(directory) = socket.parent() {
            fs::create_dir_all(directory)?;
        }
        // Engines treat all files that end in `.sock` or `.spec` as plugins.
        let temporary = socket.with_extension("new");
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(&temporary)?;
        fs::set_permissions(&temporary, fs::Permissions::from_mode(0o600))?;
        fs::rename(&temporary, socket)?;
        Ok(listener)
    };
    bind().map_err(|source| {
        Error::new(
            ErrorKind::Unavailable,
            format!("cannot create the socket {}", socket.display()),
        )
        .with_source(source)
    })
}

/// Handles requests until `stop` is ready, and then completes those that it has received.
pub(super) async fn serve<F>(
    listener: UnixListener,
    handle: impl Fn(String, Bytes) -> F + Clone + Send + Sync + 'static,
    stop: impl Future<Output = ()> + Send + 'static,
) where
    F: Future<Output = PluginResponse> + Send + 'static,
{
    let handler = move |uri: Uri, body: Bytes| {
        let method = uri.path().trim_start_matches('/').to_owned();
        // Completes the request if the engine disconnects, because its next attempt has no body.
        let handled = spawn_boxed(handle(method.clone(), body));
        async move {
            let Ok(response) = handled.await else {
                return StatusCode::INTERNAL_SERVER_ERROR.into_response();
            };
            let (status, body) = status_and_body(&method, response);
            let headers = [(header::CONTENT_TYPE, CONTENT_TYPE)];
            (status, headers, body.to_string()).into_response()
        }
    };
    // Open connections have their own tasks, which must also end if this future is dropped.
    let (_is_alive, dropped) = oneshot::channel::<()>();
    let stop = async move {
        tokio::select! {
            () = stop => {}
            _ = dropped => {}
        }
    };
    let server = axum::serve(listener, Router::new().fallback(handler));
    if let Err(error) = server.with_graceful_shutdown(stop).await {
        tracing::error!(%error, "the network driver has stopped responding");
    }
}

pub(super) fn status_and_body(method: &str, response: PluginResponse) -> (StatusCode, Value) {
    match response {
        PluginResponse::Json(body) => (StatusCode::OK, body),
        PluginResponse::UnknownMethod => {
            let message = format!("the arpanet driver has no method {method}");
            (StatusCode::NOT_FOUND, error_body(&message))
        }
    }
}
