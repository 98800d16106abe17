//! Starts, restarts and stops the command of a container.
//!
//! [`Supervisor`] handles commands of connections, events of the init process, and timeouts.

use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arpanet_core::ErrorKind;
use arpanet_core::runtime::{ContainerState, RestartPolicy};
use arpanet_core::task::spawn_boxed;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

use super::child::Outputs;
use super::init_protocol::{InitCommand, InitEvent};
use super::launch::InitHandle;
use crate::log_file::LogFileWriter;
use crate::state_dir::StateDir;
use crate::status::{ContainerStatus, KILLED_EXIT_CODE};
use crate::wire::ShimError;

/// Delay before the first restart. It doubles with each further restart, up to the maximum.
const MIN_RESTART_BACKOFF: Duration = Duration::from_millis(100);
const MAX_RESTART_BACKOFF: Duration = Duration::from_secs(60);

/// After a run of this duration, the backoff starts again at its minimum.
const BACKOFF_RESET_TIME: Duration = Duration::from_secs(10);

/// Maximum time for the exit of the init process after the command's exit.
const INIT_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time to read remaining output after the exit of all processes. A stream can stay open if it was passed out of the container.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval for saving the exit code again if the disk is full.
const STATUS_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Command of an agent.
#[derive(Debug)]
pub(super) enum SupervisorCommand {
    Start(oneshot::Sender<Result<(), ShimError>>),
    Stop(Duration),
    Kill,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Waits for [`SupervisorCommand::Start`].
    Ready,
    Starting,
    Running,
    /// Waits for a restart at this time.
    Backoff(Instant),
    Exiting,
}

#[derive(Debug)]
pub(super) struct Supervisor {
    state_dir: StateDir,
    restart: RestartPolicy,
    init: InitHandle,
    status: watch::Sender<ContainerStatus>,
    commands: mpsc::Receiver<SupervisorCommand>,
    log_tasks: Vec<JoinHandle<()>>,
    phase: Phase,
    /// Whether the container is being stopped, so that the restart policy does not apply.
    stopping: bool,
    /// Whether the container is being removed, so that its exit code need not be saved.
    removing: bool,
    kill_at: Option<Instant>,
    exit_code: Option<i32>,
    start_error: Option<ShimError>,
    start_responders: Vec<oneshot::Sender<Result<(), ShimError>>>,
    started: Instant,
    backoff: Duration,
}

impl Supervisor {
    pub(super) fn new(
        state_dir: StateDir,
        restart: RestartPolicy,
        init: InitHandle,
        status: watch::Sender<ContainerStatus>,
        commands: mpsc::Receiver<SupervisorCommand>,
        log_tasks: Vec<JoinHandle<()>>,
    ) -> Self {
        Self {
            state_dir,
            restart,
            init,
            status,
            commands,
            log_tasks,
            phase: Phase::Ready,
            stopping: false,
            removing: false,
            kill_at: None,
            exit_code: None,
            start_error: None,
            start_responders: Vec::new(),
            started: Instant::now(),
            backoff: MIN_RESTART_BACKOFF,
        }
    }

