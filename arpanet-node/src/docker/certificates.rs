//! Certificates of the node for the Docker APIs of the cluster. Their certificate authority is derived from the cluster key.

use std::path::Path;
use std::time::{Duration, SystemTime};

use arpanet_core::admission::{ClusterKey, ClusterKeys};
use arpanet_core::cluster::{Subsystem, SubsystemContext};
use arpanet_core::task::spawn_boxed;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_docker::{ApiCertificates, ClientTls, ServerTls};
use arpanet_macros::async_impl;
use arpanet_util::file::replace_file_unsynced;
use arpanet_util::input::{self, MAX_SECRET_BYTES};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use zeroize::Zeroizing;

use crate::paths::{DockerClientFiles, Paths};
use crate::state::files::{create_dir, file_error};

/// Certificates expire after this time if no agent runs.
const VALIDITY: Duration = Duration::from_secs(30 * 24 * 60 * 60);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// Time in which certificates of the former authority are accepted after a key rotation. Gossip has the same limit.
const OVERLAP: Duration = Duration::from_secs(5);

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Issues and renews the certificates of this node's Docker API and of this host's Docker client.
#[derive(Debug)]
pub(crate) struct DockerCertificates {
    files: DockerClientFiles,
    names: Vec<String>,
    server: Mutex<Option<watch::Receiver<ServerTls>>>,
    client: Mutex<Option<watch::Receiver<ClientTls>>>,
    renewal: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl DockerCertificates {
    /// Starts nothing.
    pub(crate) fn new(paths: &Paths, domain: &str) -> Self {
        Self {
            files: paths.docker_client(),
            // `localhost` is for clients that connect through an SSH tunnel.
            names: vec![format!("docker.service.{domain}"), "localhost".to_owned()],
            server: Mutex::default(),
            client: Mutex::default(),
            renewal: Mutex::default(),
        }
    }

    /// The certificates of the server, updated after each renewal.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) before the subsystem has started.
    pub(crate) fn server(&self) -> Result<watch::Receiver<ServerTls>> {
        let message = "the Docker API has no certificate yet";
        let server = self.server.lock().clone();
        server.ok_or_else(|| Error::new(ErrorKind::Unavailable, message))
    }

    /// The current certificates for calls to other nodes.
    ///
    /// # Errors
    /// Same as [`server`](Self::server).
    pub(crate) fn client(&self) -> Result<ClientTls> {
        let client = self
            .client
            .lock()
            .as_ref()
            .map(|client| client.borrow().clone());
        client.ok_or_else(|| Error::new(ErrorKind::Unavailable, "this node is still starting"))
    }
}

#[async_impl]
impl Subsystem for DockerCertificates {
    fn name(&self) -> &'static str {
        "the certificates of the Docker API"
    }

    async fn start(&self, context: &SubsystemContext) -> Result<()> {
        if self.renewal.lock().is_some() {
            return Ok(());
        }
        let keys = match context.discovery.watch_keys().await {
            Ok(keys) => Some(keys),
            // The key never changes.
            Err(error) if error.kind() == ErrorKind::Unsupported => None,
            Err(error) => return Err(error),
        };
        let membership = &context.membership;
        let key = match &keys {
            Some(keys) => keys.borrow().key.clone(),
            None => membership.key.clone(),
        };
        let names = self.names.iter().cloned();
        let certificates =
            ApiCertificates::new(membership.cluster, &key, membership.local_node.node, names)?;
        let (server, receiver) = watch::channel(certificates.server(expiry())?);
        let (client, client_receiver) = watch::channel(certificates.client_tls(expiry())?);
        *self.client.lock() = Some(client_receiver);
        let renewal = Renewal {
            client,
            client_key: client_key(&self.files, &certificates)?,
            files: self.files.clone(),
            certificates,
            server,
            key,
            former_accepted_until: None,
        };
        let written = renewal.write().await;
        if let Err(error) = &written {
            // Only the Docker client of this host needs the files.
            context.warn(format!(
                "could not write the certificate of this host's Docker client: {error}"
            ));
        }
        let task = spawn_boxed(renewal.run(keys, written.is_ok()));
        *self.renewal.lock() = Some(AbortOnDropHandle::new(task));
        *self.server.lock() = Some(receiver);
        Ok(())
    }

    async fn stop(&self) -> Result<()> {
        *self.renewal.lock() = None;
        Ok(())
    }
}

/// Returns the existing private key of the Docker client, or a new one if that is missing or damaged.
fn client_key(
    files: &DockerClientFiles,
    certificates: &ApiCertificates,
) -> Result<Zeroizing<String>> {
    let existing = input::read_to_string(files.key(), MAX_SECRET_BYTES).map(Zeroizing::new);
    match existing {
        Ok(key) if certificates.client(&key, expiry()).is_ok() => Ok(key),
        _ => ApiCertificates::client_key(),
    }
}

fn expiry() -> SystemTime {
    SystemTime::now() + VALIDITY
}

