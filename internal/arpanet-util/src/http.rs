//! Settings and limits of all HTTP clients.

use std::sync::Arc;

use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Response};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::{ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};

/// Returns the cryptography of all TLS connections, independently of the process's default provider.
///
/// rustls deprecates ring because it has no post-quantum key exchange. Between hosts, TLS runs inside WireGuard, which has none either.
/// The alternative, AWS-LC, would add a second cryptographic library in C to every build.
#[must_use]
#[allow(deprecated, reason = "only some versions of rustls 0.23 deprecate it")]
pub fn tls_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Starts the TLS configuration of a client.
#[must_use]
pub fn tls_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(tls_provider())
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
