//! Finds labels that are meant for arpanet2, but have no effect.

use std::fmt;

use super::parser::shorten;
use super::{CHECK, FOR_ENDPOINT, is_for_endpoint, is_parsed, parsed_labels};

pub(super) const PREFIX: &str = "arpanet.";
/// Labels that arpanet2 itself puts on containers, without [`PREFIX`].
const INTERNAL: [&str; 14] = [
    "addresses",
    "disk-limit",
    "logical-time",
    "original-name",
    "placement.addresses",
    "placement.ports-of",
    "placement.published",
    "placement.urls",
    "proxy",
    "ready",
    "run-of-job",
    "sidecar",
    "spec",
    "timeout",
];
/// Names that other tools use, and the labels with that meaning.
const SYNONYMS: [(&str, &str); 11] = [
    ("domain", super::URL),
    ("host", super::URL),
    ("https", super::URL),
    ("network", super::NET),
    ("networks", super::NET),
    ("address", super::IP),
    ("name", super::SERVICE),
    ("health", CHECK),
    ("healthcheck", CHECK),
    ("check.retries", super::CHECK_FALL),
    ("check.start_period", super::CHECK_START),
];
/// The edit distance up to which a name counts as a misspelling.
const MAX_EDITS: usize = 2;

/// A label that [`parse`](super::parse) does not use. `Display` describes the problem.
pub(super) struct UnknownLabel<'a> {
    name: &'a str,
    nearest: &'static str,
    edits: usize,
}

impl UnknownLabel<'_> {
    pub(super) fn is_misspelling_of(&self, label: &str) -> bool {
        self.nearest == label && self.edits <= MAX_EDITS
    }
}

impl fmt::Display for UnknownLabel<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, nearest) = (shorten(self.name), self.nearest);
        write!(
            f,
            "{name} is an unknown label and has no effect (the nearest known one is {nearest})"
        )
    }
}

/// Returns `None` for the labels of arpanet2, and for those of other programs.
pub(super) fn find(name: &str) -> Option<UnknownLabel<'_>> {
    let suffix = name.strip_prefix(PREFIX);
    let is_internal = suffix.is_some_and(|suffix| INTERNAL.contains(&suffix));
    if is_parsed(name) || is_internal || is_for_endpoint(name) {
        return None;
    }
    let lower = shorten(name.trim()).to_ascii_lowercase();
    let rest = lower.strip_prefix("arpanet")?;
    let rest = rest.trim_start_matches(['2', '.', '_', '-', '/']);
    let first_word = rest.split('.').next().unwrap_or_default();
    if ["job", "jobs", "cron", "schedule"].contains(&first_word) {
        return Some(UnknownLabel {
            name,
            nearest: "arpanet.job.NAME",
            edits: 0,
        });
    }
    let known = parsed_labels().chain(FOR_ENDPOINT);
    let (edits, nearest) = known
        .map(|label| (label.trim_start_matches(PREFIX), label))
        .chain(SYNONYMS)
        .map(|(spelling, label)| (strsim::osa_distance(rest, spelling), label))
        .min_by_key(|(edits, _)| *edits)?;
    (suffix.is_some() || edits <= MAX_EDITS).then_some(UnknownLabel {
        name,
        nearest,
        edits,
    })
}
