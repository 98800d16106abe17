//! TLS client configuration.

use std::path::Path;

use arpanet_core::Result;
use arpanet_util::http::tls_builder;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore};

use crate::config::TlsConfig;
use crate::error::invalid_input;

/// Reads the certificates and the key.
pub(crate) fn client_config(config: &TlsConfig) -> Result<ClientConfig> {
    let invalid_pem = |file: &Path, cause: rustls::pki_types::pem::Error| {
        invalid_input(format!("{} can't be read as PEM", file.display()))
            .with_hint(
                "use a file that starts with -----BEGIN, as written by openssl and consul tls",
            )
            .with_source(cause)
    };
    let certificates = |file: &Path| -> Result<Vec<CertificateDer<'static>>> {
        CertificateDer::pem_file_iter(file)
            .and_then(Iterator::collect)
            .map_err(|cause| invalid_pem(file, cause))
    };
    let invalid_settings =
        |cause: rustls::Error| invalid_input("the TLS settings are invalid").with_source(cause);
    let Some(ca) = &config.ca else {
        return Err(invalid_input(
            "https requires tls.ca, the authority that signed Consul's certificate",
        ));
    };
    let mut roots = RootCertStore::empty();
    for certificate in certificates(ca)? {
        roots.add(certificate).map_err(invalid_settings)?;
    }
    let builder = tls_builder().with_root_certificates(roots);
    let (Some(certificate), Some(key)) = (&config.certificate, &config.key) else {
        return Ok(builder.with_no_client_auth());
    };
    let key = PrivateKeyDer::from_pem_file(key).map_err(|cause| invalid_pem(key, cause))?;
    builder
        .with_client_auth_cert(certificates(certificate)?, key)
        .map_err(invalid_settings)
}
