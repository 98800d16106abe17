//! The API over TLS: accepted certificates, and the rotation of the cluster key.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arpanet_core::admission::{ClusterKey, Secret};
use arpanet_core::roster::ClusterId;
use arpanet_docker::{
    ApiCertificates, ClientCertificate, DockerApi, DockerApiConfig, DockerConfig, ServerTls,
};
use arpanet_util::http::tls_provider;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

const TIMEOUT: Duration = Duration::from_secs(20);
const HOUR: Duration = Duration::from_secs(3600);
const GET: &[u8] = b"GET /info HTTP/1.1\r\nHost: docker\r\n\r\n";
const RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";

fn key(id: u8) -> ClusterKey {
    ClusterKey::new(id.into(), Secret::from_bytes([id; 32]))
}

fn certificates(cluster: u8, key: &ClusterKey, node: &str) -> ApiCertificates {
    let cluster = ClusterId::from_bytes([cluster; 16]);
    let names = ["docker.service.consul".to_owned()];
    ApiCertificates::new(cluster, key, node.parse().unwrap(), names).unwrap()
}

fn in_an_hour() -> SystemTime {
    SystemTime::now() + HOUR
}

/// An API with an engine that sends the same response to each client.
struct TlsFixture {
    _directory: TempDir,
    api: DockerApi,
    tls: watch::Sender<ServerTls>,
}

impl TlsFixture {
    fn new(certificates: &ApiCertificates) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let engine = UnixListener::bind(&socket).unwrap();
        tokio::spawn(async move {
            while let Ok((mut client, _)) = engine.accept().await {
                client.read_exact(&mut [0; GET.len()]).await.unwrap();
                client.write_all(RESPONSE.as_bytes()).await.unwrap();
            }
        });
        let config = DockerApiConfig::new(&DockerConfig::default().socket(&socket));
        let config = config.allowed_sources(["127.0.0.0/8".parse().unwrap()]);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (tls, settings) = watch::channel(certificates.server(in_an_hour()).unwrap());
        Self {
            api: DockerApi::serve_tls(listener, config, settings).unwrap(),
            tls,
            _directory: directory,
        }
    }

    /// Sends a request with a client that expects this server name.
    async fn request_as(&self, server: &str, client: Arc<ClientConfig>) -> std::io::Result<String> {
        let exchange = async {
            let socket = TcpStream::connect(self.api.address()).await?;
            let server = ServerName::try_from(server.to_owned()).unwrap();
            let mut stream = TlsConnector::from(client).connect(server, socket).await?;
            stream.write_all(GET).await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await?;
            Ok(response)
        };
        timeout(TIMEOUT, exchange).await.unwrap()
    }

    async fn request(&self, client: Arc<ClientConfig>) -> std::io::Result<String> {
        self.request_as("10.254.0.2", client).await
    }

    /// Sends a request that fails with this text in its error.
    async fn assert_rejects(&self, client: Arc<ClientConfig>, text: &str) {
        let error = self.request(client).await.unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    }

    fn renew(&self, certificates: &ApiCertificates) {
        let tls = certificates.server(in_an_hour()).unwrap();
        self.tls.send_replace(tls);
    }
}

/// Creates a client with the files of a node's Docker client. It has no certificate if `expires` is `None`.
fn client(certificates: &ApiCertificates, expires: Option<SystemTime>) -> Arc<ClientConfig> {
    let key = ApiCertificates::client_key().unwrap();
    let files = certificates
        .client(&key, expires.unwrap_or_else(in_an_hour))
        .unwrap();
    client_with_files(&files, expires.map(|_| key.as_str()))
}

/// Creates a client that presents its certificate if it has a private key.
fn client_with_files(files: &ClientCertificate, key: Option<&str>) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for authority in CertificateDer::pem_slice_iter(files.authorities.as_bytes()) {
        roots.add(authority.unwrap()).unwrap();
    }
    let builder = ClientConfig::builder_with_provider(tls_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let chain = CertificateDer::pem_slice_iter(files.certificate.as_bytes());
    Arc::new(match key {
        Some(key) => builder
            .with_client_auth_cert(
                chain.collect::<Result<_, _>>().unwrap(),
                PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap(),
            )
            .unwrap(),
        None => builder.with_no_client_auth(),
    })
}

