//! Tests the undo log with a model of a host: after any sequence of events, undoing all changes restores the host.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use arpanet_core::{ErrorKind, Result};
use async_trait::async_trait;
use proptest::prelude::*;
use tempfile::TempDir;

use super::change::RecordedChange;
use super::change_target::ChangeTarget;
use super::{Savepoint, UndoLog};
use crate::error::backend_error;
use crate::{Rule, RuleAction};

/// A host that has only rules. Applying or undoing a change can fail.
#[derive(Debug, Clone)]
struct ModelHost {
    /// The priorities of the rules.
    rules: Arc<Mutex<BTreeSet<u32>>>,
    /// The number of changes before one fails, and whether that change takes effect nevertheless.
    failing_apply: Arc<Mutex<Option<(u32, bool)>>>,
    failing_undo: Arc<Mutex<Option<u32>>>,
    undone: Arc<Mutex<Vec<RecordedChange>>>,
    directory: Arc<TempDir>,
}

impl ModelHost {
    fn new() -> Self {
        Self {
            rules: Arc::default(),
            failing_apply: Arc::default(),
            failing_undo: Arc::default(),
            undone: Arc::default(),
            directory: Arc::new(tempfile::tempdir().unwrap()),
        }
    }

    fn open_log(&self, boot: &str) -> UndoLog {
        let path = self.directory.path().join("undo-log");
        UndoLog::with_host(&path, Box::new(self.clone()), &boot.into()).unwrap()
    }

    fn rules(&self) -> BTreeSet<u32> {
        self.rules.lock().unwrap().clone()
    }
}

#[async_trait]
impl ChangeTarget for ModelHost {
    async fn is_in_effect(&self, change: &RecordedChange) -> Result<bool> {
        Ok(self.rules().contains(&priority(change)))
    }

    async fn check_conflicts(&self, _: &RecordedChange) -> Result<()> {
        Ok(())
    }

    async fn apply(&self, change: &RecordedChange) -> Result<()> {
        let mut failing = self.failing_apply.lock().unwrap();
        if *failing != Some((0, false)) {
            self.rules.lock().unwrap().insert(priority(change));
        }
        match &mut *failing {
            Some((0, _)) => return Err(backend_error("apply", ErrorKind::Internal, "simulated")),
            Some((remaining, _)) => *remaining -= 1,
            None => {}
        }
        Ok(())
    }

    async fn undo(&self, change: &RecordedChange) -> Result<()> {
        if *self.failing_undo.lock().unwrap() == Some(priority(change)) {
            return Err(backend_error("undo", ErrorKind::Internal, "simulated"));
        }
        self.rules.lock().unwrap().remove(&priority(change));
        self.undone.lock().unwrap().push(change.clone());
        Ok(())
    }
}

fn add_rule(priority: u32) -> RecordedChange {
    RecordedChange::AddRule(Rule::new(priority, RuleAction::Prohibit))
}

fn priority(change: &RecordedChange) -> u32 {
    match change {
        RecordedChange::AddRule(rule) => rule.priority,
        other => unreachable!("{other}"),
    }
}

#[derive(Debug, Clone)]
enum ModelEvent {
    Apply(Vec<RecordedChange>),
    ApplyFailing(Vec<RecordedChange>, (u32, bool)),
    ApplyThenRollBack(Vec<RecordedChange>),
    /// Adds and removes a rule with this priority.
    ApplyThenUndo(u32),
    Kill,
}

