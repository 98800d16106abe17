//! Joining over TCP on loopback: results and error messages.

use std::sync::Arc;

use crate::test_seed::{
    PASSWORD, TestSeed, admission, admission_with, config, info, join, password, serve,
};
use arpanet_core::ErrorKind;
use arpanet_core::admission::{Admission, Seed};
use arpanet_core::roster::Role;
use arpanet_join::{JoinAdmission, JoinState, NodeIdentity};

#[tokio::test]
async fn joins_with_the_correct_password() {
    let test_seed = TestSeed::new().await;
    let second = admission();
    let node = info("0.2", "two", Role::Server);
    let membership = join(&second, &node, test_seed.seed()).await.unwrap();
    assert_eq!(membership.cluster, test_seed.membership.cluster);
    assert_eq!(membership.key, test_seed.membership.key);
    assert_eq!(membership.public_key, second.identity().public());
    // The seed's roster, with the endpoint at which the seed was reached.
    let mut roster = test_seed.policy.0.lock().unwrap().clone();
    roster.set_endpoint(test_seed.seed().node, test_seed.endpoint());
    assert_eq!(membership.roster, roster);
    let entry = membership.roster.holder(node.node).unwrap();
    assert_eq!(entry.public_key, second.identity().public());
    assert_eq!(entry.endpoint, Some("127.0.0.1:40000".parse().unwrap()));
    // A second call returns the same membership.
    let repeated = join(&second, &node, test_seed.seed()).await.unwrap();
    assert_eq!(repeated, membership);
}

#[tokio::test]
async fn publishes_an_advertised_endpoint() {
    let test_seed = TestSeed::new().await;
    let endpoint = Some("203.0.113.9:7000".parse().unwrap());
    let node = info("0.2", "two", Role::Client).advertise(endpoint);
    let membership = join(&admission(), &node, test_seed.seed()).await.unwrap();
    assert_eq!(
        membership.roster.holder(node.node).unwrap().endpoint,
        endpoint
    );
}

#[tokio::test]
async fn a_server_admits_others_after_a_restart() {
    let test_seed = TestSeed::new().await;
    let second = admission();
    let node = info("0.2", "two", Role::Server);
    let membership = join(&second, &node, test_seed.seed()).await.unwrap();
    let mut state = JoinState::new(second.identity());
    state.password_hash = second.password_hash();
    state.membership = Some(membership);
    let stored = serde_json::to_string(&state).unwrap();
    drop(second);
    test_seed.admission.stop().await.unwrap();

    let state: JoinState = serde_json::from_str(&stored).unwrap();
    let membership = state.membership.unwrap();
    let second = JoinAdmission::new(config(), NodeIdentity::from_secret(&state.identity))
        .with_password_hash(state.password_hash);
    serve(&second, &membership).await.unwrap();
    let seed = Seed::new(node.node, second.local_addr().unwrap());
    let node = info("0.3", "three", Role::Client);
    let third = join(&admission(), &node, seed).await.unwrap();
    assert_eq!(third.key, test_seed.membership.key);
    assert_eq!(third.roster.holders().count(), 3);
}

#[tokio::test]
async fn rejects_a_wrong_password() {
    let test_seed = TestSeed::new().await;
    let error = test_seed.join("0.2", "two", "Pears").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthenticated);
    assert!(!error.is_retryable());
    assert!(
        error.to_string().starts_with("the password is wrong"),
        "{error}"
    );
    assert!(error.hint().is_some());
    assert_eq!(test_seed.policy.0.lock().unwrap().holders().count(), 1);
}

#[tokio::test]
async fn rejects_all_guesses_after_five_wrong_ones() {
    let test_seed = TestSeed::new().await;
    for guess in ["a", "b", "c", "d", "e"] {
        let error = test_seed.join("0.2", "two", guess).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthenticated);
    }
    for guess in ["f", PASSWORD] {
        let error = test_seed.join("0.2", "two", guess).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(
            error.to_string().contains("too many wrong passwords"),
            "{error}"
        );
        assert!(
            error.hint().unwrap().starts_with("try again in"),
            "{error:?}"
        );
    }
    // A new policy does not reset the limit.
    serve(&test_seed.admission, &test_seed.membership)
        .await
        .unwrap();
    assert!(test_seed.join("0.2", "two", PASSWORD).await.is_err());
}