#[tokio::test]
async fn accepts_only_valid_certificates_of_the_cluster() {
    let local = certificates(1, &key(1), "0.2");
    let fixture = TlsFixture::new(&local);
    let other_node = certificates(1, &key(1), "0.14");
    for server in ["10.254.0.2", "docker.service.consul"] {
        let response = fixture
            .request_as(server, client(&other_node, Some(in_an_hour())))
            .await;
        assert_eq!(response.unwrap(), RESPONSE, "{server}");
    }
    // The certificate has to be valid for the requested node.
    let other_server = fixture.request_as("10.254.0.3", client(&other_node, Some(in_an_hour())));
    let error = other_server.await.unwrap_err().to_string();
    assert!(error.contains("not valid for name"), "{error}");

    let anonymous = client(&local, None);
    fixture
        .assert_rejects(anonymous, "CertificateRequired")
        .await;
    let expired = client(&local, Some(SystemTime::now() - HOUR));
    fixture.assert_rejects(expired, "CertificateExpired").await;
    // Certificates of other clusters and of other keys are rejected.
    for other_cluster in [
        certificates(2, &key(1), "0.14"),
        certificates(1, &key(2), "0.14"),
    ] {
        let client = client(&other_cluster, Some(in_an_hour()));
        fixture
            .assert_rejects(client, "invalid peer certificate")
            .await;
    }
}

#[tokio::test]
async fn rejects_a_client_of_another_cluster_that_trusts_this_one() {
    let local = certificates(1, &key(1), "0.2");
    let fixture = TlsFixture::new(&local);
    let other_key = ApiCertificates::client_key().unwrap();
    let other_cluster = certificates(2, &key(1), "0.2");
    let mut files = other_cluster.client(&other_key, in_an_hour()).unwrap();
    files.authorities = local.client(&other_key, in_an_hour()).unwrap().authorities;
    let client = client_with_files(&files, Some(&other_key));
    fixture.assert_rejects(client, "fatal alert").await;
}

#[tokio::test]
async fn accepts_both_keys_during_a_rotation() {
    let mut server = certificates(1, &key(1), "0.2");
    let mut node = certificates(1, &key(1), "0.14");
    let fixture = TlsFixture::new(&server);
    let old_client = client(&node, Some(in_an_hour()));
    // The client's node receives the new key first, and the server later.
    node.rotate(&key(2)).unwrap();
    let new_client = client(&node, Some(in_an_hour()));
    assert_eq!(
        fixture.request(Arc::clone(&new_client)).await.unwrap(),
        RESPONSE
    );
    server.rotate(&key(2)).unwrap();
    fixture.renew(&server);
    for client in [&old_client, &new_client] {
        assert_eq!(fixture.request(Arc::clone(client)).await.unwrap(), RESPONSE);
    }
    server.drop_previous();
    fixture.renew(&server);
    assert_eq!(fixture.request(new_client).await.unwrap(), RESPONSE);
    fixture.request(old_client).await.unwrap_err();
}

#[tokio::test]
async fn responds_to_plain_http_with_a_hint() {
    let fixture = TlsFixture::new(&certificates(1, &key(1), "0.2"));
    let mut client = TcpStream::connect(fixture.api.address()).await.unwrap();
    client.write_all(GET).await.unwrap();
    let mut response = String::new();
    let reading = client.read_to_string(&mut response);
    timeout(TIMEOUT, reading).await.unwrap().unwrap();
    assert!(
        response.starts_with("HTTP/1.1 400 Bad Request\r\n"),
        "{response}"
    );
    assert!(response.contains("needs TLS; hint: "), "{response}");
}
