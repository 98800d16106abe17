//! Decides when, and on which node, the certificate of a host name is ordered again. Times are seconds since 1970. Without I/O.
//!
//! Let's Encrypt accepts five failed validations of a name, and then one more each 12 minutes. It suspends a name after about a
//! thousand failures in a row. Blind retries would use that up before the user has corrected the name's addresses. So they leave one
//! validation for the moment at which these addresses change.
//!
//! It also accepts 300 orders of an account, and then one more each 36 s. The retries of all names share a [`Queue`], which leaves
//! half of that rate for new names. Renewals do not count.

use std::collections::BTreeSet;
use std::net::IpAddr;

use arpanet_client::https::HttpsError;
use arpanet_core::{Error, NodeAddr};
use serde::{Deserialize, Serialize};

const MINUTE: u64 = 60;
const VALIDATION_BURST: u64 = 5;
const VALIDATION_INTERVAL: u64 = 12 * MINUTE;
/// The pauses after the first failures.
const FIRST_PAUSES: [u64; 3] = [10, 30, 80];
const PAUSE_AFTER_VALIDATION: u64 = 15 * MINUTE;
const PAUSE_AFTER_OUTAGE: u64 = 2 * MINUTE;
/// After a day of failed validations, the pause is long enough for a name that stays wrong for a year.
const FAILURES_OF_A_DAY: usize = 100;
const LONGEST_PAUSE: u64 = 8 * 60 * MINUTE;
/// The number of changes of a name's addresses that cause an order. The addresses of a CDN or a load balancer keep changing.
const MAX_ADDRESS_CHANGES: usize = 4;
/// The time between two retries of all names.
const QUEUE_INTERVAL: u64 = 72;
/// The number of names that can be in their [`FIRST_PAUSES`] at once.
const MAX_QUICK_RETRIES: u64 = 10;
/// Limits the `Retry-After` of an issuer. Let's Encrypt counts duplicates for a week.
const MAX_RETRY_AFTER: u64 = 7 * 24 * 60 * MINUTE;
/// An order that takes longer has failed.
pub(crate) const ORDER_SECONDS: u64 = 2 * MINUTE;
/// The same for the challenge DNS-01. Some providers need a quarter of an hour to publish a record.
pub(crate) const DNS_ORDER_SECONDS: u64 = 30 * MINUTE;

/// The step at which an order has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// This node has not reached the issuer, or the issuer has failed. Another node might succeed.
    Connection,
    /// The issuer has refused a request.
    Request,
    /// The issuer has not found the answer to its challenge.
    Validation,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) stage: Stage,
    pub(crate) error: HttpsError,
    /// The time of the issuer's `Retry-After`.
    pub(crate) retry_after: Option<u64>,
}

impl Failure {
    /// `detail` is the text of another program.
    pub(crate) fn new(stage: Stage, cause: &str, detail: &str, hint: &str) -> Self {
        let message = format!("{cause} ({})", Error::sanitize(detail));
        Self {
            stage,
            error: HttpsError::new(message, hint.to_owned()),
            retry_after: None,
        }
    }
}

/// The planned retries of the other host names. The default is empty, and delays nothing.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    /// Sorted.
    times: Vec<u64>,
    /// The orders of one retry. With a DNS provider, it tries two challenges.
    orders: u64,
}

impl Queue {
    pub(crate) fn new<'a>(others: impl Iterator<Item = &'a Attempts>, orders: u64) -> Self {
        let mut times = Vec::from_iter(others.map(|it| it.planned));
        times.sort_unstable();
        Self { times, orders }
    }

    fn has_room_for_quick_retry(&self, now: u64) -> bool {
        let near = (self.times.iter()).filter(|time| time.abs_diff(now) <= 2 * MINUTE);
        near.count() as u64 * self.orders < MAX_QUICK_RETRIES
    }

    /// Returns the first time from `earliest` on that keeps its distance from all others.
    fn free_time(&self, earliest: u64) -> u64 {
        let (mut time, distance) = (earliest, QUEUE_INTERVAL * self.orders);
        for other in &self.times {
            if other.abs_diff(time) < distance {
                time = other + distance;
            }
        }
        time
    }
}

/// The orders of one host name since its last certificate. All nodes store it, so a restart or another node keeps the pauses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Attempts {
    /// The node of the order that is under way, and the time [`ORDER_SECONDS`] before its latest end.
    running: Option<(NodeAddr, u64)>,
    /// The failures since the last change of the addresses.
    failures: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    history: Option<History>,
    /// Selects the node of the next order.
    connection_failures: usize,
    /// The time of the next order if nothing changes.
    planned: u64,
    retry_after: u64,
    /// The time at which the issuer would again accept [`VALIDATION_BURST`] failures.
    refilled: u64,
    /// Whether the last order has tried both challenges. The next one then needs two validations.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_tried_both: bool,
    /// The addresses of the host name at the last order.
    addresses: BTreeSet<IpAddr>,
    pub(crate) error: Option<HttpsError>,
}

