//! [`Admission`] over TCP on the underlay.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::admission::{
    Admission, AdmissionPolicy, ClusterKey, JoinToken, Membership, NodeInfo, Password,
    PasswordVerifier, SOLICITATION_PREFIX, Secret, Seed, TokenVerifier,
};
use arpanet_core::roster::{ClusterId, Roster, RosterEntry};
use arpanet_core::task::spawn_boxed;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_macros::async_impl;
use arpanet_util::dual_stack;
use parking_lot::Mutex;
use tokio::net::{TcpListener, UdpSocket};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::client::{self, AdmissionRequest};
use crate::error::{self, BACKEND};
use crate::identity::random_bytes;
use crate::rate_limit::GuessQueue;
use crate::server::{JoinServer, ServerState};
use crate::server_probe::client_without_server;
use crate::token::TokenKey;
use crate::{JoinConfig, NodeIdentity, PasswordHash, password_hash};

/// Time in which members stop sending datagrams to a node that was reset or forgotten.
const REMOVAL_TIME: Duration = Duration::from_secs(4);
/// Members contact a lost node at least twice in this time.
const MAX_CONTACT_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum size of datagrams between members, which contain encrypted gossip or a handshake.
const MIN_DATAGRAM_BYTES: usize = 32;

/// [`Admission`] over TCP on the underlay.
///
/// Each value belongs to one node. On nodes that admit others, it stores the [password hash](Self::password_hash), but
/// never the password.
#[derive(Debug)]
pub struct JoinAdmission {
    config: JoinConfig,
    identity: NodeIdentity,
    password_hash: Mutex<Option<PasswordHash>>,
    guess_queue: Arc<GuessQueue>,
    running_server: Mutex<Option<RunningServer>>,
}

#[derive(Debug)]
struct RunningServer {
    server: Arc<JoinServer>,
    task: AbortOnDropHandle<()>,
    address: SocketAddr,
}

impl JoinAdmission {
    /// Creates a value without opening a port; [`serve`](Admission::serve) does that.
    #[must_use]
    pub fn new(config: JoinConfig, identity: NodeIdentity) -> Self {
        Self {
            config,
            identity,
            password_hash: Mutex::new(None),
            guess_queue: Arc::default(),
            running_server: Mutex::new(None),
        }
    }

    /// Sets the password hash of an earlier run, so that the node can admit others without the password.
    #[must_use]
    pub fn with_password_hash(self, password_hash: Option<PasswordHash>) -> Self {
        *self.password_hash.lock() = password_hash;
        self
    }

    /// Returns the password hash. It exists after `create_cluster`, and after `join` as a server. `serve` replaces it
    /// if the membership has a changed password.
    #[must_use]
    pub fn password_hash(&self) -> Option<PasswordHash> {
        self.password_hash.lock().clone()
    }

    /// Returns this node's identity.
    #[must_use]
    pub const fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    /// Returns the listening address while the node admits others.
    #[must_use]
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.running_server
            .lock()
            .as_ref()
            .map(|running| running.address)
    }

    /// Returns a request for the node's own address, without replacing another node.
    fn admission_request<'a>(
        &'a self,
        password: &'a Password,
        node: &'a NodeInfo,
        seed: Seed,
    ) -> AdmissionRequest<'a> {
        AdmissionRequest {
            password,
            node,
            identity: &self.identity,
            udp_port: self.udp_port(),
            replace: false,
            withdraw: false,
            seed,
        }
    }

    fn udp_port(&self) -> u16 {
        self.config.udp_port.unwrap_or(self.config.listen.port())
    }

    /// Checks whether other nodes send datagrams to this host. Members do that for a while if a node of theirs has lost
    /// its state.
    async fn detect_existing_cluster(&self, node: &NodeInfo) -> Result<()> {
        let duration = self.config.cluster_detection_time;
        if duration.is_zero() {
            return Ok(());
        }
        let address = SocketAddr::new(self.config.listen.ip(), self.udp_port());
        let socket = dual_stack::bind_udp(address).and_then(|socket| {
            socket.set_nonblocking(true)?;
            UdpSocket::from_std(socket)
        });
        let Ok(socket) = socket else {
            // The port is in use, which is reported when the tunnel starts.
            return Ok(());
        };
        let Ok(mut sender) = timeout(duration, next_sender(&socket)).await else {
            return Ok(());
        };
        let started = Instant::now();
        while started.elapsed() < REMOVAL_TIME {
            match timeout(MAX_CONTACT_INTERVAL, next_sender(&socket)).await {
                Ok(next) => sender = next,
                Err(_) => return Ok(()),
            }
        }
        Err(match client_without_server(node.node, sender).await {
            Some(client) => error::existing_cluster_without_server(sender, client),
            None => error::existing_cluster(sender),
        })
    }

    fn bind(&self) -> Result<(TcpListener, SocketAddr)> {
        let open = || {
            let listener = dual_stack::bind_tcp(self.config.listen)?;
            listener.set_nonblocking(true)?;
            let listener = TcpListener::from_std(listener)?;
            let address = listener.local_addr()?;
            Ok((listener, address))
        };
        open().map_err(|source: std::io::Error| {
            let endpoint = self.config.listen;
            let message = format!("{} is not available", error::tcp_endpoint(endpoint));
            Error::new(ErrorKind::Unavailable, message)
                .operation("serve")
                .backend(BACKEND)
                .with_hint(format!(
                    "find the process that uses it: ss -ltnp 'sport = :{}'",
                    endpoint.port()
                ))
                .with_source(source)
        })
    }
}

