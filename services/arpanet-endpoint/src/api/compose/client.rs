//! Distinguishes the run of Compose that changes a project from the clients that only look at it.

use arpanet_core::NodeAddr;
use hyper::header::USER_AGENT;

use crate::model::{Caller, CallerKind};
use crate::transport::Request;

/// Versions of Compose below this one announce their starts with a [list](super::command::precedes_starts).
const ANNOUNCING_VERSIONS_END: (u32, u32) = (5, 6);

/// Whether the `User-Agent` of Compose names a version that announces its starts. Some builds report only `dev`, and can be of any version.
fn announces_starts(agent: &str) -> bool {
    let version = agent.trim_start_matches("compose/").trim_start_matches('v');
    let mut numbers = version.split('.').map(str::parse::<u32>);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => (major, minor) < ANNOUNCING_VERSIONS_END,
        _ => false,
    }
}

/// The sender of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Client {
    /// One run of Compose, whose requests all have one trace id in their header `traceparent`. Runs without that header look alike.
    Compose {
        trace_id: Option<u128>,
        announces_starts: bool,
    },
    /// Any other program. It can have another trace id in each request.
    Other,
}

impl Client {
    pub(crate) fn of(request: &Request) -> Self {
        let header = |name: &str| request.headers.get(name)?.to_str().ok();
        let agent = header(USER_AGENT.as_str()).unwrap_or_default();
        if !agent.starts_with("compose/") {
            return Self::Other;
        }
        let digits = header("traceparent").and_then(|value| value.split('-').nth(1));
        let trace_id = digits.and_then(|digits| u128::from_str_radix(digits, 16).ok());
        Self::Compose {
            trace_id,
            announces_starts: announces_starts(agent),
        }
    }

    /// Whether it is a run of Compose that might send no list before its starts.
    pub(super) const fn may_start_unannounced(self) -> bool {
        matches!(
            self,
            Self::Compose {
                announces_starts: false,
                ..
            }
        )
    }

    pub(crate) const fn is_compose(self) -> bool {
        matches!(self, Self::Compose { .. })
    }

    /// Returns the caller for its steps in a new command.
    pub(super) fn new_caller(self, node: NodeAddr) -> Caller {
        match self.trace_id() {
            Some(trace_id) => Caller {
                node,
                kind: CallerKind::Compose,
                id: format!("{trace_id:x}"),
            },
            None => Caller::new(node, CallerKind::Anonymous),
        }
    }

    pub(in crate::api) const fn trace_id(self) -> Option<u128> {
        match self {
            Self::Compose { trace_id, .. } => trace_id,
            Self::Other => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::announces_starts;

    #[test]
    fn only_known_versions_before_5_6_announce_their_starts() {
        for version in ["2.26.1-4", "v2.40.3-desktop.1", "2.37.1+ds1", "v5.5.1"] {
            assert!(announces_starts(&format!("compose/{version}")), "{version}");
        }
        for version in ["v5.6.0", "5.10.0", "v6.0.0", "dev", "051fa5e"] {
            assert!(
                !announces_starts(&format!("compose/{version}")),
                "{version}"
            );
        }
    }
}
