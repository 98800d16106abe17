//! The changes that an undo log can apply.

use std::path::PathBuf;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::{MacAddr, Route, Rule};

/// A change to the host's network. A reboot reverts it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum RecordedChange {
    /// Adds a routing rule. Undone by deleting it.
    #[display("the rule \"{_0}\"")]
    AddRule(Rule),
    /// Declares that the log covers all rules that equal this one except for a narrower destination. Each of them can then be
    /// [added](Self::AddRule) without writing to disk. Undone by deleting all such rules.
    #[display("the rules within \"{_0}\"")]
    DeclareRulesWithin(Rule),
    /// Adds a route. Fails if it would replace another one. Undone by deleting it.
    #[display("the route \"{_0}\"")]
    AddRoute(Route),
    /// Creates a NOARP veth pair between the host and a pinned namespace. Undone by deleting it.
    #[display("the link {}", _0.name)]
    AddVeth(VethPair),
    /// Adds an address to a link. Undone by removing it.
    #[display("the address {address} on {link}")]
    AddAddress {
        /// The link's name.
        link: String,
        /// The address.
        address: Ipv4Net,
    },
    /// Creates a network namespace and pins it. Undone by deleting its links and unpinning it.
    #[display("the namespace at {}", path.display())]
    PinNamespace {
        /// The path at which it is pinned.
        path: PathBuf,
    },
}

/// A veth pair between the host and a pinned namespace. Both ends are NOARP and have the same Ethernet address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VethPair {
    /// The name of the end on the host.
    pub name: String,
    /// The name of the other end.
    pub peer_name: String,
    /// The path at which the other end's namespace is pinned.
    pub peer_namespace: PathBuf,
    /// The Ethernet address of both ends.
    pub mac: MacAddr,
    /// The MTU of both ends, in bytes.
    pub mtu: u32,
}

impl VethPair {
    /// Describes a pair from `name` on the host to `peer_name` in the namespace pinned at `peer_namespace`.
    #[must_use]
    pub fn new(
        name: impl Into<String>,
        peer_name: impl Into<String>,
        peer_namespace: impl Into<PathBuf>,
        mac: MacAddr,
        mtu: u32,
    ) -> Self {
        Self {
            name: name.into(),
            peer_name: peer_name.into(),
            peer_namespace: peer_namespace.into(),
            mac,
            mtu,
        }
    }
}

impl RecordedChange {
    /// Whether undoing this change also undoes the other one.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::DeclareRulesWithin(all), Self::AddRule(rule)) => is_within(all, rule),
            _ => self == other,
        }
    }
}

/// Whether a [`RecordedChange::DeclareRulesWithin`] with the rule `declared` covers this rule.
pub(super) fn is_within(declared: &Rule, rule: &Rule) -> bool {
    let (Some(range), Some(to)) = (declared.to, rule.to) else {
        return false;
    };
    let mut widened = rule.clone();
    widened.to = declared.to;
    widened == *declared && range.contains(&to)
}
