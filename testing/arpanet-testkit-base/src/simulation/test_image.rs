//! The ways in which the image of a service can behave in a test.

use std::time::Duration;

/// The behaviour of the containers of an image. Each writes a line with the word `starting` at its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TestImage {
    /// It is ready at once.
    Healthy,
    /// It is ready this time after each start.
    Slow(Duration),
    /// It writes a line with the word `crashed`, and exits with code 1.
    Crashing,
    /// It keeps running, and never passes its check.
    NeverReady,
    /// The kernel kills it for lack of memory, right after each start.
    OutOfMemory,
}
