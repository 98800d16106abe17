//! Counts requests by time, and decides whether a URL fails. Without I/O. Times are seconds since 1970.

use std::collections::BTreeMap;

use arpanet_core::deployment::{HttpRequest, RequestSummary};
use serde::{Deserialize, Serialize};

const MINUTE: u64 = 60;
pub(super) const HOUR: u64 = 60 * MINUTE;
/// The resolution and the length of the recent counts.
const SLOT: u64 = 10;
const RECENT: u64 = 3 * MINUTE;
/// Fewer errors are no problem, even on a site without other requests.
const MIN_FAILURES: u64 = 5;
/// The latest responses are those of this time, or of the last slots that have this number together.
const LATEST_SECONDS: u64 = 30;
const LATEST_RESPONSES: u64 = 20;
/// Bucket 0 ends at this duration, and four buckets double it.
const SHORTEST_MS: f64 = 0.125;
const BUCKETS_PER_DOUBLING: f64 = 4.0;

/// Some requests. The counts of several nodes can be added.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestCounts {
    /// The numbers of the statuses 1xx to 5xx. Higher ones count as 5xx.
    pub by_class: [u64; 5],
    /// The sum of the durations, without those of WebSockets.
    pub seconds: f64,
    by_bucket: BTreeMap<u8, u64>,
    /// The server errors and the service's other responses, while it had a running container.
    failures: u64,
    successes: u64,
}

fn end_of_bucket_ms(bucket: f64) -> f64 {
    SHORTEST_MS * (bucket / BUCKETS_PER_DOUBLING).exp2()
}

impl RequestCounts {
    pub(super) fn count(&mut self, request: &HttpRequest) {
        self.by_class[usize::from(request.status / 100).clamp(1, 5) - 1] += 1;
        if !request.was_stopped {
            self.failures += u64::from(request.status >= 500);
            // A redirect of the proxy, or a client that gives up, says nothing about the service.
            self.successes += u64::from(request.status < 499 && request.error.is_none());
        }
        // The request of a WebSocket lasts as long as its connection. An aborted response has no duration.
        if request.status != 101 && request.duration_ms > 0.0 {
            let bucket = (request.duration_ms / SHORTEST_MS).log2() * BUCKETS_PER_DOUBLING;
            *self.by_bucket.entry(bucket.ceil() as u8).or_default() += 1;
            self.seconds += request.duration_ms / 1e3;
        }
    }

    fn add(&mut self, other: &Self) {
        for (sum, count) in self.by_class.iter_mut().zip(other.by_class) {
            *sum += count;
        }
        for (bucket, count) in &other.by_bucket {
            *self.by_bucket.entry(*bucket).or_default() += count;
        }
        self.seconds += other.seconds;
        self.failures += other.failures;
        self.successes += other.successes;
    }

    /// Returns the ends of buckets in seconds, each with the number of its durations. They double from 1 ms to 33 s, and the last one is `f64::MAX`.
    #[must_use]
    pub fn histogram(&self) -> Vec<(f64, u64)> {
        let ends = (0..16).map(|power| f64::from(1 << power) / 1e3);
        let mut histogram = Vec::from_iter(ends.chain([f64::MAX]).map(|end| (end, 0)));
        for (bucket, count) in &self.by_bucket {
            let power = end_of_bucket_ms(f64::from(*bucket)).log2().ceil() as usize;
            histogram[power.min(16)].1 += count;
        }
        histogram
    }

    fn summarize(&self, start: u64, seconds: u64) -> RequestSummary {
        let rank = (self.by_bucket.values().sum::<u64>() * 95).div_ceil(100);
        let mut seen = 0;
        let percentile = self.by_bucket.iter().find(|(_, count)| {
            seen += **count;
            seen >= rank
        });
        let mut summary = RequestSummary::default();
        (summary.start, summary.seconds) = (start, seconds);
        (summary.requests, summary.server_errors) = (self.by_class.iter().sum(), self.by_class[4]);
        summary.p95_ms = percentile.map(|(bucket, _)| end_of_bucket_ms(f64::from(*bucket) - 0.5));
        summary
    }

    const fn mostly_fails(&self) -> bool {
        self.failures > self.successes
    }
}

/// Counts by the start of their period.
type Series = BTreeMap<u64, RequestCounts>;

fn add_series(sum: &mut Series, other: &Series) {
    for (start, counts) in other {
        sum.entry(*start).or_default().add(counts);
    }
}

/// The requests of one service in the last hour.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct History {
    minutes: Series,
    slots_by_url: BTreeMap<String, Series>,
}

impl History {
    pub(super) fn count(&mut self, request: &HttpRequest, now: u64) {
        let time = super::seconds(request.time);
        let count = |series: &mut Series, length: u64| {
            let counts = series.entry(time - time % length).or_default();
            counts.count(request);
        };
        if time + HOUR > now {
            count(&mut self.minutes, MINUTE);
        }
        if time + RECENT > now {
            let slots = self.slots_by_url.entry(request.url.clone()).or_default();
            count(slots, SLOT);
        }
    }

    pub(super) fn expire(&mut self, now: u64) {
        self.minutes.retain(|start, _| start + HOUR > now);
        self.slots_by_url.retain(|_, slots| {
            slots.retain(|start, _| start + RECENT > now);
            !slots.is_empty()
        });
    }

