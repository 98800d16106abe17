//! Certificates for the Docker API of a node and its clients.

use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use arpanet_core::admission::ClusterKey;
use arpanet_core::roster::ClusterId;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_util::http::{tls_builder, tls_provider};
use rcgen::{Certificate, ExtendedKeyUsagePurpose, KeyPair, PKCS_ECDSA_P256_SHA256};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use zeroize::Zeroizing;

use super::certificate_authority::CertificateAuthority;

/// Issues the certificates of one node for the Docker APIs of its cluster.
///
/// The private key of the authority is derived from the cluster key (HKDF-SHA256, Ed25519). Therefore every member can issue
/// its own certificates, and nobody else can.
///
/// A rotation of the cluster key also changes the authority. The previous one certifies the new one, for members that do not
/// have the new key yet.
#[derive(Debug)]
pub struct ApiCertificates {
    cluster: ClusterId,
    node: NodeAddr,
    names: Vec<String>,
    current: CertificateAuthority,
    /// Certificate of the current authority, issued by the previous one.
    cross_certificate: Option<Certificate>,
    /// Certificate of the previous authority, while it is accepted.
    previous: Option<Certificate>,
}

/// TLS settings of a Docker API: its certificate, and the accepted client certificates.
#[derive(Debug, Clone)]
pub struct ServerTls(pub(super) Arc<ServerConfig>);

impl ServerTls {
    /// Performs the handshake with a client.
    ///
    /// # Errors
    /// If the connection fails, or the client has no certificate of the cluster.
    pub async fn accept(
        self,
        stream: TcpStream,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + Send> {
        TlsAcceptor::from(self.0).accept(stream).await
    }
}

/// TLS settings for connections to the nodes of a cluster.
#[derive(Debug, Clone)]
pub struct ClientTls(Arc<ClientConfig>);

impl ClientTls {
    /// Performs the handshake with a node.
    ///
    /// # Errors
    /// If the connection fails, or the server has no certificate of the cluster for this node.
    pub async fn connect(
        self,
        node: NodeAddr,
        stream: TcpStream,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + Send> {
        let name = ServerName::from(std::net::IpAddr::from(node.docker()));
        TlsConnector::from(self.0).connect(name, stream).await
    }
}

/// Files for a Docker client in PEM, for its options `--tlscacert` and `--tlscert`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientCertificate {
    /// Authorities whose servers the client accepts.
    pub authorities: String,
    /// The client's certificate, followed by that of its authority after a rotation.
    pub certificate: String,
}

impl ApiCertificates {
    /// Creates an issuer for a node that clients can also reach by these DNS names.
    ///
    /// # Errors
    /// [`InvalidInput`](ErrorKind::InvalidInput) for a name that is not ASCII.
    pub fn new(
        cluster: ClusterId,
        key: &ClusterKey,
        node: NodeAddr,
        names: impl IntoIterator<Item = String>,
    ) -> Result<Self> {
        let names: Vec<String> = names.into_iter().collect();
        if let Some(name) = names.iter().find(|name| !name.is_ascii()) {
            let message = format!("{name:?} is not ASCII, as names in certificates must be");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(Self {
            current: CertificateAuthority::derive(&cluster, key).map_err(certificate_error)?,
            cluster,
            node,
            names,
            cross_certificate: None,
            previous: None,
        })
    }

    /// Issues certificates by the authority of this key from now on. Certificates of the previous authority are accepted until
    /// [`drop_previous`](Self::drop_previous) is called.
    ///
    /// # Errors
    /// [`Internal`](ErrorKind::Internal) if signing fails; then nothing changes.
    pub fn rotate(&mut self, key: &ClusterKey) -> Result<()> {
        let next = CertificateAuthority::derive(&self.cluster, key).map_err(certificate_error)?;
        self.cross_certificate = Some(self.current.cross_sign(&next).map_err(certificate_error)?);
        let former = std::mem::replace(&mut self.current, next);
        self.previous = Some(former.certificate().clone());
        Ok(())
    }

    /// Accepts only certificates of the current authority from now on. A second call has no effect.
    pub fn drop_previous(&mut self) {
        self.previous = None;
    }

    /// Creates settings for a server that accepts only clients of this cluster. Each call generates a new private key, which is
    /// never stored.
    ///
    /// # Errors
    /// [`Internal`](ErrorKind::Internal) if signing fails.
    pub fn server(&self, expires: SystemTime) -> Result<ServerTls> {
        let (chain, key) = self.new_identity(ExtendedKeyUsagePurpose::ServerAuth, expires)?;
        let provider = tls_provider();
        let verifier =
            WebPkiClientVerifier::builder_with_provider(self.roots()?, Arc::clone(&provider))
                .build()
                .map_err(certificate_error)?;
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(certificate_error)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)
            .map_err(certificate_error)?;
        Ok(ServerTls(Arc::new(config)))
    }

