//! The server and the page, with a simulated agent. `testing/arpanet-e2e/tests/lab/ui` has the tests with real clusters.

#![allow(clippy::unwrap_used)]

mod page;
mod projects;
mod server;
mod simulated_agent;
