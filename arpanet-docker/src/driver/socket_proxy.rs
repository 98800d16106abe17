//! A process that owns the plugin's socket and outlives the agent.
//!
//! If a plugin's socket is missing, an engine waits 45 s for it in each `docker rm`, in each `docker network rm`, and at its
//! own start. Therefore a small process without any state owns the socket:
//!
//! - It responds to requests about the driver itself.
//! - It forwards all other requests to the agent, which has its own socket.
//! - While no agent is running, it accepts requests that remove something (`Leave`, `DeleteEndpoint`, `ReleaseAddress`,
//!   `DeleteNetwork`), and writes them to a [journal](super::journal). The agent handles them when it starts. Containers can
//!   therefore always be removed.
//! - Requests that create something wait for the agent, and fail after a timeout.
//!
//! After a reboot, an engine starts its `--restart=always` containers once, while the agent is still starting. It responds to
//! no other requests until then. Therefore the agent must handle requests of the driver before it needs a response of the
//! engine. If no agent starts, the engine's first start after a reboot takes longer, and later ones are delayed by seconds.
//!
//! Proxy and agent can have different versions. A new proxy replaces the socket atomically, and then stops the old proxy. The
//! old proxy completes its requests first, because the engine repeats an interrupted request without its body.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::task::spawn_boxed;
use arpanet_core::{Error, ErrorKind, Result};
use bytes::Bytes;
use derive_setters::Setters;
use serde_json::json;
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::journal::{DeferredRequest, RequestJournal};
use super::{
    PluginResponse, client, error_body, full_message, is_removal, needs_agent,
    respond_without_body, server, static_response,
};
use crate::error::file_error;

/// Timeout of requests to the agent and to another proxy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request that creates something waits for an agent that may be restarting.
const AGENT_RESTART_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between attempts to reach the agent.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The version of the proxies that this program starts.
pub const PROXY_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Methods of the proxy itself, which the agent calls.
const VERSION_METHOD: &str = "Arpanet.Hello";
const STOP_METHOD: &str = "Arpanet.End";

/// Configuration of a proxy.
#[derive(Debug, Clone, Setters)]
#[setters(generate = false)]
#[non_exhaustive]
pub struct PluginProxyConfig {
    /// The socket where the engine looks for the plugin.
    pub socket: PathBuf,
    /// The socket of the agent.
    pub agent_socket: PathBuf,
    /// The file for deferred requests.
    pub journal: PathBuf,
    /// How long after the start of the proxy the agent can take to start. Until then, requests that create something wait for
    /// it. Later ones wait for 5 s, or for this time if it is shorter.
    pub agent_start_timeout: Duration,
    /// The result of [`proxy_version`]; by default [`PROXY_VERSION`]. Another value can distinguish builds.
    #[setters(generate, into)]
    pub version: String,
}

impl PluginProxyConfig {
    /// Creates a configuration that gives the agent 40 s to start: longer than it takes after a reboot, and shorter than the
    /// engine's own timeout.
    #[must_use]
    pub fn new(
        socket: impl Into<PathBuf>,
        agent: impl Into<PathBuf>,
        journal: impl Into<PathBuf>,
    ) -> Self {
        Self {
            socket: socket.into(),
            agent_socket: agent.into(),
            journal: journal.into(),
            agent_start_timeout: Duration::from_secs(40),
            version: PROXY_VERSION.to_owned(),
        }
    }

    /// Sets the time that the agent can take to start.
    #[must_use]
    pub const fn agent_start_timeout(mut self, timeout: Duration) -> Self {
        self.agent_start_timeout = timeout;
        self
    }
}

/// The state of a running proxy.
#[derive(Debug)]
pub(super) struct PluginSocketProxy {
    config: PluginProxyConfig,
    started_at: Instant,
    stop: Notify,
}

