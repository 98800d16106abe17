//! The error type of measurements.

use std::error::Error;
use std::path::Path;
use std::{fmt, io};

use arpanet_core::ErrorKind;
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

impl From<Failure> for arpanet_core::Error {
    fn from(failure: Failure) -> Self {
        Self::new(ErrorKind::Internal, failure.to_string())
    }
}

/// Returns a function that adds the operation and the path to an error.
pub(crate) fn file_error(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> arpanet_core::Error {
    let message = format!("could not {verb} {}", path.display());
    |source| arpanet_core::Error::new(ErrorKind::Internal, message).with_source(source)
}

pub(crate) type Outcome<T> = Result<T, Failure>;
