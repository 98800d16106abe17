//! The endpoints of a simulated cluster, with fake engines and in virtual time.

#![allow(clippy::unwrap_used)]

mod access;
mod applications;
mod client;
mod cluster;
mod compose;
mod costs;
mod customers;
mod data;
mod deployments;
mod deploys;
mod duplicates;
mod engine_crashes;
mod everyday_calls;
mod failover;
mod files;
mod forecast;
mod global;
mod groups;
mod image_volumes;
mod intents;
mod interruptions;
mod label_changes;
mod lists;
mod moves;
mod placement;
mod ports;
mod projects;
mod property;
mod proxies;
mod prunes;
mod repairs;
mod restarts;
mod rollbacks;
mod rules;
mod sick_engines;
mod sidecars;
mod single_replicas;
mod spreading;
mod state_files;
mod successors;
mod tenants;
mod vanished;
mod volumes;