#[tokio::test]
async fn does_not_limit_correct_passwords() {
    let test_seed = TestSeed::new().await;
    for number in 2..20 {
        test_seed
            .join(&format!("0.{number}"), &format!("n{number}"), PASSWORD)
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn admits_twenty_nodes_behind_one_address_at_once() {
    let test_seed = Arc::new(TestSeed::new().await);
    let joins: Vec<_> = (2..22)
        .map(|number| {
            let test_seed = Arc::clone(&test_seed);
            tokio::spawn(async move {
                test_seed
                    .join(&format!("0.{number}"), &format!("n{number}"), PASSWORD)
                    .await
            })
        })
        .collect();
    for task in joins {
        task.await.unwrap().unwrap();
    }
    assert_eq!(test_seed.policy.0.lock().unwrap().holders().count(), 21);
}

#[tokio::test]
async fn names_the_holder_of_a_taken_address_or_name() {
    let test_seed = TestSeed::new().await;
    test_seed.join("0.2", "two", PASSWORD).await.unwrap();
    let error = test_seed.join("0.2", "other", PASSWORD).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);
    assert!(error.to_string().contains("two"), "{error}");
    assert_eq!(error.hint(), Some("choose another"));
    let error = test_seed.join("0.3", "two", PASSWORD).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);
    assert!(error.to_string().contains("the name two"), "{error}");
}

#[tokio::test]
async fn replaces_a_node_on_request() {
    let test_seed = TestSeed::new().await;
    test_seed.join("0.2", "two", PASSWORD).await.unwrap();
    let reinstalled = admission();
    let node = info("0.2", "two", Role::Client);
    let membership = reinstalled
        .join(&password(PASSWORD), &node, test_seed.seed(), true)
        .await
        .unwrap();
    let entry = membership.roster.holder("0.2".parse().unwrap()).unwrap();
    assert_eq!(entry.public_key, reinstalled.identity().public());
}

#[tokio::test]
async fn a_client_stores_no_password_hash_and_suggests_servers() {
    let test_seed = TestSeed::new().await;
    let client = admission();
    let node = info("0.14", "client", Role::Client);
    let mut membership = join(&client, &node, test_seed.seed()).await.unwrap();
    assert!(client.password_hash().is_none());
    let boot = membership
        .roster
        .holder(test_seed.seed().node)
        .unwrap()
        .clone();
    let endpoint = "192.168.8.120:51820".parse().unwrap();
    membership.roster = [boot.with_endpoint(Some(endpoint))].into_iter().collect();
    serve(&client, &membership).await.unwrap();
    let seed = Seed::new(node.node, client.local_addr().unwrap());
    let node = info("0.3", "three", Role::Client);
    let error = join(&admission(), &node, seed).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    assert!(error.to_string().contains("0.14"), "{error}");
    assert!(
        error.hint().unwrap().contains("0.1 at 192.168.8.120:51820"),
        "{error:?}"
    );
}

#[tokio::test]
async fn names_the_node_that_answers_instead_of_the_seed() {
    let test_seed = TestSeed::new().await;
    let seed = Seed::new("0.9".parse().unwrap(), test_seed.endpoint());
    let node = info("0.2", "two", Role::Client);
    let error = join(&admission(), &node, seed).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert!(error.to_string().contains("node 0.1 answers"), "{error}");
    let self_as_seed = Seed::new("0.2".parse().unwrap(), test_seed.endpoint());
    let node = info("0.2", "two", Role::Client);
    let error = join(&admission(), &node, self_as_seed).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
}

#[tokio::test]
async fn stop_frees_the_port_and_serve_replaces_the_policy() {
    let test_seed = TestSeed::new().await;
    let endpoint = test_seed.endpoint();
    let new_policy = serve(&test_seed.admission, &test_seed.membership)
        .await
        .unwrap();
    assert_eq!(test_seed.endpoint(), endpoint);
    test_seed.join("0.2", "two", PASSWORD).await.unwrap();
    assert_eq!(new_policy.0.lock().unwrap().holders().count(), 2);
    assert_eq!(test_seed.policy.0.lock().unwrap().holders().count(), 1);
    test_seed.admission.stop().await.unwrap();
    test_seed.admission.stop().await.unwrap();
    assert!(test_seed.admission.local_addr().is_none());
    std::net::TcpListener::bind(endpoint).unwrap();
}

#[tokio::test]
async fn reports_a_port_in_use_and_a_missing_password_hash() {
    let test_seed = TestSeed::new().await;
    let other = admission_with(config().listen(test_seed.endpoint()));
    let node = info("0.1", "one", Role::Boot);
    let error = serve(&other, &test_seed.membership).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    let membership = other
        .create_cluster(&password(PASSWORD), &node)
        .await
        .unwrap();
    let error = serve(&other, &membership).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let port = test_seed.endpoint().port().to_string();
    assert!(error.to_string().contains(&port), "{error}");
    assert_ne!(membership.cluster, test_seed.membership.cluster);
}