/// Renews the certificates each day and after each rotation of the cluster key.
struct Renewal {
    files: DockerClientFiles,
    /// In PEM format.
    client_key: Zeroizing<String>,
    certificates: ApiCertificates,
    server: watch::Sender<ServerTls>,
    client: watch::Sender<ClientTls>,
    key: ClusterKey,
    /// When certificates of the former authority expire.
    former_accepted_until: Option<Instant>,
}

impl Renewal {
    async fn run(mut self, mut keys: Option<watch::Receiver<ClusterKeys>>, mut is_written: bool) {
        loop {
            let interval = if is_written {
                RENEWAL_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            let renewal = Instant::now() + interval;
            let next = self
                .former_accepted_until
                .map_or(renewal, |until| until.min(renewal));
            let changed = async {
                match &mut keys {
                    Some(keys) => {
                        let changed = keys.changed().await;
                        changed.map(|()| keys.borrow_and_update().key.clone())
                    }
                    None => std::future::pending().await,
                }
            };
            let renewed = tokio::select! {
                key = changed => match key {
                    Ok(key) => self.rotate(key),
                    // The node is stopping.
                    Err(_) => return,
                },
                () = sleep_until(next) => Ok(()),
            };
            let has_passed = |until: &mut Instant| *until <= Instant::now();
            if self.former_accepted_until.take_if(has_passed).is_some() {
                self.certificates.drop_previous();
            }
            let result = match renewed.and_then(|()| self.issue()) {
                Ok(()) => self.write().await,
                Err(error) => Err(error),
            };
            is_written = result.is_ok();
            if let Err(error) = result {
                tracing::warn!(%error, "could not renew the certificates of the Docker API; retrying");
            }
        }
    }

    fn issue(&self) -> Result<()> {
        self.server
            .send_replace(self.certificates.server(expiry())?);
        self.client
            .send_replace(self.certificates.client_tls(expiry())?);
        Ok(())
    }

    fn rotate(&mut self, key: ClusterKey) -> Result<()> {
        if key == self.key {
            return Ok(());
        }
        self.certificates.rotate(&key)?;
        // A removed node can still have the former key.
        let overlap = if key.removal_count > self.key.removal_count {
            Duration::ZERO
        } else {
            OVERLAP
        };
        self.former_accepted_until = Some(Instant::now() + overlap);
        self.key = key;
        Ok(())
    }

    /// Writes the files of the Docker client. The private key never changes, so clients can read the files at any time.
    async fn write(&self) -> Result<()> {
        let client = self.certificates.client(&self.client_key, expiry())?;
        let (files, key) = (self.files.clone(), self.client_key.clone());
        let write = move || {
            create_dir(files.directory(), 0o700)?;
            replace(&files.ca_certificates(), &client.authorities)?;
            replace(&files.key(), &key)?;
            replace(&files.certificate(), &client.certificate)
        };
        spawn_blocking(write).await?
    }
}

/// Writes a file atomically, for root only. Does not sync it to the disk, because each start of the agent writes it again.
fn replace(path: &Path, text: &str) -> Result<()> {
    replace_file_unsynced(path, text.as_bytes(), 0o600).map_err(file_error("write", path))
}

#[cfg(test)]
mod tests {
    use arpanet_core::admission::Secret;
    use arpanet_core::roster::ClusterId;

    use super::*;

    #[tokio::test]
    async fn accepts_certificates_of_the_former_key_briefly_unless_a_node_was_removed() {
        let directory = tempfile::tempdir().unwrap();
        let key = |id| ClusterKey::new(id, Secret::from_bytes([1; 32]));
        let cluster = ClusterId::from_bytes([1; 16]);
        let node = "0.2".parse().unwrap();
        let certificates = ApiCertificates::new(cluster, &key(1), node, []).unwrap();
        let (server, _receiver) = watch::channel(certificates.server(expiry()).unwrap());
        let mut renewal = Renewal {
            files: Paths::new(directory.path().to_owned(), directory.path().to_owned())
                .docker_client(),
            client_key: ApiCertificates::client_key().unwrap(),
            client: watch::Sender::new(certificates.client_tls(expiry()).unwrap()),
            certificates,
            server,
            key: key(1),
            former_accepted_until: None,
        };
        renewal.rotate(key(1)).unwrap();
        assert_eq!(renewal.former_accepted_until, None);
        renewal.rotate(key(2)).unwrap();
        assert!(renewal.former_accepted_until.unwrap() > Instant::now() + OVERLAP / 2);
        renewal.rotate(key(3).with_removal_count(1)).unwrap();
        assert!(renewal.former_accepted_until.unwrap() <= Instant::now());

        // A damaged private key is replaced.
        renewal.write().await.unwrap();
        let stored_key = || client_key(&renewal.files, &renewal.certificates).unwrap();
        assert_eq!(stored_key(), renewal.client_key);
        std::fs::write(renewal.files.key(), "damaged").unwrap();
        assert_ne!(*stored_key(), "damaged");
    }
}
