//! Entry points for fuzz targets, which the tests of this crate also run. Compiled with `--cfg fuzzing` or `test` only.
#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "for fuzz targets only"
)]

mod responses;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use arpanet_core::admission::{ClusterKey, Membership, NodeInfo, Secret};
use arpanet_core::discovery::{Discovery, Health, Instance, Selector};
use arpanet_core::kv::{Entry, HeldLock, Key, KeyValue, Revision, SessionId};
use arpanet_core::roster::{ClusterId, NodePublicKey, Role};
use arpanet_core::unstructured::Unstructured;
use arpanet_core::watch::{Change, Watch};
use arpanet_core::{Error, NodeAddr, ServiceName};
use bytes::Bytes;

pub(crate) use self::responses::ResponseScript;
use crate::client::ConsulClient;
use crate::registry::ServiceRegistry;
use crate::{ConsulConfig, ConsulDiscovery, ConsulKeyValue};

/// Time limit of a call, on a paused clock.
const QUERY_TIMEOUT: Duration = Duration::from_secs(600);
/// Time limit for a change of a watch, and the number of changes to check.
const WATCH_TIMEOUT_AND_CHANGES: (Duration, usize) = (Duration::from_secs(5), 8);
/// Exceeds the size limit of transactions.
const LARGE_VALUE_BYTES: usize = 400 * 1024;
/// Maximum length of a part of an error, with Consul's message.
const MAX_ERROR_CHARS: usize = 600;

/// Calls one operation while Consul returns arbitrary responses. The result must be valid, or an error with a limited
/// message.
///
/// Most of the generated responses match the request.
pub fn consul_responses(bytes: &[u8]) {
    let mut input = Unstructured::new(bytes);
    let operation = input.byte();
    let script = ResponseScript::generate(&mut input);
    // With a paused clock, timeouts take no time.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(run_call(operation, script));
}

async fn run_call(operation: u8, script: ResponseScript) {
    let config = ConsulConfig::default();
    let mut client = ConsulClient::new(&config).unwrap();
    client.http.script = Some(script.into());
    let call = async {
        match operation % 20 {
            operation @ 0..=11 => {
                call_key_value(operation, ConsulKeyValue::with_client(client, &config)).await
            }
            operation => call_discovery(operation, client, config).await,
        }
    };
    if let Err(error) = tokio::time::timeout(QUERY_TIMEOUT, call).await.unwrap() {
        let mut cause: Option<&dyn std::error::Error> = Some(&error);
        while let Some(error) = cause {
            let message = error.to_string();
            assert!(message.chars().count() <= MAX_ERROR_CHARS, "{message:?}");
            assert!(!message.contains(char::is_control), "{message:?}");
            cause = error.source();
        }
    }
}

async fn call_key_value(operation: u8, store: ConsulKeyValue) -> Result<(), Error> {
    let key: Key = "a/b".parse().unwrap();
    let session = SessionId("mine".to_owned());
    match operation {
        0 => check_entry(store.get(&key).await?.as_ref()),
        1 => check_revision(store.put(&key, Bytes::from_static(b"value")).await?),
        2 => check_revision(store.put(&key, vec![7; LARGE_VALUE_BYTES].into()).await?),
        3 => {
            let expected = Some(Revision(3));
            let value = Bytes::from_static(b"value");
            check_revision(store.compare_and_swap(&key, expected, value).await?);
        }
        4 => store.delete(&key).await?,
        5 => {
            let keys = store.list("a/").await?;
            assert!(keys.is_sorted());
            assert!(keys.iter().all(|key| key.as_str().starts_with("a/")));
        }
        6 => {
            let watch = store.watch("a/").await?;
            check_watch(watch, |key, entry| {
                assert!(key.as_str().starts_with("a/"));
                check_entry(Some(entry));
            })
            .await;
        }
        7 => assert_ne!(store.open_session(WATCH_TIMEOUT_AND_CHANGES.0).await?.0, ""),
        8 => store.renew_session(&session).await?,
        9 => {
            let lock = store.try_lock(&key, &session).await?;
            assert!(lock.is_none_or(|lock| lock.key == key && lock.session == session));
        }
        10 => {
            store.unlock(&key, &session).await?;
            if let Some(HeldLock { session, .. }) = store.holder(&key).await? {
                assert_ne!(session.0, "");
            }
        }
        _ => {
            let lock = store.campaign(&key, &session).await?;
            assert!(lock.key == key && lock.session == session);
        }
    }
    Ok(())
}

