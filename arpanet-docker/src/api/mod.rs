//! The Docker API on the overlay.
//!
//! `server.rs` accepts clients, and `connection.rs` connects each of them to the engine. `requests.rs` checks the requests by
//! `policy.rs`, and adds DNS settings to new containers (`container_create.rs`).
//!
//! Responses are forwarded unread, as is everything after a protocol upgrade.

mod certificate_authority;
mod certificates;
mod chunked;
mod config;
mod connection;
mod container_create;
mod error_response;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod head;
mod policy;
mod requests;
mod server;

pub use certificates::{ApiCertificates, ClientCertificate, ClientTls, ServerTls};
pub use config::{ContainerDns, DockerApiConfig};
pub use server::DockerApi;
