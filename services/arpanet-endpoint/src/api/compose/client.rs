//! Distinguishes the run of Compose that changes a project from the clients that only look at it.

use arpanet_core::NodeAddr;
use hyper::header::USER_AGENT;

use crate::model::{Caller, CallerKind};
use crate::transport::Request;

/// The sender of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Client {
    /// One run of Compose, whose requests all have one trace id in their header `traceparent`. Runs without that header look alike.
    Compose { trace_id: Option<u128> },
    /// Any other program. It can have another trace id in each request.
    Other,
}

impl Client {
    pub(crate) fn of(request: &Request) -> Self {
        let header = |name: &str| request.headers.get(name)?.to_str().ok();
        if !header(USER_AGENT.as_str()).is_some_and(|agent| agent.starts_with("compose/")) {
            return Self::Other;
        }
        let digits = header("traceparent").and_then(|value| value.split('-').nth(1));
        let trace_id = digits.and_then(|digits| u128::from_str_radix(digits, 16).ok());
        Self::Compose { trace_id }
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
            Self::Compose { trace_id } => trace_id,
            Self::Other => None,
        }
    }
}
