//! Reproducible tests with random events.

use std::thread::panicking;

/// Calls `test` for each seed from 1 to `count`. The environment variable `ARPANET_CHAOS=FIRST:COUNT` selects other
/// seeds.
///
/// If the test fails, prints how to reproduce it with `command`.
///
/// # Panics
/// If the test panics or the environment variable is invalid.
pub fn for_each_seed(count: u64, command: &str, mut test: impl FnMut(u64)) {
    let variable = std::env::var("ARPANET_CHAOS").ok();
    let (first, count): (u64, u64) = variable.map_or((1, count), |variable| {
        let range = variable.split_once(':').and_then(|(first, count)| {
            let (first, count) = (first.parse().ok()?, count.parse().ok()?);
            Some((first, count))
        });
        range.unwrap_or_else(|| {
            panic!("ARPANET_CHAOS must have the format FIRST:COUNT, not {variable}")
        })
    });
    for seed in first..first.saturating_add(count) {
        let _replay = ReproduceHint { seed, command };
        test(seed);
    }
}

/// Prints how to reproduce a failed test.
struct ReproduceHint<'a> {
    seed: u64,
    command: &'a str,
}

impl Drop for ReproduceHint<'_> {
    #[allow(clippy::print_stderr, reason = "the test harness captures the output")]
    fn drop(&mut self) {
        if panicking() {
            eprintln!(
                "reproduce with: ARPANET_CHAOS={}:1 {}",
                self.seed, self.command
            );
        }
    }
}
