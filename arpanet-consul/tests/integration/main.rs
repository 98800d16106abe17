//! Tests with real Consul agents, and with a scripted one.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod conformance;
mod consul_cluster;
mod live;
mod managed_consul;
mod scripted;
mod wire;