/// The part of [`Attempts`] that no change of the addresses resets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct History {
    first_failure: u64,
    failures: usize,
    address_changes: usize,
}

impl Attempts {
    /// Returns the seconds since the first failure.
    pub(crate) fn failing_time(&self, now: u64) -> u64 {
        (self.history).map_or(0, |history| now.saturating_sub(history.first_failure))
    }

    /// Returns the first time at which the issuer's limits allow an order.
    fn earliest(&self) -> u64 {
        let needed = 1 + u64::from(self.has_tried_both);
        let burst = (VALIDATION_BURST - needed) * VALIDATION_INTERVAL;
        self.retry_after.max(self.refilled.saturating_sub(burst))
    }

    pub(crate) fn next_order(&self) -> u64 {
        self.planned.max(self.earliest())
    }

    /// Whether this node may order now, if the order [is due](Self::is_due). `nodes` are the live nodes that can order, sorted.
    pub(crate) fn is_turn_of(&self, node: NodeAddr, nodes: &[NodeAddr], now: u64) -> bool {
        let is_elsewhere = |(other, since): (NodeAddr, u64)| {
            other != node && nodes.contains(&other) && now <= since + ORDER_SECONDS
        };
        nodes.iter().cycle().nth(self.connection_failures) == Some(&node)
            && !self.running.is_some_and(is_elsewhere)
            && now >= self.earliest()
    }

    /// `addresses` are those of the host name now, or `None` if they are unknown.
    pub(crate) fn is_due(&self, addresses: Option<&BTreeSet<IpAddr>>, now: u64) -> bool {
        now >= self.planned || addresses.is_some_and(|all| self.might_be_corrected(all))
    }

    fn might_be_corrected(&self, addresses: &BTreeSet<IpAddr>) -> bool {
        !addresses.is_empty()
            && *addresses != self.addresses
            && (self.history).is_none_or(|it| it.address_changes < MAX_ADDRESS_CHANGES)
    }

    pub(crate) fn begin(&mut self, node: NodeAddr, addresses: BTreeSet<IpAddr>, now: u64) {
        if self.might_be_corrected(&addresses) {
            // The issuer's resolver can still have the earlier addresses, so quick retries help again.
            self.failures = 0;
            self.addresses = addresses;
            if let Some(history) = &mut self.history {
                history.address_changes += 1;
            }
        }
        self.running = Some((node, now));
        self.has_tried_both = false;
    }

    /// Keeps other nodes from ordering for the time of a DNS challenge.
    pub(crate) const fn begin_dns_challenge(&mut self, node: NodeAddr, now: u64) {
        self.running = Some((node, now + DNS_ORDER_SECONDS));
    }

    /// Returns one failure for both challenges of an exact name, and counts the second one.
    pub(crate) fn combine(&mut self, mut http: Failure, dns: &Failure, now: u64) -> Failure {
        self.has_tried_both = true;
        if dns.stage == Stage::Validation {
            self.count_failed_validation(now);
        }
        http.error.message += &format!(", and {}", dns.error.message);
        http.error.hint += &format!("; for the DNS challenge, {}", dns.error.hint);
        http.retry_after = http.retry_after.max(dns.retry_after);
        http
    }

    fn count_failed_validation(&mut self, now: u64) {
        self.refilled = self.refilled.max(now) + VALIDATION_INTERVAL;
    }

    pub(crate) fn fail(&mut self, failure: Failure, queue: &Queue, now: u64) {
        let history = self.history.get_or_insert(History {
            first_failure: now,
            failures: self.failures,
            address_changes: 0,
        });
        if failure.stage != Stage::Connection {
            history.failures += 1;
            if !queue.has_room_for_quick_retry(now) {
                self.failures = self.failures.max(FIRST_PAUSES.len());
            }
        }
        self.planned = match (FIRST_PAUSES.get(self.failures), failure.stage) {
            (Some(pause), _) => now + pause,
            (None, Stage::Connection) => now + PAUSE_AFTER_OUTAGE,
            _ if history.failures <= FAILURES_OF_A_DAY => {
                queue.free_time(now + PAUSE_AFTER_VALIDATION)
            }
            _ => queue.free_time(now + LONGEST_PAUSE),
        };
        match failure.stage {
            Stage::Connection => self.connection_failures += 1,
            Stage::Request => {}
            Stage::Validation => self.count_failed_validation(now),
        }
        self.retry_after = failure
            .retry_after
            .unwrap_or_default()
            .min(now + MAX_RETRY_AFTER);
        (self.running, self.error) = (None, Some(failure.error));
        self.failures += 1;
    }

    /// Lets the next order begin as soon as the issuer's limits allow that.
    pub(crate) const fn hurry(&mut self) {
        self.planned = 0;
    }
}

#[cfg(test)]
mod tests;
