//! Exponential backoff for retries.

use std::time::Duration;

use tokio::time::Instant;

const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Returns the delay before a retry. It doubles with each failure, up to [`MAX_BACKOFF`].
///
/// Jitter takes off up to half of the delay, so that clients don't reconnect to a new leader at the same time. `random`
/// is from 0 to 1.
pub(crate) fn backoff(failures: u32, random: f64) -> Duration {
    let max_delay = MIN_BACKOFF
        .saturating_mul(1 << failures.saturating_sub(1).min(16))
        .min(MAX_BACKOFF);
    max_delay.mul_f64(1.0 - random.clamp(0.0, 1.0) / 2.0)
}

/// Retries of an operation with a time limit.
pub(crate) struct Retries {
    pub(crate) deadline: Instant,
    pub(crate) failures: u32,
}

impl Retries {
    pub(crate) fn within(timeout: Duration) -> Self {
        Self {
            deadline: Instant::now() + timeout,
            failures: 0,
        }
    }

    /// Waits until the next attempt. Returns false at once if that would be after the deadline.
    pub(crate) async fn wait(&mut self) -> bool {
        self.failures += 1;
        let retry_at = Instant::now() + backoff(self.failures, rand::random());
        if retry_at >= self.deadline {
            return false;
        }
        tokio::time::sleep_until(retry_at).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_its_maximum_with_jitter() {
        let mut last = Duration::ZERO;
        for failures in 1..50 {
            let max_delay = backoff(failures, 0.0);
            assert!(max_delay >= last && max_delay <= MAX_BACKOFF);
            assert_eq!(backoff(failures, 1.0), max_delay / 2);
            last = max_delay;
        }
        assert_eq!(last, MAX_BACKOFF);
    }
}
