//! The Unix socket of the API.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use arpanet_core::Result;
use arpanet_core::task::JoinSetExt;
use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use crate::state::files::file_error;

const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A socket that only root can open. Dropping it removes its file.
#[derive(Debug)]
pub(crate) struct ApiSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl ApiSocket {
    /// The caller must hold the agent lock.
    pub(crate) fn bind(path: PathBuf) -> Result<Self> {
        // An existing file is a leftover of an earlier agent.
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).and_then(|listener| {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))
                .map(|()| listener)
        });
        let listener = listener.map_err(file_error("create the socket", &path))?;
        Ok(Self { listener, path })
    }

    /// Serves requests until `work` is complete, and then closes all connections.
    pub(crate) async fn serve_during<T>(self, router: Router, work: impl Future<Output = T>) -> T {
        let mut connections = JoinSet::new();
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                result = &mut work => {
                    // Lets the response to a request for this shutdown leave first.
                    tokio::task::yield_now().await;
                    connections.shutdown().await;
                    return result;
                }
                Some(_) = connections.join_next() => {}
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        let service = TowerToHyperService::new(router.clone());
                        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                        connections.spawn_boxed(connection.with_upgrades());
                    }
                    Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
                },
            }
        }
    }
}

impl Drop for ApiSocket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}
