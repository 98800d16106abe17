//! The health of this host's containers. [`CheckScheduler`] selects the probes, and `reconcile/check_runner.rs` runs them.

mod scheduler;

pub(crate) use self::scheduler::{CheckScheduler, ProbeId};
