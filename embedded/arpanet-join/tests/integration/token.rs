//! Joining with a token, and finding a seed, over TCP on loopback.

use std::sync::Arc;

use crate::test_seed::{TestPolicy, TestSeed, admission, info, join, password, serve};
use arpanet_core::admission::{Admission, AdmissionPolicy, JoinToken, Seed, TokenVerifier};
use arpanet_core::roster::{NodePublicKey, Role, Roster, RosterEntry};
use arpanet_core::{ErrorKind, Result};
use arpanet_join::find_seed;
use async_trait::async_trait;

/// Admits every holder of one token.
#[derive(Debug)]
struct TokenPolicy(Arc<TestPolicy>, TokenVerifier);

#[async_trait]
impl AdmissionPolicy for TokenPolicy {
    async fn admit(&self, _: RosterEntry, _: bool) -> Result<Roster> {
        panic!("a token was treated as the password");
    }

    async fn token_public_key(&self, id: &str) -> Result<Option<NodePublicKey>> {
        Ok((id == self.1.id).then_some(self.1.public_key))
    }

    async fn admit_with_token(&self, id: &str, node: RosterEntry, replace: bool) -> Result<Roster> {
        assert_eq!(id, self.1.id);
        self.0.admit(node, replace).await
    }
}

async fn seed_with_token() -> (TestSeed, String) {
    let seed = TestSeed::new().await;
    let secret = seed.admission.generate_token_secret().unwrap();
    let token = JoinToken::new(Role::Server, secret);
    let verifier = seed.admission.token_verifier(&token).unwrap();
    let policy = Arc::new(TokenPolicy(Arc::clone(&seed.policy), verifier));
    seed.admission
        .serve(&seed.membership, policy)
        .await
        .unwrap();
    (seed, token.expose())
}

#[tokio::test]
async fn only_a_server_receives_the_password_hash() {
    let (seed, token) = seed_with_token().await;
    let token = password(&format!(" {token}\r\n"));
    let (client, node) = (admission(), info("0.2", "two", Role::Client));
    let membership = client
        .join(&token, &node, seed.seed(), false)
        .await
        .unwrap();
    assert_eq!(membership.key, seed.membership.key);
    assert!(client.password_hash().is_none() && membership.password_verifier.is_none());

    let (server, node) = (admission(), info("0.3", "three", Role::Server));
    let membership = server
        .join(&token, &node, seed.seed(), false)
        .await
        .unwrap();
    serve(&server, &membership).await.unwrap();
    let via = Seed::new(node.node, server.local_addr().unwrap());
    join(&admission(), &info("0.4", "four", Role::Client), via)
        .await
        .unwrap();
}

#[tokio::test]
async fn explains_unknown_and_truncated_tokens() {
    let (seed, token) = seed_with_token().await;
    let (_, foreign) = seed_with_token().await;
    for (text, reason) in [
        (&*foreign, "does not know this token"),
        (&token[..token.len() - 1], "incomplete or damaged"),
    ] {
        let error = seed.join("0.2", "two", text).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthenticated);
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test]
async fn finds_the_address_of_a_seed() {
    let seed = TestSeed::new().await;
    let (local, endpoint) = ("0.2".parse().unwrap(), seed.endpoint());
    assert_eq!(find_seed(local, endpoint).await.unwrap(), seed.seed());
    let error = find_seed(seed.seed().node, endpoint).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);

    // A bound socket that does not listen refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let error = find_seed(local, closed.local_addr().unwrap())
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(!error.hint().unwrap().contains("seed 0.2"), "{error}");
}
