//! The Docker API on the overlay.
//!
//! `server.rs` accepts clients, and `connection.rs` connects each of them to the engine. `requests.rs` checks the requests by
//! `policy.rs`, and adds DNS settings to new containers (`container_create.rs`).
//!
//! Responses are forwarded unread, as is everything after a protocol upgrade.
//!
//! The proxy uses `httparse` and not `hyper`, because `hyper` rejects targets that the engine accepts, and has no option for them:
//! - a query with unescaped quotes, which `curl -g` sends for `/containers/json?filters={"status":["exited"]}`;
//! - a target of 64 KiB or more, which long arguments of `docker build` produce.
//!
//! The chunk decoder of `hyper` is private, so `chunked.rs` has its own.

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