    /// Runs until the container has exited and its exit code is saved.
    pub(super) async fn run(mut self) {
        loop {
            let restart_time = match self.phase {
                Phase::Backoff(until) => Some(until),
                _ => None,
            };
            let deadline = restart_time.into_iter().chain(self.kill_at).min();
            let timeout = async {
                match deadline {
                    Some(deadline) => sleep_until(deadline).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                Some(command) = self.commands.recv() => self.handle_command(command).await,
                Some(event) = self.init.events.recv() => self.handle_event(event).await,
                code = &mut self.init.exit_code => {
                    self.exit_code.get_or_insert(code.unwrap_or(KILLED_EXIT_CODE));
                    break;
                }
                () = timeout => self.handle_timeout().await,
            }
        }
        self.record_exit().await;
    }

    async fn handle_command(&mut self, command: SupervisorCommand) {
        match (command, self.phase) {
            (SupervisorCommand::Start(responder), Phase::Ready) => {
                let next = self.next_status(ContainerState::Running);
                if let Err(error) = self.state_dir.write_status(&next) {
                    let _ = responder.send(Err(ShimError::from(&error)));
                    return;
                }
                // Later statuses must have a higher sequence number than the saved one.
                self.status.send_if_modified(|status| {
                    status.sequence = next.sequence;
                    false
                });
                self.start_responders.push(responder);
                self.start_command().await;
            }
            (SupervisorCommand::Start(responder), Phase::Starting) => {
                self.start_responders.push(responder)
            }
            (SupervisorCommand::Start(responder), Phase::Running | Phase::Backoff(_)) => {
                let _ = responder.send(Ok(()));
            }
            (SupervisorCommand::Start(responder), Phase::Exiting) => {
                let error = ShimError::new(ErrorKind::Unavailable, "the container is exiting");
                let _ = responder.send(Err(error));
            }
            (SupervisorCommand::Stop(_), Phase::Ready | Phase::Exiting) => {}
            (SupervisorCommand::Stop(grace), Phase::Starting | Phase::Running) => {
                let is_first = !std::mem::replace(&mut self.stopping, true);
                if is_first {
                    self.send_to_init(InitCommand::Terminate).await;
                }
                self.kill_within(grace);
            }
            (SupervisorCommand::Stop(_), Phase::Backoff(_)) => {
                self.stopping = true;
                self.end_init();
            }
            (SupervisorCommand::Kill, _) => {
                self.stopping = true;
                self.removing = true;
                self.init.process.kill();
            }
        }
    }

    async fn handle_event(&mut self, event: InitEvent) {
        match event {
            InitEvent::Started => {
                self.phase = Phase::Running;
                self.started = Instant::now();
                self.publish(self.next_status(ContainerState::Running));
                self.respond_to_starts(&Ok(()));
            }
            InitEvent::StartFailed { code, message } if !self.start_responders.is_empty() => {
                self.exit_code = Some(code);
                self.start_error = Some(ShimError::new(ErrorKind::InvalidInput, message));
                self.end_init();
            }
            InitEvent::StartFailed { code, .. } | InitEvent::Exited { code } => {
                self.exit_code = Some(code);
                if self.stopping || !should_restart(self.restart, code) {
                    self.end_init();
                    return;
                }
                if self.started.elapsed() >= BACKOFF_RESET_TIME {
                    self.backoff = MIN_RESTART_BACKOFF;
                }
                self.phase = Phase::Backoff(Instant::now() + self.backoff);
                self.backoff = (self.backoff * 2).min(MAX_RESTART_BACKOFF);
            }
            // Sent only during the setup.
            InitEvent::Ready | InitEvent::SetupFailed(_) => {}
        }
    }

    async fn handle_timeout(&mut self) {
        let now = Instant::now();
        if self.kill_at.is_some_and(|time| time <= now) {
            self.kill_at = None;
            self.init.process.kill();
        }
        if matches!(self.phase, Phase::Backoff(until) if until <= now) {
            self.start_command().await;
        }
    }

    async fn start_command(&mut self) {
        self.phase = Phase::Starting;
        self.send_to_init(InitCommand::Start).await;
    }

    async fn send_to_init(&mut self, command: InitCommand) {
        if let Some(control) = &mut self.init.control {
            // Fails only if the init process has exited, which is noticed separately.
            let _ = control.send(command).await;
        }
    }

    /// Stops the init process, and with it all processes of the container.
    fn end_init(&mut self) {
        self.phase = Phase::Exiting;
        self.init.control = None;
        self.kill_within(INIT_EXIT_TIMEOUT);
    }

    /// Kills the container after this time, unless an earlier time is set.
    fn kill_within(&mut self, grace: Duration) {
        // A grace period can be too long for the clock. Then the container is never killed.
        let time = Instant::now().checked_add(grace);
        self.kill_at = self.kill_at.into_iter().chain(time).min();
    }

    fn next_status(&self, state: ContainerState) -> ContainerStatus {
        let init = match state {
            ContainerState::Exited { .. } => None,
            _ => Some(self.init.identity.clone()),
        };
        self.status.borrow().next(state, init)
    }

    /// Publishes the status if the state has changed. A restart does not change it.
    fn publish(&self, status: ContainerStatus) {
        self.status.send_if_modified(|current| {
            let changed = current.state != status.state;
            if changed {
                *current = status;
            }
            changed
        });
    }

    fn respond_to_starts(&mut self, result: &Result<(), ShimError>) {
        for responder in self.start_responders.drain(..) {
            let _ = responder.send(result.clone());
        }
    }

    async fn record_exit(mut self) {
        for task in &mut self.log_tasks {
            if timeout(OUTPUT_TIMEOUT, &mut *task).await.is_err() {
                task.abort();
            }
        }
        let exit_code = self.exit_code.unwrap_or(KILLED_EXIT_CODE);
        let last_status = self.next_status(ContainerState::Exited { code: exit_code });
        self.publish(last_status.clone());
        let error = self.start_error.take().unwrap_or_else(|| {
            ShimError::new(
                ErrorKind::Unavailable,
                "the container was stopped before it started",
            )
        });
        self.respond_to_starts(&Err(error));
        // The shim keeps running until the exit code is saved, so that an agent can still request it.
        while let Err(error) = self.state_dir.write_status(&last_status) {
            let _ = writeln!(
                std::io::stderr(),
                "cannot save the exit code {exit_code}: {error}"
            );
            if self.removing || !self.state_dir.path().exists() {
                return;
            }
            let retry_time = Instant::now() + STATUS_RETRY_INTERVAL;
            loop {
                tokio::select! {
                    command = self.commands.recv() => match command {
                        Some(SupervisorCommand::Kill) | None => return,
                        Some(command) => self.handle_command(command).await,
                    },
                    () = sleep_until(retry_time) => break,
                }
            }
        }
    }
}

const fn should_restart(policy: RestartPolicy, code: i32) -> bool {
    match policy {
        RestartPolicy::Always => true,
        RestartPolicy::OnFailure => code != 0,
        _ => false,
    }
}

/// Starts a task for each stream that copies it to the log until its end.
pub(super) fn copy_to_log(
    outputs: Outputs,
    log: LogFileWriter,
    appends: watch::Sender<u64>,
) -> Vec<JoinHandle<()>> {
    let log = Arc::new(Mutex::new(log));
    let tasks = outputs.into_iter().map(|(stream, mut output)| {
        let (log, appends) = (Arc::clone(&log), appends.clone());
        spawn_boxed(async move {
            let mut bytes = vec![0; 64 << 10];
            while let Ok(length @ 1..) = output.read(&mut bytes).await {
                let mut log = log.lock();
                log.append(stream, &bytes[..length], SystemTime::now());
                appends.send_modify(|count| *count += 1);
            }
        })
    });
    tasks.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applies_the_restart_policy_to_the_exit_code() {
        assert!(!should_restart(RestartPolicy::No, 1));
        assert!(!should_restart(RestartPolicy::OnFailure, 0));
        assert!(should_restart(RestartPolicy::OnFailure, 137));
        assert!(should_restart(RestartPolicy::Always, 0));
    }
}
