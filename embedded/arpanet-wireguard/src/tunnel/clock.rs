//! The clock of the protocol's timers.

use std::ops::Add;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// A point in time on the kernel's boot clock, which continues while the machine is suspended.
///
/// `std::time::Instant` stops during a suspend. A session would then seem valid here after the peer has deleted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct BootInstant(Duration);

impl BootInstant {
    pub(super) fn now() -> Self {
        Self(read(ClockId::CLOCK_BOOTTIME))
    }

    /// Returns the time since the machine was started, including suspends.
    pub(super) const fn since_boot(self) -> Duration {
        self.0
    }

    /// Returns the time since `earlier`, or zero if it is later.
    pub(super) const fn saturating_duration_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for BootInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }
}

/// Returns the total time for which the machine has been suspended since it was started.
pub(super) fn time_suspended() -> Duration {
    // With this order of reads, a delay between them makes the result smaller, never larger.
    let boot = read(ClockId::CLOCK_BOOTTIME);
    boot.saturating_sub(read(ClockId::CLOCK_MONOTONIC))
}

fn read(clock: ClockId) -> Duration {
    // All supported versions of Linux have both clocks.
    clock_gettime(clock).map_or(Duration::ZERO, Duration::from)
}
