//! The filters of a prune of containers or networks, which the endpoint applies itself.

use std::time::{Duration, SystemTime};

use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::error::{Error, Result};
use crate::transport::{Filters, Query};

/// The endings that complete a partial time. Engines also accept a time without its last parts,
/// which counts as UTC here.
const TIME_ENDINGS: [&str; 5] = ["", "Z", ":00Z", ":00:00Z", "T00:00:00Z"];

#[derive(Debug)]
pub(crate) struct PruneFilters {
    labels: Filters,
    until: Option<SystemTime>,
}

impl PruneFilters {
    /// # Errors
    /// 400 for an unknown filter or an invalid time.
    pub(crate) fn parse(query: &Query) -> Result<Self> {
        let filters = query.filters();
        if !query.has_valid_filters() || !filters.has_only(&["label", "label!", "until"]) {
            return Err(Error::invalid("invalid filter").with_hint("use label, label! or until"));
        }
        let until = filters.get("until").first().map(|text| parse_time(text));
        Ok(Self {
            until: until.transpose()?,
            labels: filters,
        })
    }

    /// Whether the prune includes an object with these labels and this time of creation.
    pub(crate) fn allow(&self, all_labels: &Value, created: &str) -> bool {
        let is_before = |until| parse_time(created).is_ok_and(|created| created < until);
        self.labels.allows_labels(all_labels) && self.until.is_none_or(is_before)
    }
}

/// Parses an age, seconds since 1970, or a date and time.
fn parse_time(text: &str) -> Result<SystemTime> {
    let seconds = text.parse().ok();
    let seconds = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let completions = TIME_ENDINGS.iter().map(|ending| format!("{text}{ending}"));
    let mut dates = completions.filter_map(|date| OffsetDateTime::parse(&date, &Rfc3339).ok());
    let age = humantime::parse_duration(text).ok();
    (seconds.and_then(|seconds| SystemTime::UNIX_EPOCH.checked_add(seconds)))
        .or_else(|| SystemTime::now().checked_sub(age?))
        .or_else(|| dates.next().map(SystemTime::from))
        .ok_or_else(|| {
            Error::invalid(format!("{text:?} is not a valid time"))
                .with_hint("use an age such as 24h, or a time such as 2026-01-31T12:00:00Z")
        })
}
