//! Wakes the background tasks when the cluster or its secrets have changed, so that an idle node does not poll.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{BoxStream, Fuse};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::context::{Context, View};

/// The longest pause of a task that waits for no timer of its own. No event shows that the clock has jumped.
pub(crate) const MAX_PAUSE: Duration = Duration::from_secs(60);
/// The least time between two views of a task.
const VIEW_INTERVAL: Duration = Duration::from_millis(100);
/// The applications of a large cluster are costly to compute, so the other nodes read them less often than the leader.
const FOLLOWER_INTERVAL: Duration = Duration::from_secs(3);

/// The changes that one task has not handled yet. A cancelled call loses none.
pub(crate) struct Changes<'a> {
    context: &'a Context,
    cluster: Fuse<BoxStream<'static, ()>>,
    secrets: watch::Receiver<u64>,
    last_view: Instant,
}

impl<'a> Changes<'a> {
    /// The present state counts as the first change.
    pub(crate) fn new(context: &'a Context) -> Self {
        let mut secrets = context.secrets.subscribe();
        secrets.mark_changed();
        Self {
            context,
            cluster: context.cluster.plumbing().changes().fuse(),
            secrets,
            last_view: Instant::now(),
        }
    }

    /// Waits for a change. Until the cluster has had a URL, only the secrets count.
    pub(crate) async fn wait(&mut self) {
        let has_had_url = self.context.state().account_key.is_some();
        tokio::select! {
            _ = self.secrets.changed() => {}
            Some(()) = self.cluster.next(), if has_had_url => {}
        }
    }

    /// Waits until a condition holds. It checks that after each change, but at most once in each `interval`.
    pub(crate) async fn wait_until(&mut self, interval: Duration, condition: impl Fn() -> bool) {
        while !condition() {
            sleep(interval).await;
            self.wait().await;
        }
    }

    /// Returns a view after a change, or after `pause` without one.
    pub(crate) async fn next_view(&mut self, pause: Duration) -> View {
        loop {
            let deadline = Instant::now() + pause;
            sleep_until(self.last_view + VIEW_INTERVAL).await;
            if !self.context.was_leader() {
                let mut secrets = self.secrets.clone();
                let _ = timeout_at(self.last_view + FOLLOWER_INTERVAL, secrets.changed()).await;
            }
            let _ = timeout_at(deadline, self.wait()).await;
            self.last_view = Instant::now();
            if let Some(view) = self.context.view() {
                return view;
            }
        }
    }
}
