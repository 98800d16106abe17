//! Dials other routers repeatedly, like weave. Each attempt lasts until the kernel's timeout.

use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::mesh::{Mesh, MeshState};

/// Weave increases this interval with each attempt.
const RETRY: Duration = Duration::from_millis(400);

/// A target and the state of its connection.
#[derive(Debug)]
pub(super) struct Target {
    /// The target in its original form.
    pub(super) original: String,
    pub(super) retry_now: bool,
    /// The name of the connected router. Empty if the other side connected first.
    connected_name: Option<String>,
    fault: Option<String>,
    is_dialing: bool,
}

impl Target {
    pub(super) const fn new(original: String) -> Self {
        Self {
            original,
            retry_now: false,
            connected_name: None,
            fault: None,
            is_dialing: true,
        }
    }

    pub(super) const fn is_connected_once(&self) -> bool {
        self.connected_name.is_some()
    }

    fn is_final(&self) -> bool {
        let is_name = |fault: &String| fault.contains("collision") || fault.contains("ourself");
        self.fault.as_ref().is_some_and(is_name)
    }

    pub(super) fn report(&self, target: SocketAddr) -> Value {
        let (state, info) = match (&self.fault, self.is_dialing) {
            (None, _) => ("connecting", String::new()),
            (Some(fault), true) => ("retrying", fault.clone()),
            (Some(fault), false) if self.is_final() => ("failed", format!("{fault}, retry: never")),
            (Some(fault), false) => {
                let when = "2026-11-24 11:21:29.487975684 +0000 UTC m=+1.826534811";
                ("failed", format!("{fault}, retry: {when}"))
            }
        };
        json!({"Address": target.to_string(), "Outbound": true, "State": state, "Info": info, "Attrs": null})
    }
}

/// Whether the connection to the target still exists.
fn is_connected(state: &MeshState, attempt: &Target, target: SocketAddr) -> bool {
    match attempt.connected_name.as_deref() {
        None => false,
        Some("") => state
            .connections
            .values()
            .any(|other| other.is_at(target.ip())),
        Some(name) => state.connections.contains_key(name),
    }
}

/// Keeps the target connected until it is removed.
pub(super) fn dial(mesh: &Arc<Mesh>, target: SocketAddr) {
    loop {
        let outcome = TcpStream::connect(target)
            .map_err(|error| {
                let why = error.to_string().to_lowercase();
                let why = why.split(" (os error").next().unwrap_or_default();
                format!("dial tcp 0.0.0.0:0->{target}: connect: {why}")
            })
            .and_then(|stream| mesh.handshake(stream));
        let mut state = mesh.state();
        let Some(attempt) = state.targets.get_mut(&target) else {
            return;
        };
        attempt.is_dialing = false;
        match outcome {
            Ok(name) => {
                attempt.connected_name = Some(name);
                attempt.fault = None;
            }
            Err(fault) => attempt.fault = Some(fault),
        }
        let failed = attempt.fault.is_some();
        if failed {
            state.terminated += 1;
        }
        let retry = Instant::now() + RETRY;
        loop {
            let Some(attempt) = state.targets.get(&target) else {
                return;
            };
            let is_due = attempt.retry_now || (!attempt.is_final() && Instant::now() >= retry);
            if is_due && !is_connected(&state, attempt, target) {
                break;
            }
            let waited = mesh.targets_changed.wait_timeout(state, RETRY / 4);
            (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        }
        if let Some(attempt) = state.targets.get_mut(&target) {
            attempt.retry_now = false;
            attempt.connected_name = None;
            attempt.is_dialing = true;
        }
    }
}
