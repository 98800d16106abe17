//! The error type of measurements.

use std::error::Error;
use std::fmt;

use itertools::Itertools;

/// The reason why there is no result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The system does not have this function.
    Unsupported,
    /// A message with all causes.
    Error(String),
}

impl Failure {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self::Error(message.into())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unsupported => f.write_str("unsupported"),
            Self::Error(message) => f.write_str(message),
        }
    }
}

impl<E: Error> From<E> for Failure {
    fn from(error: E) -> Self {
        let mut chain = std::iter::successors(Some(&error as &dyn Error), |&error| error.source());
        Self::Error(chain.join(": "))
    }
}

pub(crate) type Outcome<T> = Result<T, Failure>;