    /// Creates settings for a client that accepts only nodes of this cluster. Each call generates a new private key.
    ///
    /// # Errors
    /// [`Internal`](ErrorKind::Internal) if signing fails.
    pub fn client_tls(&self, expires: SystemTime) -> Result<ClientTls> {
        let (chain, key) = self.new_identity(ExtendedKeyUsagePurpose::ClientAuth, expires)?;
        let config = tls_builder()
            .with_root_certificates(self.roots()?)
            .with_client_auth_cert(chain, key)
            .map_err(certificate_error)?;
        Ok(ClientTls(Arc::new(config)))
    }

    /// Issues a certificate for a client with this private key in PEM.
    ///
    /// # Errors
    /// [`Corrupt`](ErrorKind::Corrupt) if the key is invalid.
    pub fn client(&self, key: &str, expires: SystemTime) -> Result<ClientCertificate> {
        let key = KeyPair::from_pem(key).map_err(|source| {
            Error::new(
                ErrorKind::Corrupt,
                "the private key of the docker client is invalid",
            )
            .with_source(source)
        })?;
        let chain = self.chain(ExtendedKeyUsagePurpose::ClientAuth, &key, expires)?;
        Ok(ClientCertificate {
            authorities: self.accepted_authorities().map(Certificate::pem).collect(),
            certificate: chain.iter().map(Certificate::pem).collect(),
        })
    }

    /// Generates the private key of a client: ECDSA on P-256, as PKCS #8 in PEM.
    ///
    /// # Errors
    /// [`Internal`](ErrorKind::Internal) if the system has no randomness.
    pub fn client_key() -> Result<Zeroizing<String>> {
        Ok(Zeroizing::new(new_key()?.serialize_pem()))
    }

    fn new_identity(
        &self,
        purpose: ExtendedKeyUsagePurpose,
        expires: SystemTime,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
        let key = new_key()?;
        let chain = self
            .chain(purpose, &key, expires)?
            .into_iter()
            .map(Into::into);
        Ok((
            chain.collect(),
            PrivateKeyDer::Pkcs8(key.serialize_der().into()),
        ))
    }

    fn roots(&self) -> Result<Arc<RootCertStore>> {
        let mut roots = RootCertStore::empty();
        for authority in self.accepted_authorities() {
            roots
                .add(authority.der().clone())
                .map_err(certificate_error)?;
        }
        Ok(Arc::new(roots))
    }

    fn accepted_authorities(&self) -> impl Iterator<Item = &Certificate> {
        std::iter::once(self.current.certificate()).chain(&self.previous)
    }

    fn chain(
        &self,
        purpose: ExtendedKeyUsagePurpose,
        key: &KeyPair,
        expires: SystemTime,
    ) -> Result<Vec<Certificate>> {
        let own = self
            .current
            .issue(self.node, &self.names, purpose, key, expires)
            .map_err(certificate_error)?;
        Ok(std::iter::once(own)
            .chain(self.cross_certificate.clone())
            .collect())
    }
}

/// Generates a key of a type that all Docker clients support.
fn new_key() -> Result<KeyPair> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(certificate_error)
}

fn certificate_error(source: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::new(
        ErrorKind::Internal,
        "cannot create a certificate for the docker API",
    )
    .with_source(source)
}
