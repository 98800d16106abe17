//! The cluster logic in a simulated cluster, in virtual time.
#![allow(clippy::unwrap_used)]

mod address_assignment;
mod address_waits;
mod app_records;
mod attachments;
mod blocked_store;
mod claims;
mod cluster;
mod engine_unavailable;
mod external_containers;
mod failed_starts;
mod fixed_addresses;
mod fixtures;
mod health_checks;
mod ingress;
mod key_rotation;
mod layered;
mod many_nodes;
mod network_chaos;
mod networks;
mod partitions;
mod pull;
mod registrations;
mod remote_calls;
mod renamed;
mod reserve;
mod resolvers;
mod restore;
mod running_holders;
mod runtime_unavailable;
mod state_events;
mod stored_roster;
mod tokens;
