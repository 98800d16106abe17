//! Keeps the undo of a command away from the next run of Compose, which acts on the ids in its list of the project.
//!
//! The list waits for an undo that is due. An undo that becomes due later is *paused* until that run has ended, and then skips what the run has changed.

use std::sync::Arc;

use arpanet_core::NodeAddr;
use arpanet_core::application::ServingState;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{Command, Commands, POLL_INTERVAL, UNDO_TIMEOUT};
use crate::api::compose::Client;
use crate::docker::labels;
use crate::model::{AnyContainer, Caller};
use crate::transport::{Filters, Hold, LocalLock, Streamed, Tenure, peer_requests};

peer_requests! {
    /// Replies when the receiver undoes no command of a `project`. It begins no undo of an existing command during the `tenure`.
    POST "compose/pause-undo" since BASE: PauseUndo(project: String, holder: NodeAddr, tenure: Tenure) -> Streamed;
}

impl Command {
    pub(super) fn is_paused(&self) -> bool {
        Arc::strong_count(&self.undo_lock) > 1
    }
}

impl Commands {
    /// Waits until a list of a project shows the result of its command. Only the command's own client ends that.
    ///
    /// `can_act` is true for the kind of list on which Compose bases its steps. Returns whether the list begins an `up`, and no deploy is under way.
    pub(in crate::api) async fn prepare_list(
        self: &Arc<Self>,
        project: &str,
        client: Client,
        filters: &Filters,
        can_act: bool,
    ) -> bool {
        if self.note_readiness_list(project, client, filters) || self.end_own(project, client).await
        {
            return false;
        }
        if !can_act {
            self.wait_for_undo(project).await;
            return false;
        }
        let has_turn = self.wait_before_list(project, client).await;
        self.pause_undos(project, client).await;
        self.note_list(project, client);
        has_turn
    }

    async fn wait_for_undo(&self, project: &str) {
        if let Some(command) = self.all().remove(project) {
            self.wait(async move { command.wait_for_undo().await })
                .await;
        }
    }

    /// Sends [`PauseUndo`] to each node that might undo a command, and holds the pauses while the client can act on its list.
    async fn pause_undos(self: &Arc<Self>, project: &str, client: Client) {
        let (site, nodes) = (&self.inventories.site, self.inventories.site.nodes());
        let mut all = Vec::from_iter(nodes.containers());
        all.retain(|known| known.labels().get(labels::PROJECT) == project);
        // Any node can recover a command that has lost its entry node.
        let is_unfinished = all.iter().any(|known| {
            ![ServingState::Running, ServingState::Stopped].contains(&known.state())
                || all.iter().any(|other| known.takes_over_from(*other))
        });
        let callers = all.iter().filter_map(|known| Caller::of(known.labels()));
        let entries = Vec::from_iter(callers.map(|caller| caller.node).chain([site.local.node]));
        let engines = nodes
            .engines()
            .filter(|engine| is_unfinished || entries.contains(&engine.node));
        let requests = engines.map(|engine| {
            let call = |tenure| PauseUndo::with(project, site.local.node, tenure);
            timeout(2 * UNDO_TIMEOUT, Hold::acquire(engine, call))
        });
        let pauses = join_all(Vec::from_iter(requests)).await;
        self.runs.note_activity(client);
        let (commands, project) = (Arc::clone(self), project.to_owned());
        // Read this now: `up` inspects images before its list, and other commands can do so later.
        let can_be_up = self.runs.has_inspected_images(client);
        site.spawn(async move {
            while commands.can_act(&project, client) {
                sleep(POLL_INTERVAL).await;
            }
            if can_be_up {
                commands.announce_idle_run(&project, client).await;
            }
            drop(pauses);
        });
    }

    /// Whether a run of Compose might send a further step. One that only follows logs stays connected, but sends nothing.
    fn can_act(&self, project: &str, client: Client) -> bool {
        self.runs.is_connected(client)
            && match self.of_run(project, client) {
                Some(command) => command.journal.lock().failure.is_none(),
                None => self.runs.is_active(client) || self.runs.is_converging(project, client),
            }
    }

    /// Handles [`PauseUndo`].
    pub(crate) async fn pause_undo(&self, request: PauseUndo) -> Streamed {
        let (site, project, requested) = (&self.inventories.site, &request.project, Instant::now());
        self.wait_for_undo(project).await;
        let command = self.all().remove(project);
        let mut locks = vec![site.mutex(LocalLock::Recovery(project))];
        locks.extend(command.map(|command| Arc::clone(&command.undo_lock)));
        for lock in &locks {
            drop(lock.lock().await);
        }
        site.lend(locks, request.holder, request.tenure, requested)
    }
}
