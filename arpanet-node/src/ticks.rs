//! Lets the periodic checks of a node share their wake-ups, which cost more than most checks.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tokio::time::sleep;

/// Waits for at most `interval`, until its next multiple on a clock that all callers share.
pub(crate) async fn next_tick(interval: Duration) {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    sleep(time_to_next_multiple(START.elapsed(), interval)).await;
}

fn time_to_next_multiple(elapsed: Duration, interval: Duration) -> Duration {
    interval - Duration::from_nanos_u128(elapsed.as_nanos() % interval.as_nanos())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_that_begin_at_different_times_end_together() {
        let end = |start, interval| {
            let [start, interval] = [start, interval].map(Duration::from_millis);
            (start + time_to_next_multiple(start, interval)).as_millis()
        };
        assert_eq!(
            [end(9_300, 1_000), end(8_001, 2_000), end(5_000, 5_000)],
            [10_000; 3]
        );
    }
}
