//! The requests that the cluster's proxy has served, and what services do at present.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::LogGap;
use crate::{Error, ErrorKind, NodeAddr, Result, time_format};

/// A request for a URL of a service. It has no query and no headers, and all its texts are printable ASCII.
///
/// `Display` writes the client, the method, the host with the path, the status, the duration and the error.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct HttpRequest {
    /// When its response has ended, by the clock of its node, in JSON as in RFC 3339.
    #[serde(with = "time_format::required_rfc3339")]
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub time: SystemTime,
    /// The node whose replica of the proxy has served it.
    pub node: NodeAddr,
    /// `PROJECT/SERVICE`.
    pub service: String,
    /// The service's URL that it has matched.
    pub url: String,
    /// The IP address of the client. Behind a trusted proxy, it is the address that this proxy has reported.
    pub client: String,
    /// The method.
    pub method: String,
    /// The host name that the client has sent.
    pub host: String,
    /// The path with percent-encoding, up to its first `?`, `#` or `;`. It is cut after 1,024 bytes.
    pub path: String,
    /// The status of the response. It is 499 if the client has left before that.
    pub status: u16,
    /// The time from its arrival to the end of its response, in milliseconds.
    pub duration_ms: f64,
    /// Why the proxy has responded instead of the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Whether the service had no running container.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_stopped: bool,
}

impl HttpRequest {
    /// Describes a request that has the status 200, and no client, method, host and path.
    #[must_use]
    pub const fn new(time: SystemTime, node: NodeAddr, service: String, url: String) -> Self {
        Self {
            time,
            node,
            service,
            url,
            client: String::new(),
            method: String::new(),
            host: String::new(),
            path: String::new(),
            status: 200,
            duration_ms: 0.0,
            error: None,
            was_stopped: false,
        }
    }
}

impl fmt::Display for HttpRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (client, method, host, path) = (&self.client, &self.method, &self.host, &self.path);
        write!(f, "{client} {method} {host}{path} ")?;
        write!(f, "{} {:.1}ms", self.status, self.duration_ms)?;
        (self.error.iter()).try_for_each(|error| write!(f, " ({error})"))
    }
}

/// Statuses and their classes with commas between them, such as `404,5xx`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct StatusFilter(Vec<RangeInclusive<u16>>);

impl StatusFilter {
    /// Whether it selects a status.
    #[must_use]
    pub fn contains(&self, status: u16) -> bool {
        self.0.iter().any(|range| range.contains(&status))
    }
}

impl FromStr for StatusFilter {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = |item: &str| match *item.trim().to_ascii_lowercase().as_bytes() {
            [class @ b'1'..=b'5', b'x', b'x'] => {
                let first = u16::from(class - b'0') * 100;
                Some(first..=first + 99)
            }
            [b'1'..=b'5', _, _] => item.trim().parse().ok().map(|status| status..=status),
            _ => None,
        };
        let ranges = Option::from_iter(text.split(',').map(parse));
        ranges.map(Self).ok_or_else(|| {
            let message = format!("{:?} is not a status of HTTP", Error::sanitize(text));
            let hint = "use a status or a class, such as 404, 5xx or 404,5xx";
            Error::new(ErrorKind::InvalidInput, message).with_hint(hint)
        })
    }
}

impl TryFrom<String> for StatusFilter {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<StatusFilter> for String {
    fn from(filter: StatusFilter) -> Self {
        let format = |range: RangeInclusive<u16>| match range.into_inner() {
            (first, last) if first == last => first.to_string(),
            (first, _) => format!("{}xx", first / 100),
        };
        Vec::from_iter(filter.0.into_iter().map(format)).join(",")
    }
}

/// Selects requests. The default selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RequestSearch {
    /// Only requests from this time on, as in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none", with = "time_format::rfc3339")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub since: Option<SystemTime>,
    /// Only requests up to this time, as in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none", with = "time_format::rfc3339")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub until: Option<SystemTime>,
    /// Only these statuses and classes, such as `404,5xx`.
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub status: Option<StatusFilter>,
    /// Only requests whose text matches this regular expression. The text is like `192.0.2.7 GET example.com/cart 200 3.1ms`.
    pub grep: Option<String>,
    /// Only this number of the last selected requests, at most 10,000.
    pub tail: Option<usize>,
    /// Whether to continue with new requests, until the service or the project is removed.
    pub follow: bool,
    /// Only the requests that the proxy on this node has served.
    pub node: Option<NodeAddr>,
}

impl RequestSearch {
    /// The limit of [`tail`](Self::tail).
    pub const MAX_TAIL: usize = 10_000;
}

/// A result of a [`RequestSearch`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum RequestEvent {
    /// A selected request.
    Request(HttpRequest),
    /// Requests that could not be searched.
    Gap(LogGap),
}

/// Selects the services and the parts of an [`Activity`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ActivityQuery {
    /// Only the services of this project.
    pub project: Option<String>,
    /// Whether to add the requests of each minute of the last hour.
    pub minutes: bool,
    /// Whether to measure the processor time and the memory, which takes about 2 s.
    pub usage: bool,
}

/// What services do at present.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Activity {
    /// The services, sorted by name.
    pub services: Vec<ServiceActivity>,
    /// The nodes whose share is missing in the numbers.
    pub gaps: Vec<LogGap>,
}

/// What one service does at present, on all nodes together.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ServiceActivity {
    /// `PROJECT/SERVICE`.
    pub service: String,
    /// The requests of the last 50 to 60 s. A service without a URL has none.
    pub last_minute: Option<RequestSummary>,
    /// The requests of the last 60 minutes, of which the last one has not ended. Empty unless the query has `minutes`, and the service a URL.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub minutes: Vec<RequestSummary>,
    /// The processor time of its running containers during about one second, in thousandths of one processor. It needs `usage`.
    pub millicpus: Option<u32>,
    /// Their memory in bytes, without the cached files that the kernel can drop. It needs `usage`.
    pub memory_bytes: Option<u64>,
}

/// The requests of a period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RequestSummary {
    /// The start of the period, in seconds since 1970.
    pub start: u64,
    /// Its length so far.
    pub seconds: u64,
    /// The number of requests.
    pub requests: u64,
    /// The number of those with a status from 500 to 599.
    pub server_errors: u64,
    /// The 95th percentile of their durations in milliseconds, to within 10 %. WebSockets do not count.
    pub p95_ms: Option<f64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_has_statuses_and_classes() {
        let filter: StatusFilter = "404, 5XX".parse().unwrap();
        let selected = (0..1000).filter(|status| filter.contains(*status));
        assert!(selected.eq([404].into_iter().chain(500..600)));
        assert_eq!(String::from(filter), "404,5xx");
        for text in ["", "5", "50x", "6xx", "099", "+50", "5000", "404,", "5ä"] {
            assert!(text.parse::<StatusFilter>().is_err(), "{text}");
        }
    }
}
