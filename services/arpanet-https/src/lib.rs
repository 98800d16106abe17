//! Serves the URLs of services with HTTPS. This crate is internal to arpanet2; `docs/contributing/architecture/https.md` explains its design.
//!
//! It runs an unmodified Caddy through the service API, gives each replica its configuration, and orders the certificates by ACME.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod acme;
mod caddy;
mod certificate;
mod changes;
mod command;
mod context;
mod error;
mod https;
mod issuance;
mod lego;
mod order;
mod preparation;
mod proxy;
mod reachability;
mod schedule;
mod server_errors;
mod settings;
mod state;
mod status;
mod wildcards;

pub use self::context::Services;
pub use self::https::Https;
