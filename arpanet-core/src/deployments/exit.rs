//! How the run of a container has ended.

use std::fmt;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::time_format;

/// Engines add this to the number of a signal, as shells do.
const SIGNAL_OFFSET: i32 = 128;
const MAX_SIGNAL: i32 = 64;

/// The end of a container's run that no stop has requested. `Display` writes the end of a sentence about the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Exit {
    /// When it has ended, by the clock of its host, in JSON as in RFC 3339.
    #[serde(with = "time_format::required_rfc3339")]
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub time: SystemTime,
    /// The exit code.
    pub code: i32,
    /// The number of the signal that has ended it. Docker reports only the code, so this is the code minus 128.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signal: Option<i32>,
    /// Whether the kernel has killed one of its processes for lack of memory, just before the end.
    pub out_of_memory: bool,
}

impl Exit {
    /// Describes an exit, and derives its signal from the code.
    #[must_use]
    pub fn new(time: SystemTime, code: i32, out_of_memory: bool) -> Self {
        let signal = code.checked_sub(SIGNAL_OFFSET);
        Self {
            time,
            code,
            signal: signal.filter(|number| (1..=MAX_SIGNAL).contains(number)),
            out_of_memory,
        }
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.signal {
            _ if self.out_of_memory => write!(f, "has run out of memory"),
            Some(signal) => write!(f, "was killed by signal {signal}"),
            None => write!(f, "has exited with code {}", self.code),
        }
    }
}
