//! Aligns periodic timers, so that those with related intervals share one wake-up.

use std::time::Duration;

/// Times at whole multiples of an interval since the start of a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimerGrid {
    pub(crate) started_at: Duration,
}

impl TimerGrid {
    /// Returns the first multiple of `interval` after `now`.
    pub(crate) fn next(self, now: Duration, interval: Duration) -> Duration {
        let elapsed = now.saturating_sub(self.started_at).as_nanos();
        let delay = elapsed.checked_rem(interval.as_nanos()).unwrap_or(0);
        now + interval - Duration::from_nanos(delay as u64)
    }
}