    pub(super) fn add(&mut self, other: &Self) {
        add_series(&mut self.minutes, &other.minutes);
        for (url, slots) in &other.slots_by_url {
            add_series(self.slots_by_url.entry(url.clone()).or_default(), slots);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.minutes.is_empty()
    }

    pub(super) fn without_minutes(&self) -> Self {
        Self {
            minutes: Series::new(),
            slots_by_url: self.slots_by_url.clone(),
        }
    }

    pub(crate) fn last_minute(&self, now: u64) -> RequestSummary {
        let (start, mut sum) = (now - now % SLOT + SLOT - MINUTE, RequestCounts::default());
        let slots = self.slots_by_url.values();
        for (_, counts) in slots.flat_map(|slots| slots.range(start..)) {
            sum.add(counts);
        }
        sum.summarize(start, now - start)
    }

    pub(crate) fn minutes(&self, now: u64) -> Vec<RequestSummary> {
        let (first, empty) = (now - now % MINUTE + MINUTE - HOUR, RequestCounts::default());
        let summarize = |start| {
            let counts = self.minutes.get(&start).unwrap_or(&empty);
            counts.summarize(start, MINUTE.min(now - start))
        };
        Vec::from_iter((first..=now).step_by(MINUTE as usize).map(summarize))
    }

    /// Whether a URL might fail, with the requests of the other nodes.
    pub(super) fn has_failures(&self) -> bool {
        let mut slots = self.slots_by_url.values().flat_map(Series::values);
        slots.any(RequestCounts::mostly_fails)
    }

    pub(super) fn failing_urls(&self) -> impl Iterator<Item = &String> {
        let urls = self.slots_by_url.iter();
        urls.filter_map(|(url, slots)| is_failing(slots).then_some(url))
    }
}

/// Whether most of the latest responses have failed, and most of those in a period that begins and ends with errors a minute apart.
fn is_failing(slots: &Series) -> bool {
    let slots = slots.iter().rev();
    let slots = slots.filter(|(_, counts)| counts.failures + counts.successes > 0);
    let last_failure = slots.clone().find(|(_, counts)| counts.mostly_fails());
    let (Some((newest, _)), Some((end, _))) = (slots.clone().next(), last_failure) else {
        return false;
    };
    let (mut sum, mut has_judged_latest) = (RequestCounts::default(), false);
    for (start, counts) in slots {
        let is_enough = sum.failures + sum.successes >= LATEST_RESPONSES;
        if !has_judged_latest && (is_enough || newest - start >= LATEST_SECONDS) {
            if !sum.mostly_fails() {
                return false;
            }
            has_judged_latest = true;
        }
        sum.add(counts);
        let has_lasted = start + MINUTE <= *end && counts.mostly_fails();
        if has_lasted && sum.mostly_fails() && sum.failures >= MIN_FAILURES {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    const NOW: u64 = 1_800_000_005;

    fn request(age: u64, status: u16) -> HttpRequest {
        let (time, node) = (
            UNIX_EPOCH + Duration::from_secs(NOW - age),
            "0.1".parse().unwrap(),
        );
        let mut request = HttpRequest::new(time, node, "shop/web".into(), "http://a.test".into());
        request.status = status;
        request
    }

    /// Each slot has 10 s: `x` for errors, `.` for successes, `m` for mostly errors, `1` for one error, `o` for one success,
    /// `g` for errors among clients that give up, and `s` for a stopped service.
    fn fails(slots: &str) -> bool {
        let mut history = History::default();
        for (slot, age) in slots.chars().rev().zip((0..).step_by(10)) {
            let statuses: &[u16] = match slot {
                'x' | 's' => &[502; 9],
                '.' => &[404; 9],
                'm' => &[500, 200, 500],
                '1' => &[500],
                'o' => &[200],
                'g' => &[499, 502, 499],
                _ => &[],
            };
            for status in statuses {
                let mut request = request(age, *status);
                request.was_stopped = slot == 's';
                history.count(&request, NOW);
            }
        }
        history.failing_urls().count() == 1
    }

    #[test]
    fn only_a_minute_of_mostly_errors_is_a_failure() {
        for slots in [
            "....xxxxxxx",
            "mmmmmmm",
            "xxx.xxx",
            "mmmmmmmo",
            "ggggggg",
            "1  1  1  1  1  ",
        ] {
            assert!(fails(slots), "{slots}");
        }
        let (quiet, outdated) = ("1    1    1    1", format!("xxxxxxx{:18}", ""));
        for slots in [
            "....xxxxxx",
            "xxxxxxx..",
            "xxxxxx.",
            "xxxxxxx   o",
            "x.....x",
            "sssssssx",
            "      x",
            quiet,
            &outdated,
        ] {
            assert!(!fails(slots), "{slots}");
        }
    }

    #[test]
    fn the_percentile_is_that_of_all_nodes_and_ignores_websockets() {
        let (mut fast, mut slow) = (History::default(), History::default());
        for milliseconds in 1..=1000 {
            let mut request = request(30, if milliseconds % 10 == 0 { 503 } else { 200 });
            request.duration_ms = milliseconds.into();
            let node = if milliseconds < 900 {
                &mut fast
            } else {
                &mut slow
            };
            node.count(&request, NOW);
            (request.status, request.duration_ms) = (101, 1e6);
            node.count(&request, NOW);
        }
        fast.count(&request(59 * MINUTE, 200), NOW);
        fast.add(&slow);
        let (summary, minutes) = (fast.last_minute(NOW), fast.minutes(NOW));
        assert_eq!(
            (summary.requests, summary.server_errors, summary.seconds),
            (2000, 100, 55)
        );
        assert!((855.0..1045.0).contains(&summary.p95_ms.unwrap()));
        let requests = Vec::from_iter(minutes.iter().map(|minute| minute.requests));
        assert_eq!(requests, [&[1][..], &[0; 57], &[2000, 0]].concat());
        let histogram = fast.minutes[&minutes[58].start].histogram();
        assert_eq!(
            histogram[..4],
            [(0.001, 1), (0.002, 1), (0.004, 2), (0.008, 4)]
        );
    }
}
