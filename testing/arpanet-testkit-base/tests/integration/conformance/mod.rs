//! The simulated backends pass the conformance suites, and the suites detect backends with defects.

mod defective;
mod defective_discovery;
mod defective_key_value;
mod defective_overlay;
mod defective_runtime;
mod discovery;
mod key_value;
mod overlay;
mod runtime;
