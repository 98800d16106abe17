//! Runs the health checks of this host's containers, with limited concurrency.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::health::ProbeId;
use crate::cluster::node::NodeContext;
use crate::health::ProbeRequest;
use crate::random::SeededRng;
use crate::task::{JoinSetExt, spawn_boxed};
use crate::{Prober, Result};

/// Probes that run at the same time. Further ones wait until one has finished.
const MAX_CONCURRENT_PROBES: usize = 64;

/// Time that a starting node waits for the first results. Healthy containers stay in lookups if their checks pass within it.
const FIRST_RESULTS_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the probes that the view's scheduler selects.
#[derive(Debug)]
pub(crate) struct CheckRunner {
    node: Arc<NodeContext>,
    prober: Option<Arc<dyn Prober>>,
    /// Seed of the jitter of the probes.
    rng_seed: u64,
    /// Wakes the task when the set of checks changes.
    checks_changed: Arc<Notify>,
    /// Notified when a probe has finished.
    probe_finished: Notify,
}

impl CheckRunner {
    pub(super) fn new(
        node: Arc<NodeContext>,
        prober: Option<Arc<dyn Prober>>,
        rng_seed: u64,
    ) -> Self {
        Self {
            node,
            prober,
            rng_seed,
            checks_changed: Arc::default(),
            probe_finished: Notify::new(),
        }
    }

    /// Starts the task that runs the checks. Dropping the handle stops it.
    pub(crate) fn spawn(self: &Arc<Self>) -> AbortOnDropHandle<()> {
        let task = run_checks(Arc::downgrade(self), Arc::clone(&self.checks_changed));
        AbortOnDropHandle::new(spawn_boxed(task))
    }

    /// Must be called after the set of checks has changed.
    pub(super) fn wake(&self) {
        self.checks_changed.notify_one();
    }

    /// Waits for the first result of each check, for a limited time.
    ///
    /// Containers that an earlier process of this node has attached should not leave lookups because of a restart.
    pub(super) async fn wait_for_first_results(&self) {
        let all = async {
            loop {
                let finished = self.probe_finished.notified();
                if self.node.view().checks.all_have_results() {
                    return;
                }
                finished.await;
            }
        };
        if timeout(FIRST_RESULTS_TIMEOUT, all).await.is_err() {
            tracing::debug!("some health checks have not finished yet");
        }
    }

    /// Records finished probes and starts the ones that are due. Returns when to call it again, unless something changes
    /// before.
    fn process_checks(
        &self,
        probes: &mut RunningProbes,
        mut finished: Option<JoinedProbe>,
        rng: &mut SeededRng,
    ) -> Option<Instant> {
        let mut status_changed = false;
        let mut has_results = false;
        let next_due = {
            let mut view = self.node.view();
            let now = Instant::now();
            while let Some(next) = finished.take().or_else(|| probes.tasks.try_join_next()) {
                if let Some((probe_id, result)) = probes.finish(next) {
                    has_results = true;
                    let jitter = rng.fraction();
                    status_changed |= view.checks.record_result(probe_id, now, result, jitter);
                }
            }
            probes.cancel_unless(|probe_id| view.checks.is_pending(probe_id));
            for (probe_id, request) in view.checks.take_due(now, probes.free_slots()) {
                probes.start(self, probe_id, request);
            }
            // Without a free slot, the next probe starts when a running one finishes.
            let has_room = probes.free_slots() > 0;
            view.checks.next_due().filter(|_| has_room)
        };
        if has_results {
            self.probe_finished.notify_waiters();
        }
        if status_changed {
            self.node.wake_reconciler.notify_one();
        }
        next_due
    }
}

/// The running probes.
#[derive(Default)]
struct RunningProbes {
    tasks: JoinSet<(ProbeId, Result<(), String>)>,
    handles: BTreeMap<ProbeId, AbortHandle>,
}

impl RunningProbes {
    pub(crate) fn start(&mut self, runner: &CheckRunner, probe_id: ProbeId, request: ProbeRequest) {
        let result = request.run(runner.prober.clone(), runner.node.runtime.clone());
        let task = self
            .tasks
            .spawn_boxed(async move { (probe_id, result.await) });
        self.handles.insert(probe_id, task);
    }

    fn free_slots(&self) -> usize {
        MAX_CONCURRENT_PROBES.saturating_sub(self.handles.len())
    }

    /// Cancels the probes for which `is_pending` is false.
    fn cancel_unless(&mut self, is_pending: impl Fn(ProbeId) -> bool) {
        self.handles.retain(|probe_id, task| {
            let is_needed = is_pending(*probe_id);
            if !is_needed {
                task.abort();
            }
            is_needed
        });
    }

    /// Returns the result of a finished probe, or `None` if it had been cancelled.
    pub(crate) fn finish(
        &mut self,
        finished: JoinedProbe,
    ) -> Option<(ProbeId, Result<(), String>)> {
        let result = match finished {
            Ok(result) => result,
            Err(error) => {
                let mut handles = self.handles.iter();
                let (probe_id, _) = handles.find(|(_, task)| task.id() == error.id())?;
                (*probe_id, Err("the probe failed unexpectedly".to_owned()))
            }
        };
        self.handles.remove(&result.0);
        Some(result)
    }
}

pub(crate) type JoinedProbe = Result<(ProbeId, Result<(), String>), JoinError>;

/// Runs until the node is dropped. The task does not keep the node alive.
async fn run_checks(runner: Weak<CheckRunner>, changed: Arc<Notify>) {
    let Some(seed) = runner.upgrade().map(|runner| runner.rng_seed) else {
        return;
    };
    let mut rng = SeededRng::new(seed);
    let mut probes = RunningProbes::default();
    let mut finished: Option<JoinedProbe> = None;
    loop {
        let next_due = {
            let Some(runner) = runner.upgrade() else {
                return;
            };
            runner.process_checks(&mut probes, finished.take(), &mut rng)
        };
        let until_due = async {
            match next_due {
                Some(next_due) => sleep_until(next_due).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = changed.notified() => {}
            () = until_due => {}
            Some(next) = probes.tasks.join_next() => finished = Some(next),
        }
    }
}