/// Waits for a datagram that can come from a member of a cluster, and returns its sender.
async fn next_sender(socket: &UdpSocket) -> SocketAddr {
    let mut datagram = [0; MIN_DATAGRAM_BYTES];
    loop {
        match socket.recv_from(&mut datagram).await {
            // Shorter datagrams can't come from a member.
            Ok((MIN_DATAGRAM_BYTES, sender)) if !datagram.starts_with(&SOLICITATION_PREFIX) => {
                return dual_stack::canonical(sender);
            }
            Ok(_) => {}
            // An ICMP error, for example. No datagrams are expected after it.
            Err(_) => std::future::pending().await,
        }
    }
}

#[async_impl]
impl Admission for JoinAdmission {
    async fn create_cluster(&self, password: &Password, node: &NodeInfo) -> Result<Membership> {
        let cluster = ClusterId::from_bytes(*random_bytes()?);
        let key = ClusterKey::new(1, Secret::from_bytes(*random_bytes()?));
        let hashing = password_hash::hash_password(password, self.config.kdf, None);
        let (password_hash, detection) = tokio::join!(hashing, self.detect_existing_cluster(node));
        detection?;
        let password_hash = password_hash?;
        let identity = self.identity.public();
        let entry = RosterEntry::new(node.node, node.name.clone(), node.role, identity, 0)
            .with_endpoint(node.advertise);
        let roster = Roster::from_iter([entry]);
        *self.password_hash.lock() = Some(password_hash);
        Ok(Membership::new(
            node.clone(),
            identity,
            cluster,
            key,
            roster,
        ))
    }

    async fn join(
        &self,
        password: &Password,
        node: &NodeInfo,
        seed: Seed,
        replace: bool,
    ) -> Result<Membership> {
        if node.node == seed.node {
            let message = format!("the seed {} is this node", seed.node);
            return Err(error::join_error(ErrorKind::InvalidInput, message)
                .with_hint("use a node that is already in the cluster"));
        }
        let request = AdmissionRequest {
            replace,
            ..self.admission_request(password, node, seed)
        };
        let (mut membership, password_hash) = client::join(&self.config, &request).await?;
        // The seed may not know its own endpoint, but this one was just used.
        let seed_endpoint = dual_stack::canonical(seed.endpoint);
        membership.roster.set_endpoint(seed.node, seed_endpoint);
        // After a password change, the members must distinguish the new hash from older ones.
        if let Some(password_hash) = &password_hash
            && membership.key.password_key_id != 0
        {
            membership.password_verifier = Some(password_hash.to_verifier()?);
        }
        *self.password_hash.lock() = password_hash;
        Ok(membership)
    }

    async fn withdraw(&self, password: &Password, node: &NodeInfo, seed: Seed) -> Result<bool> {
        let request = AdmissionRequest {
            withdraw: true,
            ..self.admission_request(password, node, seed)
        };
        client::withdraw(&self.config, &request).await
    }

    async fn create_password_verifier(&self, password: &Password) -> Result<PasswordVerifier> {
        password_hash::hash_password(password, self.config.kdf, None)
            .await?
            .to_verifier()
    }

    fn password_verifier(&self) -> Result<Option<PasswordVerifier>> {
        let password_hash = self.password_hash();
        password_hash.map(|hash| hash.to_verifier()).transpose()
    }

    fn generate_token_secret(&self) -> Result<Secret<16>> {
        Ok(Secret::from_bytes(*random_bytes()?))
    }

    fn token_verifier(&self, token: &JoinToken) -> Result<TokenVerifier> {
        Ok(TokenKey::new(token).verifier())
    }

    async fn serve(&self, membership: &Membership, policy: Arc<dyn AdmissionPolicy>) -> Result<()> {
        if let Some(verifier) = &membership.password_verifier {
            *self.password_hash.lock() = Some(PasswordHash::from_verifier(verifier)?);
        }
        let entry = membership.roster.holder(membership.local_node.node);
        let password_hash = match (membership.local_node.role.admits(), self.password_hash()) {
            (false, _) => {
                *self.password_hash.lock() = None;
                None
            }
            // A promoted client receives its hash later.
            (true, None) if entry.is_some_and(|entry| entry.generation > 1) => None,
            (true, Some(password_hash)) => Some(password_hash),
            (true, None) => {
                return Err(Error::new(
                    ErrorKind::Corrupt,
                    "this node can't admit others, because its password hash is missing",
                )
                .operation("serve")
                .backend(BACKEND)
                .with_hint("join again with the password"));
            }
        };
        let state = ServerState {
            membership: membership.clone(),
            password_hash,
            policy,
        };
        let mut running = self.running_server.lock();
        if let Some(running) = running
            .as_ref()
            .filter(|running| !running.task.is_finished())
        {
            running.server.set_state(state);
            return Ok(());
        }
        let (listener, address) = self.bind()?;
        let server = Arc::new(JoinServer::new(
            self.identity.clone(),
            state,
            Arc::clone(&self.guess_queue),
        ));
        let task = AbortOnDropHandle::new(spawn_boxed(Arc::clone(&server).run(listener)));
        *running = Some(RunningServer {
            server,
            task,
            address,
        });
        Ok(())
    }

    async fn stop(&self) -> Result<()> {
        let running = self.running_server.lock().take();
        if let Some(running) = running {
            running.task.abort();
            // Wait until the task has closed the port.
            let _ = running.task.await;
        }
        Ok(())
    }
}
