//! Entry points for fuzz targets, which the tests of this crate also run. Compiled with `--cfg fuzzing` or `test` only.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "for fuzz targets only"
)]

use std::sync::{Arc, OnceLock};

use arpanet_core::admission::{
    AdmissionPolicy, ClusterKey, Membership, NodeInfo, Password, Secret,
};
use arpanet_core::roster::{ClusterId, NodePublicKey, Role, Roster, RosterEntry};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use async_trait::async_trait;

use crate::sealed_messages::{SealedRequest, SealedResponse, SignedIdentity};
use crate::server::{JoinServer, ServerState};
use crate::session::{JoinSide, SessionKeys, Transcript, start_pake};
use crate::wire::{HelloResponse, ProofResponse, decode};
use crate::{KdfParams, NodeIdentity, PasswordHash};

/// Sends arbitrary bytes to a seed, which must not admit anything.
pub fn unauthenticated_client(bytes: &[u8]) {
    let stream = tokio::io::join(bytes, tokio::io::sink());
    let admitted = block_on(async {
        tokio::pin!(stream);
        join_server()
            .handle_connection(&mut stream, ([192, 0, 2, 7], 4711).into(), |_| {})
            .await
    });
    assert!(
        !matches!(admitted, Ok(Some(_))),
        "an unauthenticated client was admitted"
    );
}

/// Sends an arbitrary request of a node that knows the password. With `has_identity`, its signature is valid.
fn authenticated_client(bytes: &[u8], has_identity: bool) {
    let Ok(mut request) = decode::<SealedRequest>(bytes) else {
        return;
    };
    let keys = session_keys();
    if has_identity {
        request.identity = SignedIdentity::new(joining_identity(), JoinSide::Joiner, keys);
    }
    let requested = request.info.node;
    let response = block_on(join_server().handle_request(
        &server_state(),
        keys,
        None,
        request,
        ([192, 0, 2, 7], 4711).into(),
    ));
    if let SealedResponse::Admitted(admitted) = response {
        assert!(has_identity, "admitted without a proof of identity");
        let holder = admitted.roster.holder(requested).unwrap();
        assert_eq!(holder.public_key, joining_identity().public());
    }
}

/// Parses arbitrary bytes as a request of a node that knows the password, and as a response of a seed.
pub fn sealed_messages(bytes: &[u8]) {
    authenticated_client(bytes, false);
    authenticated_client(bytes, true);
    server_responses(bytes);
}

/// Parses arbitrary bytes as a response of a seed.
fn server_responses(bytes: &[u8]) {
    let _ = decode::<HelloResponse>(bytes);
    let _ = decode::<ProofResponse>(bytes);
    if let Ok(response) = decode::<SealedResponse>(bytes)
        && let Ok(admitted) = response.into_admitted()
    {
        let _ = admitted.identity.verify(JoinSide::Seed, session_keys());
    }
}

/// Parses arbitrary bytes as a stored [`JoinState`](crate::JoinState).
pub fn state(bytes: &[u8]) {
    if let Ok(state) = serde_json::from_slice::<crate::JoinState>(bytes) {
        let text = serde_json::to_vec(&state).unwrap();
        let reparsed: crate::JoinState = serde_json::from_slice(&text).unwrap();
        assert_eq!(serde_json::to_vec(&reparsed).unwrap(), text);
    }
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: tokio::runtime::Runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    }
    RUNTIME.with(|runtime| runtime.block_on(work))
}

fn node() -> NodeAddr {
    "0.1".parse().unwrap()
}

fn identity(byte: u8) -> NodeIdentity {
    NodeIdentity::from_secret(&Secret::from_bytes([byte; 32]))
}

fn joining_identity() -> &'static NodeIdentity {
    static IDENTITY: OnceLock<NodeIdentity> = OnceLock::new();
    IDENTITY.get_or_init(|| identity(2))
}

fn entry() -> RosterEntry {
    RosterEntry::new(
        node(),
        "node1".parse().unwrap(),
        Role::Boot,
        identity(1).public(),
        0,
    )
}

fn password_hash() -> PasswordHash {
    static PASSWORD_HASH: OnceLock<PasswordHash> = OnceLock::new();
    let hash = || {
        PasswordHash::new(
            &Password::new("Apples").unwrap(),
            KdfParams::new(8 * 1024, 1, 1).unwrap(),
        )
        .unwrap()
    };
    PASSWORD_HASH.get_or_init(hash).clone()
}

pub(crate) fn server_state() -> ServerState {
    ServerState {
        membership: Membership::new(
            NodeInfo::new(node(), "node1".parse().unwrap(), Role::Boot),
            identity(1).public(),
            ClusterId::from_bytes([1; 16]),
            ClusterKey::new(1, Secret::from_bytes([2; 32])),
            [entry()].into_iter().collect(),
        ),
        password_hash: Some(password_hash()),
        policy: Arc::new(AdmitAll),
    }
}

/// Returns a new server, so that guesses of earlier runs don't count.
pub(crate) fn join_server() -> JoinServer {
    JoinServer::new(identity(1), server_state(), Arc::default())
}

pub(crate) fn session_keys() -> &'static SessionKeys {
    static KEYS: OnceLock<SessionKeys> = OnceLock::new();
    KEYS.get_or_init(|| {
        let joining_node = "0.2".parse().unwrap();
        let password_hash = password_hash();
        let (pake, _) = start_pake(JoinSide::Seed, password_hash.hash(), joining_node, node());
        let (_, client_message) =
            start_pake(JoinSide::Joiner, password_hash.hash(), joining_node, node());
        SessionKeys::agree(pake, &client_message, Transcript::default()).unwrap()
    })
}

/// Admits every node, unless it requests the server's address.
#[derive(Debug)]
struct AdmitAll;

#[async_trait]
impl AdmissionPolicy for AdmitAll {
    async fn admit(&self, joining_node: RosterEntry, _replace: bool) -> Result<Roster> {
        if joining_node.node == node() {
            return Err(Error::new(ErrorKind::AlreadyExists, "it is taken"));
        }
        Ok([entry(), joining_node].into_iter().collect())
    }

    async fn withdraw(&self, _node: NodeAddr, _identity: NodePublicKey) -> Result<bool> {
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::corpus::{check_inputs, seed_directory};

    use super::*;

    #[test]
    fn admits_no_unauthenticated_client() {
        check_inputs(
            seed_directory("join_stranger"),
            2_000,
            unauthenticated_client,
        );
    }

    #[test]
    fn admits_no_node_under_another_identity() {
        check_inputs(seed_directory("join_applicant"), 500, sealed_messages);
    }

    #[test]
    fn parses_any_join_state_or_rejects_it() {
        check_inputs(seed_directory("state_files"), 10_000, state);
    }
}
