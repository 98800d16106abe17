//! Health checks of this host's containers. [`runner`] runs the probes that [`scheduler`] selects.

mod runner;
mod scheduler;

pub(super) use self::scheduler::CheckScheduler;