/// Runs a proxy until [`stop_proxy`] is called and its requests are complete. Calls `ready` as soon as the socket exists.
///
/// # Errors
/// [`ErrorKind::Unavailable`] if the socket cannot be created.
pub async fn run_proxy(config: PluginProxyConfig, ready: impl FnOnce()) -> Result<()> {
    // Connects to the old proxy before its socket is replaced, and stops it afterwards.
    let old_proxy = UnixStream::connect(&config.socket).await.ok();
    let listener = server::listen(&config.socket)?;
    let proxy = Arc::new(PluginSocketProxy {
        config,
        started_at: Instant::now(),
        stop: Notify::new(),
    });
    ready();
    if let Some(old_proxy) = old_proxy {
        spawn_boxed(async move {
            // A failure means that the old proxy has already stopped.
            let _ = timeout(REQUEST_TIMEOUT, client::send(old_proxy, STOP_METHOD, b"{}")).await;
        });
    }
    let stopping = Arc::clone(&proxy);
    let handle = move |method: String, body: Bytes| {
        let proxy = Arc::clone(&proxy);
        async move { proxy.handle_request(&method, &body).await }
    };
    server::serve(
        listener,
        handle,
        async move { stopping.stop.notified().await },
    )
    .await;
    Ok(())
}

/// Returns the version of the proxy at a socket, or `None` if there is none.
pub async fn proxy_version(socket: &Path) -> Option<String> {
    let request = timeout(REQUEST_TIMEOUT, client::post(socket, VERSION_METHOD, b"{}")).await;
    match request {
        Ok(Ok(PluginResponse::Json(version))) => version.as_str().map(str::to_owned),
        _ => None,
    }
}

/// Stops the proxy at a socket, and removes the socket. The engine has no driver afterwards. Succeeds if there is no proxy.
///
/// # Errors
/// If the socket cannot be removed.
pub async fn stop_proxy(socket: &Path) -> Result<()> {
    let _ = timeout(REQUEST_TIMEOUT, client::post(socket, STOP_METHOD, b"{}")).await;
    let removed = std::fs::remove_file(socket);
    // Removes the directory, too, if it is empty. Engines do not need it.
    if let Some(directory) = socket.parent() {
        let _ = std::fs::remove_dir(directory);
    }
    match removed {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(file_error(socket, "removed", source))
        }
        _ => Ok(()),
    }
}

impl PluginSocketProxy {
    async fn handle_request(&self, method: &str, body: &[u8]) -> PluginResponse {
        let result = match method {
            VERSION_METHOD => Ok(PluginResponse::Json(json!(self.config.version))),
            STOP_METHOD => {
                self.stop.notify_one();
                Ok(PluginResponse::Json(json!({})))
            }
            _ if body.is_empty() => respond_without_body(method),
            _ if is_removal(method) => self.forward_or_defer(method, body).await,
            _ if needs_agent(method) => self.forward_when_ready(method, body).await,
            _ => Ok(static_response(method)),
        };
        result.unwrap_or_else(|error| PluginResponse::Json(error_body(&full_message(&error))))
    }

    async fn forward_or_defer(&self, method: &str, body: &[u8]) -> Result<PluginResponse> {
        let request = client::post(&self.config.agent_socket, method, body);
        if let Ok(Ok(response)) = timeout(REQUEST_TIMEOUT, request).await {
            return Ok(response);
        }
        let mut journal = RequestJournal::lock(&self.config.journal).await?;
        // An agent that started in the meantime may have read the journal already, so it gets the request directly.
        if let Ok(agent) = UnixStream::connect(&self.config.agent_socket).await {
            drop(journal);
            let request = client::send(agent, method, body);
            if let Ok(Ok(response)) = timeout(REQUEST_TIMEOUT, request).await {
                return Ok(response);
            }
            journal = RequestJournal::lock(&self.config.journal).await?;
        }
        let request = DeferredRequest {
            method: method.to_owned(),
            body: String::from_utf8_lossy(body).into_owned(),
        };
        journal.append(&request).await?;
        Ok(PluginResponse::Json(json!({})))
    }

    async fn forward_when_ready(&self, method: &str, body: &[u8]) -> Result<PluginResponse> {
        let timeout = self.config.agent_start_timeout;
        let deadline =
            (self.started_at + timeout).max(Instant::now() + AGENT_RESTART_TIMEOUT.min(timeout));
        loop {
            if let Ok(response) = client::post(&self.config.agent_socket, method, body).await {
                return Ok(response);
            }
            if Instant::now() > deadline {
                let error = Error::new(
                    ErrorKind::Unavailable,
                    "networks of the driver arpanet need the arpanet2 agent, which is not running on this host",
                );
                return Err(error.with_hint("start it with: arpanet2 start"));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
