//! Adoption of containers after a restart of the agent, and the loss of their shims.

use std::sync::{Arc, Weak};
use std::time::Duration;

use arpanet_core::runtime::{ContainerState, RestartPolicy};
use arpanet_core::task::spawn_boxed;
use tokio::time::{Instant, sleep};

use crate::container::ManagedContainer;
use crate::container_manager::ContainerManager;
use crate::shim_client;
use crate::state_dir::StateDir;
use crate::wire::{ShimRequest, receive};

/// Maximum duration of a shim's status response during the adoption.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between attempts to subscribe to a running shim.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl ContainerManager {
    /// Determines the current status of a container that an earlier agent created, and watches it.
    pub(crate) async fn adopt(self: Arc<Self>, container: Arc<ManagedContainer>) {
        let state_dir = &container.state_dir;
        let deadline = Instant::now() + STATUS_TIMEOUT;
        while container.status().exit_code().is_none() && Instant::now() < deadline {
            match shim_client::request(state_dir, &ShimRequest::WatchStatus, STATUS_TIMEOUT).await {
                Ok(Some(status)) => {
                    container.apply_status(status);
                    break;
                }
                Ok(None) => {
                    let _lock = self.container_locks.lock(container.name.as_str()).await;
                    if self.resolve_lost_shim(&container).await {
                        break;
                    }
                }
                Err(error) => {
                    tracing::warn!(container = %container.name, %error, "cannot request the status of a container");
                }
            }
        }
        container.publish();
        self.watch_status(&container);
    }

    /// Starts a task that receives the container's status from its shim.
    pub(crate) fn watch_status(self: &Arc<Self>, container: &Arc<ManagedContainer>) {
        let watcher = watch_until_exit(Arc::clone(container), Arc::downgrade(self));
        container.set_status_watcher(Some(spawn_boxed(watcher)));
    }

    /// Determines the last status of a container whose shim has exited. Returns `false` while a shim runs.
    ///
    /// If the shim stored no exit code, the container was killed together with it. The caller must have locked the container, so that
    /// no new shim starts in the meantime.
    pub(crate) async fn resolve_lost_shim(
        self: &Arc<Self>,
        container: &Arc<ManagedContainer>,
    ) -> bool {
        let mut status = container.status();
        let state_dir = &container.state_dir;
        match state_dir.run_blocking(StateDir::read_status).await {
            Ok(stored) if stored.sequence > status.sequence => status = stored,
            Ok(_) => {}
            // Usually the container is being removed.
            Err(error) => {
                tracing::debug!(container = %container.name, %error, "cannot read a status file");
            }
        }
        if status.exit_code().is_some() {
            container.apply_status(status);
            return true;
        }
        if !shim_client::has_no_shim(state_dir).await {
            tracing::debug!(container = %container.name, "the shim still runs");
            return false;
        }
        let Some(init) = &status.init else {
            return true;
        };
        shim_client::wait_for_process_exit(init).await;
        let was_running = status.state == ContainerState::Running;
        let last_status = status.after_shim_loss();
        if was_running {
            tracing::warn!(container = %container.name, "a container was killed together with its shim");
        }
        let saved = last_status.clone();
        let written = state_dir.run_blocking(move |state_dir| state_dir.write_status(&saved));
        if let Err(error) = written.await {
            tracing::warn!(container = %container.name, %error, "cannot save the exit code of a container");
        }
        container.apply_status(last_status);
        if was_running && container.spec_file.spec.restart == RestartPolicy::Always {
            self.restart(container);
        }
        true
    }

    fn restart(self: &Arc<Self>, container: &Arc<ManagedContainer>) {
        let (manager, name) = (Arc::downgrade(self), container.name.clone());
        spawn_boxed(async move {
            let Some(manager) = manager.upgrade() else {
                return;
            };
            let _lock = manager.container_locks.lock(name.as_str()).await;
            if let Err(error) = Arc::clone(&manager).start(name.clone()).await {
                tracing::warn!(container = %name, %error, "cannot restart a container");
            }
        });
    }
}

/// Watches a container's status until it has exited or is removed.
async fn watch_until_exit(container: Arc<ManagedContainer>, manager: Weak<ContainerManager>) {
    loop {
        receive_statuses(&container).await;
        if container.status().exit_code().is_some() {
            return;
        }
        {
            let Some(manager) = manager.upgrade() else {
                return;
            };
            let _lock = manager.container_locks.lock(container.name.as_str()).await;
            if *container.subscribe_removal().borrow()
                || manager.resolve_lost_shim(&container).await
            {
                return;
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Applies the statuses that the shim sends, until the connection ends.
async fn receive_statuses(container: &ManagedContainer) {
    let Ok(Some(mut reader)) =
        shim_client::subscribe(&container.state_dir, &ShimRequest::WatchStatus).await
    else {
        return;
    };
    while let Ok(Some(frame)) = receive(&mut reader).await {
        match frame.parse() {
            Ok(status) => container.apply_status(status),
            Err(error) => {
                tracing::warn!(container = %container.name, %error, "a shim sent an invalid status");
            }
        }
    }
}
