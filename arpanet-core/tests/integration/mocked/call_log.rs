//! Records calls, and lets selected ones fail.

use std::ops::Range;
use std::sync::Mutex;

use arpanet_core::{Error, ErrorKind, Result};

#[derive(Debug, Default)]
pub(crate) struct CallLog(Mutex<CallLogState>);

#[derive(Debug, Default)]
struct CallLogState {
    calls: Vec<String>,
    failing: Range<usize>,
}

impl CallLog {
    /// Clears the log. The calls with these numbers, counted from 0, will fail.
    pub(crate) fn reset(&self, failing: Range<usize>) {
        *self.0.lock().unwrap() = CallLogState {
            calls: Vec::new(),
            failing,
        };
    }

    /// Records a call, and returns an error if it should fail.
    pub(crate) fn record(&self, name: impl Into<String>) -> Result<()> {
        let mut inner = self.0.lock().unwrap();
        let number = inner.calls.len();
        let name = name.into();
        inner.calls.push(name.clone());
        if inner.failing.contains(&number) {
            return Err(Error::new(ErrorKind::Exhausted, format!("{name} fails")));
        }
        Ok(())
    }

    pub(crate) fn calls(&self) -> Vec<String> {
        self.0.lock().unwrap().calls.clone()
    }
}