fn any_event() -> impl Strategy<Value = ModelEvent> {
    let changes = || proptest::collection::vec((0_u32..12).prop_map(add_rule), 1..4);
    prop_oneof![
        4 => changes().prop_map(ModelEvent::Apply),
        2 => (changes(), (0_u32..4, any::<bool>())).prop_map(|(changes, at)| ModelEvent::ApplyFailing(changes, at)),
        2 => changes().prop_map(ModelEvent::ApplyThenRollBack),
        1 => (0_u32..6).prop_map(ModelEvent::ApplyThenUndo),
        1 => Just(ModelEvent::Kill),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]
    #[test]
    fn undo_all_restores_the_host(initial_state in proptest::collection::btree_set(0_u32..12, 0..5), events in proptest::collection::vec(any_event(), 1..8)) {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
            let model = ModelHost::new();
            *model.rules.lock().unwrap() = initial_state.clone();
            let mut log = model.open_log("boot");
            for event in events {
                let (before, active_before) = (model.rules(), log.active_changes().await);
                match event {
                    ModelEvent::Apply(changes) => log.apply_all(changes).await.unwrap(),
                    ModelEvent::ApplyFailing(changes, at) => {
                        *model.failing_apply.lock().unwrap() = Some(at);
                        let failed = log.apply_all(changes).await.is_err();
                        *model.failing_apply.lock().unwrap() = None;
                        if failed {
                            assert_eq!(model.rules(), before);
                        }
                    }
                    ModelEvent::ApplyThenRollBack(changes) => {
                        let savepoint = log.savepoint().await;
                        log.apply_all(changes).await.unwrap();
                        log.roll_back(savepoint).await.unwrap();
                        assert_eq!(log.active_changes().await, active_before);
                    }
                    ModelEvent::ApplyThenUndo(priority) => {
                        let change = add_rule(priority);
                        log.apply(change.clone()).await.unwrap();
                        log.undo(&change).await.unwrap();
                        assert!(!log.active_changes().await.contains(&change));
                    }
                    ModelEvent::Kill => {
                        drop(log);
                        log = model.open_log("boot");
                        assert_eq!(log.active_changes().await, active_before);
                    }
                }
            }
            let active = log.active_changes().await;
            model.undone.lock().unwrap().clear();
            log.undo_all().await.unwrap();
            assert!(model.undone.lock().unwrap().iter().eq(active.iter().rev()));
            assert_eq!(model.rules(), initial_state);
            assert_eq!(std::fs::metadata(model.directory.path().join("undo-log")).unwrap().len(), 0);
            log.undo_all().await.unwrap();
            assert_eq!(model.rules(), initial_state);
        });
    }
}

#[tokio::test]
async fn keeps_a_change_whose_undo_fails_and_undoes_the_others() {
    let model = ModelHost::new();
    let log = model.open_log("boot");
    log.apply_all((1..=3).map(add_rule)).await.unwrap();
    *model.failing_undo.lock().unwrap() = Some(2);
    let error = log.undo_all().await.unwrap_err();
    assert!(
        error.to_string().contains("2: from all prohibit"),
        "{error}"
    );
    assert_eq!(model.rules(), [2].into());
    drop(log);
    *model.failing_undo.lock().unwrap() = None;
    let log = model.open_log("boot");
    assert_eq!(log.active_changes().await, [add_rule(2)]);
    log.undo_all().await.unwrap();
    assert!(model.rules().is_empty());
}

#[tokio::test]
async fn undoes_nothing_after_a_reboot() {
    let model = ModelHost::new();
    let log = model.open_log("boot 1");
    log.apply(add_rule(1)).await.unwrap();
    drop(log);
    // In the next boot, others have added the same rule.
    let log = model.open_log("boot 2");
    assert_eq!(log.active_changes().await, []);
    log.undo_all().await.unwrap();
    assert_eq!(model.rules(), [1].into());
}

#[tokio::test]
async fn syncs_once_for_many_changes_and_never_for_their_undo() {
    let model = ModelHost::new();
    let log = model.open_log("boot");
    let syncs = async || log.state.lock().await.file.sync_count;
    let changes = || (1..=200).map(add_rule);
    log.apply_all(changes()).await.unwrap();
    assert_eq!(syncs().await, 1);
    for change in changes().take(100) {
        log.undo(&change).await.unwrap();
    }
    assert_eq!(syncs().await, 1);
    // A new process knows which changes are undone.
    drop(log);
    let log = model.open_log("boot");
    assert_eq!(log.active_changes().await.len(), 100);
    log.undo_all().await.unwrap();
    assert_eq!(log.state.lock().await.file.sync_count, 0);
    assert!(model.rules().is_empty());
}

#[test]
fn stays_consistent_when_apply_is_cancelled() {
    // With one blocking thread, a write cannot end before the cancellation, and has dropped the log's file before the next write starts.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime
        .max_blocking_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let (unblock, blocked) = std::sync::mpsc::channel::<()>();
    runtime.spawn_blocking(move || blocked.recv());
    runtime.block_on(async {
        let model = ModelHost::new();
        let log = model.open_log("boot");
        let changes = [1, 2].map(add_rule);
        let mut apply = Box::pin(log.apply(changes[0].clone()));
        // Polls until the write has been queued.
        assert!(futures_util::poll!(&mut apply).is_pending());
        drop((apply, unblock));
        assert!(model.rules().is_empty());
        // The change is in the log but not applied. Applying it now must not add another record.
        log.apply_all(changes.clone()).await.unwrap();
        assert_eq!(log.active_changes().await, changes);
        drop(log);
        let log = model.open_log("boot");
        assert_eq!(log.active_changes().await, changes);
        log.undo_all().await.unwrap();
        assert!(model.rules().is_empty());
    });
}

#[tokio::test]
async fn later_savepoints_are_greater() {
    let log = ModelHost::new().open_log("boot");
    let start = log.savepoint().await;
    log.apply(add_rule(1)).await.unwrap();
    assert!(start < log.savepoint().await && Savepoint(0) < start);
}