fn check_entry(entry: Option<&Entry>) {
    if let Some(entry) = entry {
        check_revision(entry.revision);
    }
}

/// Revision 0 stands for a missing entry.
fn check_revision(revision: Revision) {
    assert_ne!(revision, Revision(0));
}

async fn call_discovery(
    operation: u8,
    client: ConsulClient,
    config: ConsulConfig,
) -> Result<(), Error> {
    let web: ServiceName = "web".parse().unwrap();
    let discovery = discovery(client, config);
    let local_node = node(1);
    match operation {
        12 => {
            let instances = discovery.lookup(&web).await?;
            let ids: BTreeSet<_> = instances.iter().map(|instance| &instance.id).collect();
            assert_eq!(ids.len(), instances.len());
            for instance in &instances {
                assert_eq!(instance.service, web);
                assert_eq!(instance.health, Health::Passing);
            }
        }
        13 => {
            for summary in discovery.services().await? {
                assert!(summary.passing <= summary.total && summary.total > 0);
                assert!(!crate::translate::is_reserved(summary.service.as_str()));
            }
        }
        14 => {
            let members = discovery.members().await?;
            let nodes: BTreeSet<_> = members.iter().map(|member| member.node).collect();
            assert_eq!(nodes.len(), members.len());
        }
        15 => {
            let watch = discovery.watch(Selector::Service(web.clone())).await?;
            check_watch(watch, |id, instance| {
                assert!(*id == instance.id && instance.service == web);
            })
            .await;
        }
        16 => {
            let watch = discovery.watch(Selector::All).await?;
            check_watch(watch, |id, instance| assert_eq!(*id, instance.id)).await;
        }
        17 => {
            let watch = discovery.watch_members().await?;
            check_watch(watch, |node, member| assert_eq!(*node, member.node)).await;
        }
        18 => discovery.remove_member(node(2)).await?,
        _ => {
            let id = "0.1:web".parse().unwrap();
            let instance = Instance::new(id, web, local_node.overlay(), 80, local_node);
            discovery.register(instance.clone()).await?;
            discovery.deregister(&instance.id).await?;
        }
    }
    Ok(())
}

fn node(index: u16) -> NodeAddr {
    NodeAddr::from_index(index).unwrap()
}

fn discovery(client: ConsulClient, config: ConsulConfig) -> ConsulDiscovery {
    let local_node = NodeInfo::new(node(1), "node1".parse().unwrap(), Role::Boot);
    let membership = Membership::new(
        local_node.clone(),
        NodePublicKey::from_bytes([1; 32]),
        ClusterId::from_bytes([1; 16]),
        ClusterKey::new(1, Secret::from_bytes([2; 32])),
        std::iter::empty().collect(),
    );
    let registry = ServiceRegistry::new(client.clone(), local_node, "node1".to_owned(), &config);
    let discovery = ConsulDiscovery::with_client(client, config);
    discovery.set_running(&membership, registry);
    discovery
}

/// Checks the first changes of a watch.
async fn check_watch<K, V>(mut watch: Watch<K, V>, check: impl Fn(&K, &V))
where
    K: Ord + Clone + Debug,
    V: Clone + PartialEq + Debug,
{
    let (timeout, max_changes) = WATCH_TIMEOUT_AND_CHANGES;
    for _ in 0..max_changes {
        match tokio::time::timeout(timeout, watch.next()).await {
            Ok(Some(Change::Snapshot(set))) => {
                set.iter().for_each(|(key, value)| check(key, value))
            }
            Ok(Some(Change::Upsert(key, value))) => check(&key, &value),
            Ok(Some(_)) => {}
            Ok(None) | Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::corpus::{check_inputs, seed_directory};

    #[test]
    fn validates_any_response_of_consul() {
        check_inputs(
            seed_directory("consul_answers"),
            1_000,
            super::consul_responses,
        );
    }
}
