//! Ends a command: removes what it has set aside, and stores its result.

use futures_util::future::join_all;

use super::journal::Outcome;
use super::{Command, failure, release, undo};
use crate::services::operations::{self, Claimant};

/// Ends a command. A second call does nothing.
pub(super) async fn finish(command: &Command) {
    let nodes = command.nodes();
    if command.journal.lock().can_remove_orphans(&nodes)
        && Box::pin(command.complete_takeover()).await.is_err()
    {
        Box::pin(undo::undo(command)).await;
    }
    Box::pin(conclude(command)).await;
    let mut journal = command.journal.lock();
    journal.is_over = true;
    journal.project_call = None;
    journal.calls.clear();
}

/// Stores the result of a command, and returns its project to the current release after a failure. A second call only waits for the first.
///
/// The command stays open, so that the further requests of its client get the failure.
pub(super) async fn conclude(command: &Command) {
    let (inventories, project) = (&command.inventories, &command.project);
    let _claiming = command.claiming.lock().await;
    let (must_return, mut ownership) = {
        let mut journal = command.journal.lock();
        if journal.is_finished {
            return;
        }
        // A later command that has replaced this one has the next deploy, and undoes both if it fails.
        (
            journal.is_failed_deploy() && !journal.is_over,
            journal.ownership.take(),
        )
    };
    if must_return && ownership.is_none() {
        let turn = operations::wait_for_turn(inventories, project, Claimant::Successor);
        ownership = Box::pin(turn).await.ok();
    }
    let _turn = command.turn.write().await;
    let (mut outcome, stopped, is_failed_deploy) = {
        let mut journal = command.journal.lock();
        journal.is_finished = true;
        (
            journal.outcome(&command.nodes()),
            std::mem::take(&mut journal.stopped),
            journal.is_failed_deploy(),
        )
    };
    // The `up` that has started the rest stores the release for both.
    let has_left_starts = {
        let journal = command.journal.lock();
        (journal.created.iter()).any(|new| !journal.requested.contains(new.key()))
    };
    if outcome == Outcome::Deployed && has_left_starts && command.is_continued() {
        outcome = Outcome::Other;
    }
    let removals = stopped.values().map(|own| undo::discard(command, own));
    join_all(Vec::from_iter(removals)).await;
    Box::pin(release::store(command, outcome)).await;
    if is_failed_deploy {
        Box::pin(failure::store(command)).await;
    }
    if is_failed_deploy && ownership.is_some() && !command.journal.lock().is_over {
        // If a later `up` has taken over, the project must not return, even though that `up` has stored no release yet.
        let is_interrupted = command.journal.lock().is_interrupted;
        if !(is_interrupted && command.is_continued()) {
            Box::pin(failure::return_to_release(command)).await;
        }
        note_undone_runs(command);
    }
    let callers = Vec::from_iter(
        command
            .journal
            .lock()
            .calls
            .values()
            .map(|call| call.caller.clone()),
    );
    for caller in callers {
        operations::end(inventories, project, &caller).await;
    }
}

/// A client that was only slow must not continue its deploy after the undo, because it would report a success.
fn note_undone_runs(command: &Command) {
    let journal = command.journal.lock();
    if let Some(error) = journal.failure.as_ref().filter(|_| journal.is_interrupted) {
        for client in journal
            .calls
            .keys()
            .filter(|client| client.trace_id().is_some())
        {
            journal.runs.undone.insert(*client, error.clone());
        }
    }
}
