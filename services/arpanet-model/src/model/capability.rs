//! The one number by which nodes know what they can request of each other.

use serde::{Deserialize, Serialize};

/// The requests that a node serves. A release that adds a request, or changes the meaning of one, adds the next number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Capability(pub(crate) u32);

impl Capability {
    /// Version 0.1.6, which is the oldest one that can run beside this one.
    pub const BASE: Self = Self(7);
    /// Version 0.2.0 lets one operation own a project, stores failed deploys, copies volumes in passes, and has jobs and the options of URLs.
    pub const OPERATIONS: Self = Self(8);
    pub const LATEST: Self = Self::OPERATIONS;
}
