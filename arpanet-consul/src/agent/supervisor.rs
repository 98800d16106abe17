//! Restarts the Consul process when it exits.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use arpanet_core::{ErrorKind, Result};
use tokio::sync::watch;
use tokio::time::Instant;

use super::config::ConsulAgentConfig;
use super::files::{allow_rejoin, remove_if_exists};
use super::process::ConsulProcess;
use super::{AgentState, POLL_INTERVAL, SpawnFn};
use crate::client::ConsulClient;
use crate::error::consul_error;

/// Minimum and maximum delay before a restart. The delay doubles with each restart, and is reset when the process has
/// run for longer than the maximum.
const MIN_RESTART_DELAY: Duration = Duration::from_millis(100);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(5);

/// Monitors a Consul process and restarts it.
pub(super) struct ConsulSupervisor {
    pub(super) config: ConsulAgentConfig,
    pub(super) spawn: SpawnFn,
    pub(super) client: ConsulClient,
    pub(super) servers: watch::Receiver<Vec<Ipv4Addr>>,
    pub(super) state: watch::Sender<AgentState>,
}

impl ConsulSupervisor {
    /// Restarts the process whenever it exits. Never returns.
    pub(super) async fn keep_running(self, mut process: ConsulProcess) {
        let mut delay = MIN_RESTART_DELAY;
        loop {
            let started = Instant::now();
            process.wait_for_exit().await;
            if started.elapsed() > MAX_RESTART_DELAY {
                delay = MIN_RESTART_DELAY;
            }
            self.state.send_replace(AgentState::Restarting);
            tracing::warn!(
                pid = process.pid(),
                ?delay,
                "Consul exited and is restarted"
            );
            process = loop {
                tokio::time::sleep(delay).await;
                delay = (delay * 2).min(MAX_RESTART_DELAY);
                match spawn_consul(&self.config, &self.spawn) {
                    Ok(process) => break process,
                    Err(error) => tracing::error!(%error, "Consul can't be started"),
                }
            };
            self.state
                .send_replace(AgentState::Running { pid: process.pid() });
            tokio::select! {
                // The next iteration handles the exit.
                () = process.wait_for_exit() => {}
                () = self.rejoin() => {}
            }
        }
    }

    /// Makes a restarted process join the other servers.
    async fn rejoin(&self) {
        let servers = || self.servers.borrow().clone();
        while join_any(&self.client, &servers()).await.is_err() {
            tokio::time::sleep(POLL_INTERVAL * 10).await;
        }
    }
}

/// Spawns the process and records its ID.
pub(super) fn spawn_consul(config: &ConsulAgentConfig, spawn: &SpawnFn) -> Result<ConsulProcess> {
    let process_result = (|| {
        // A killed process leaves its socket, and a new one could not listen there.
        remove_if_exists(&config.socket)?;
        allow_rejoin(&config.directory)?;
        let stderr = fs::OpenOptions::new()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o600)
            .open(config.stderr_file())?;
        let mut command = Command::new(&config.program);
        command
            .arg("agent")
            .arg("-config-file")
            .arg(config.config_file())
            .stdin(Stdio::null())
            // Consul writes its log to files.
            .stdout(Stdio::null())
            .stderr(stderr);
        let mut child = spawn(&mut command)?;
        let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
        let process = ConsulProcess::record(pid, &config.process_file());
        if process.is_err() {
            // Nothing could find or stop it later, and it would keep Consul's ports.
            let _ = child.kill();
        }
        // A child that nobody waits for remains as a zombie.
        std::thread::Builder::new()
            .name("consul".to_owned())
            .spawn(move || child.wait())?;
        process
    })();
    process_result.map_err(|source| {
        let message = format!("{} can't be started", config.program.display());
        consul_error(ErrorKind::Unavailable, message).with_source(source)
    })
}

/// Makes an agent join one of these agents.
pub(super) async fn join_any(client: &ConsulClient, agents: &[Ipv4Addr]) -> Result<()> {
    let mut result = Ok(());
    for agent in agents {
        match client.join(*agent).await {
            Ok(()) => return Ok(()),
            Err(error) => result = Err(error),
        }
    }
    result
}
