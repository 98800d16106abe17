//! Settings and limits of all HTTP clients.

use std::sync::Arc;

use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Response};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::{ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};

/// Starts a TLS configuration that uses ring, independently of the process's default provider.
#[must_use]
pub fn tls_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions of TLS")
}

/// Starts a client that uses no proxy, follows no redirect, and trusts no certificate authority.
///
/// Use it instead of [`Client::builder`], whose `build` panics if the process has no default TLS provider.
#[expect(clippy::disallowed_methods, reason = "sets the TLS provider")]
pub fn client_builder() -> ClientBuilder {
    let tls = tls_builder().with_root_certificates(RootCertStore::empty());
    Client::builder()
        .no_proxy()
        .redirect(Policy::none())
        .tls_backend_preconfigured(tls.with_no_client_auth())
}

/// Reads the body of a response. Returns `None` if it exceeds `max_bytes`.
///
/// # Errors
/// If the body is incomplete.
pub async fn read_body(
    mut response: Response,
    max_bytes: usize,
) -> reqwest::Result<Option<Vec<u8>>> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > max_bytes {
            return Ok(None);
        }
        body.extend_from_slice(&chunk);
    }
    Ok(Some(body))
}
