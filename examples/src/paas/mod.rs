//! A small PaaS: it keeps the replicas of each app running, and updates them without an interruption.
//!
//! An [`App`] is the desired state, stored in a durable record. [`plan`] is a pure function that compares it with the
//! [`Replica`]s and returns the next [`Step`]. Each node runs a [`Controller`], and one of them executes the steps.

mod app;
mod controller;
mod plan;

pub use self::app::App;
pub use self::controller::{Controller, Report};
pub use self::plan::{Replica, ReplicaState, Step, plan};
