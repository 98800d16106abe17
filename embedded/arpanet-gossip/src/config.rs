//! Timings and limits of gossip.

use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

/// Timings and limits of gossip. All durations are in milliseconds.
///
/// With the defaults, a failed node is detected in about two seconds, and a process may stall for one second.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct GossipConfig {
    /// The endpoint at which other nodes reach this one. If `None`, they use the source address of its datagrams.
    pub advertise: Option<SocketAddr>,
    /// Interval between probes of a random member (SWIM's protocol period). Must be more than twice
    /// `probe_timeout_ms`.
    pub probe_period_ms: u32,
    /// Timeout of a direct probe, after which three other members probe indirectly. Must exceed the usual round-trip
    /// time.
    pub probe_timeout_ms: u32,
    /// Time in which a suspected member can refute the suspicion before it is declared down.
    pub suspicion_timeout_ms: u32,
    /// Interval between SWIM updates to three random members.
    pub gossip_interval_ms: u32,
    /// Interval between announcements to three known nodes that are not alive.
    pub announce_interval_ms: u32,
    /// Interval between anti-entropy rounds with a random member.
    pub sync_interval_ms: u32,
    /// Time in which a starting node looks for a member to synchronize with, before it continues without one.
    pub initial_sync_timeout_ms: u32,
    /// Time that `register` and `publish` wait for acknowledgements.
    pub publish_timeout_ms: u32,
    /// Time that an admission waits for objections, and then for acknowledgements. Unresponsive members delay an
    /// admission by twice this time.
    pub admission_timeout_ms: u32,
    /// Time that a key rotation waits for acknowledgements. Must exceed the time in which a failure is detected.
    pub key_rotation_timeout_ms: u32,
    /// Time in which a restarted node must republish the next of its earlier records. The remaining ones are removed
    /// afterwards.
    pub republish_timeout_ms: u32,
    /// Age of a tombstone at which its owner replaces all tombstones by an inventory of its live records.
    pub tombstone_lifetime_ms: u32,
    /// Disables key rotation, for clusters in which other components depend on the initial key. Must be equal on all
    /// nodes.
    pub has_fixed_key: bool,
}

impl Default for GossipConfig {
    fn default() -> Self {
        Self {
            advertise: None,
            probe_period_ms: 150,
            probe_timeout_ms: 60,
            suspicion_timeout_ms: 1_500,
            gossip_interval_ms: 100,
            announce_interval_ms: 200,
            sync_interval_ms: 30_000,
            initial_sync_timeout_ms: 1_000,
            publish_timeout_ms: 500,
            admission_timeout_ms: 1_000,
            key_rotation_timeout_ms: 4_000,
            republish_timeout_ms: 2_000,
            tombstone_lifetime_ms: 3_600_000,
            has_fixed_key: false,
        }
    }
}

impl GossipConfig {
    /// Sets the endpoint at which other nodes reach this one.
    #[must_use]
    pub const fn advertise(mut self, endpoint: Option<SocketAddr>) -> Self {
        self.advertise = endpoint;
        self
    }

    /// Disables key rotation.
    #[must_use]
    pub const fn with_fixed_key(mut self, is_fixed: bool) -> Self {
        self.has_fixed_key = is_fixed;
        self
    }

    /// Checks that the timings are consistent.
    ///
    /// # Errors
    /// [`InvalidInput`](ErrorKind::InvalidInput) names the invalid setting.
    pub fn validate(&self) -> Result<()> {
        let invalid = |message: &str| Err(Error::new(ErrorKind::InvalidInput, message));
        if self.probe_timeout_ms == 0
            || self.probe_period_ms <= self.probe_timeout_ms.saturating_mul(2)
        {
            return invalid(
                "probe_period_ms must be more than twice probe_timeout_ms, which must be above 0",
            );
        }
        if self.suspicion_timeout_ms == 0
            || self.gossip_interval_ms == 0
            || self.announce_interval_ms == 0
            || self.sync_interval_ms == 0
            || self.tombstone_lifetime_ms == 0
        {
            return invalid(
                "suspicion_timeout_ms, gossip_interval_ms, announce_interval_ms, sync_interval_ms and tombstone_lifetime_ms must be above 0",
            );
        }
        Ok(())
    }
}

/// Converts a setting to a duration.
pub(crate) const fn ms(setting: u32) -> Duration {
    Duration::from_millis(setting as u64)
}
