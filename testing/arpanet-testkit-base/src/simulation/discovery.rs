//! Simulated discovery.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::Instant;

use super::discovery_process::{DiscoveryProcess, PublishedState, RosterUpdate};
use super::replication::ACK_TIMEOUT;
use super::state::{HostHandle, WorldState};
use super::underlay_state::HostIndex;
use arpanet_core::admission::{ClusterKeys, Membership, PasswordVerifier};
use arpanet_core::discovery::{
    Discovery, DiscoveryCapabilities, Instance, Member, MemberState, Record, RecordKey, Selector,
    ServiceSummary, WriteResult, summarize,
};
use arpanet_core::roster::{Roster, RosterEntry};
use arpanet_core::watch::Watch;
use arpanet_core::{Error, ErrorKind, InstanceId, NodeAddr, Result, ServiceName};

const BACKEND: &str = "memory";

/// Maximum length of a record's value.
const MAX_VALUE_BYTES: usize = 16 * 1024;

/// Maximum length of a record's key.
const MAX_KEY_BYTES: usize = 128;

/// Maximum number of records and instances of a node. All limits are those of `arpanet-gossip`.
const MAX_RECORDS: usize = 4_096;

/// Implements [`Discovery`] for a host of a [`World`](super::World).
///
/// Changes reach all nodes with a direct or indirect connection after the delay of the link. An unreachable node is
/// suspect after 0.5 s and down after 1.5 s.
#[derive(Debug, Clone)]
pub struct MemoryDiscovery {
    handle: HostHandle,
    capabilities: DiscoveryCapabilities,
}

impl MemoryDiscovery {
    pub(super) const fn new(handle: HostHandle) -> Self {
        Self {
            handle,
            capabilities: DiscoveryCapabilities::all().with_key_rotation(),
        }
    }

    /// Restricts the supported features.
    #[must_use]
    pub const fn with_capabilities(mut self, capabilities: DiscoveryCapabilities) -> Self {
        self.capabilities = capabilities;
        self
    }

    /// Accesses the running process, even if this node is no longer a member.
    fn with_process<R>(
        &self,
        operation: &'static str,
        action: impl FnOnce(&mut DiscoveryProcess, Instant) -> Result<R>,
    ) -> Result<R> {
        self.handle
            .with_state(|state, host| {
                let now = Instant::now();
                action(process(state, host)?, now)
            })
            .map_err(|error| error.operation(operation).backend(BACKEND))
    }

    fn with_member_process<R>(
        &self,
        operation: &'static str,
        action: impl FnOnce(&mut DiscoveryProcess, Instant) -> R,
    ) -> Result<R> {
        self.with_process(operation, |process, now| {
            process.check_membership()?;
            Ok(action(process, now))
        })
    }

    /// Fails if this node has the maximum number of records, unless `exists` finds an earlier version of the new one.
    fn check_record_limit(
        &self,
        operation: &'static str,
        exists: impl FnOnce(&PublishedState) -> bool,
    ) -> Result<()> {
        self.with_process(operation, |process, _| {
            let own = process.own_state();
            if own.records.len() + own.instances.len() < MAX_RECORDS || exists(&own) {
                return Ok(());
            }
            let message = format!("a node can have at most {MAX_RECORDS} records");
            Err(Error::new(ErrorKind::Exhausted, message))
        })
    }

    /// Changes this node's published state and sends it to others. Returns the time of the last acknowledgement and the
    /// version.
    fn update_own_state(
        &self,
        operation: &'static str,
        action: impl FnOnce(&mut PublishedState) -> bool,
    ) -> Result<Option<(Instant, u64)>> {
        self.handle
            .with_state(|state, host| {
                process(state, host)?.check_membership()?;
                state.with_errors(|state| {
                    let now = Instant::now();
                    let Some(published) = process(state, host)?.update_own_state(now, action)
                    else {
                        return Ok(None);
                    };
                    let acknowledged_at = state.broadcast(host, &published, now);
                    Ok(Some((acknowledged_at, published.version)))
                })
            })
            .map_err(|error| error.operation(operation).backend(BACKEND))
    }

    /// Waits until all alive members acknowledged a version, or for [`ACK_TIMEOUT`].
    async fn wait_for_acks(&self, pending_ack: Option<(Instant, u64)>) -> Result<WriteResult> {
        let Some((acknowledged_at, version)) = pending_ack else {
            return Ok(WriteResult::default());
        };
        let _busy = self.handle.track_operation();
        let limit = Instant::now() + ACK_TIMEOUT;
        tokio::time::sleep_until(acknowledged_at.min(limit)).await;
        let missing = self
            .handle
            .with_state(|state, host| unacknowledged(state, host, version))?;
        if missing.is_empty() {
            return Ok(WriteResult::default());
        }
        tokio::time::sleep_until(limit).await;
        self.handle
            .with_state(|state, host| unacknowledged(state, host, version))
            .map(WriteResult::unacknowledged_by)
    }
}

fn unacknowledged(state: &WorldState, host: HostIndex, version: u64) -> Result<BTreeSet<NodeAddr>> {
    let now = Instant::now();
    let process = state.discovery(host).ok_or_else(not_running)?;
    let incarnation = process.own_state().incarnation;
    Ok(process
        .alive_peers(now)
        .filter(|(other, _)| {
            let has_received = state
                .discovery(*other)
                .and_then(|other| other.views.get(&host))
                .is_some_and(|view| {
                    (view.state.incarnation, view.state.version) >= (incarnation, version)
                });
            !has_received
        })
        .map(|(_, node)| node)
        .collect())
}

pub(super) fn process(state: &mut WorldState, host: HostIndex) -> Result<&mut DiscoveryProcess> {
    state.hosts[host].discovery.as_mut().ok_or_else(not_running)
}

pub(super) fn not_running() -> Error {
    let message = "discovery is not running on this node";
    Error::new(ErrorKind::Unavailable, message)
}

fn check_key(key: &str) -> Result<()> {
    let valid = (1..=MAX_KEY_BYTES).contains(&key.len())
        && key.split('/').all(|part| {
            !part.is_empty()
                && part
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-._:".contains(&byte))
        });
    if valid {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::InvalidInput,
        format!("{key:?} is not a valid record key"),
    )
    .with_hint("a key consists of names and addresses separated by /, at most 128 bytes"))
}

#[async_trait]
impl Discovery for MemoryDiscovery {
    fn name(&self) -> &'static str {
        BACKEND
    }

    fn capabilities(&self) -> DiscoveryCapabilities {
        self.capabilities
    }

    async fn start(&self, membership: &Membership) -> Result<()> {
        let _busy = self.handle.track_operation();
        let synchronized_at = self.handle.with_state(|state, host| {
            let now = Instant::now();
            if let Some(process) = &state.hosts[host].discovery
                && process.membership.public_key == membership.public_key
                && process.membership.cluster == membership.cluster
                && !process.own_state().has_left
            {
                return Ok(now);
            }
            let at = &mut state.hosts[host];
            at.discovery_starts += 1;
            at.discovery = Some(DiscoveryProcess::new(
                (host, at.endpoint),
                membership,
                at.discovery_starts,
            ));
            Ok(state.announce_start(host, now))
        })?;
        tokio::time::sleep_until(synchronized_at).await;
        self.handle
            .with_state(|state, host| {
                let result = process(state, host)?.check_membership();
                if result.is_err() {
                    state.hosts[host].discovery = None;
                    state.update_reachability(Instant::now());
                }
                result
            })
            .map_err(|error| error.operation("start discovery").backend(BACKEND))
    }

    async fn register(&self, instance: Instance) -> Result<WriteResult> {
        let (_, me) = self.with_member_process("register", |process, _| process.identity())?;
        if instance.node != me {
            let Instance { id, node, .. } = instance;
            let message =
                format!("{id} runs on {node}, but {me} can register only its own instances");
            return Err(Error::new(ErrorKind::InvalidInput, message).backend(BACKEND));
        }
        self.check_record_limit("register", |own| own.instances.contains_key(&instance.id))?;
        let pending_ack = self.update_own_state("register", |own| {
            if own.instances.get(&instance.id) == Some(&instance) {
                return false;
            }
            own.instances.insert(instance.id.clone(), instance);
            true
        })?;
        self.wait_for_acks(pending_ack).await
    }

    async fn deregister(&self, id: &InstanceId) -> Result<()> {
        let pending_ack =
            self.update_own_state("deregister", |own| own.instances.remove(id).is_some())?;
        self.wait_for_acks(pending_ack).await.map(drop)
    }

    async fn lookup(&self, service: &ServiceName) -> Result<Vec<Instance>> {
        self.with_member_process("lookup", |process, now| process.lookup(service, now))
    }

    async fn services(&self) -> Result<Vec<ServiceSummary>> {
        self.with_member_process("list services", |process, now| {
            summarize(process.all_instances(now).values())
        })
    }

    async fn members(&self) -> Result<Vec<Member>> {
        self.with_member_process("list members", |process, now| {
            process.all_members(now).into_values().collect()
        })
    }

    async fn watch(&self, selector: Selector) -> Result<Watch<InstanceId, Instance>> {
        self.with_member_process("watch", |process, now| {
            process
                .instance_hub(now)
                .watch_where(move |_, instance| selector.matches(instance))
        })
    }

    async fn watch_members(&self) -> Result<Watch<NodeAddr, Member>> {
        self.with_member_process("watch members", |process, now| {
            process.member_hub(now).watch()
        })
    }

    async fn publish(&self, key: &str, value: Bytes) -> Result<WriteResult> {
        if !self.capabilities.records {
            return Err(Error::unsupported(BACKEND, "publish records"));
        }
        check_key(key)?;
        if value.len() > MAX_VALUE_BYTES {
            let message = format!("the record {key} has {} bytes, over 16 KiB", value.len());
            return Err(Error::new(ErrorKind::InvalidInput, message).backend(BACKEND));
        }
        self.check_record_limit("publish", |own| own.records.contains_key(key))?;
        let pending_ack = self.update_own_state("publish", |own| {
            own.records.insert(key.to_owned(), value.clone()) != Some(value)
        })?;
        self.wait_for_acks(pending_ack).await
    }

    async fn retract(&self, key: &str) -> Result<()> {
        if !self.capabilities.records {
            return Err(Error::unsupported(BACKEND, "retract records"));
        }
        let pending_ack =
            self.update_own_state("retract", |own| own.records.remove(key).is_some())?;
        self.wait_for_acks(pending_ack).await.map(drop)
    }

    async fn watch_records(&self, prefix: &str) -> Result<Watch<(NodeAddr, RecordKey), Record>> {
        if !self.capabilities.records {
            return Err(Error::unsupported(BACKEND, "watch records"));
        }
        let prefix = prefix.to_owned();
        self.with_member_process("watch records", |process, now| {
            process
                .record_hub(now)
                .watch_where(move |(_, key), _| key.starts_with(&prefix))
        })
    }

    async fn admit(&self, entry: RosterEntry) -> Result<()> {
        if !self.capabilities.admission {
            return Err(Error::unsupported(BACKEND, "admit nodes"));
        }
        let _busy = self.handle.track_operation();
        super::election::admit(&self.handle, entry)
            .await
            .map_err(|error| error.operation("admit").backend(BACKEND))
    }

    async fn roster(&self) -> Result<Roster> {
        self.with_process("return the roster", |process, _| {
            Ok(Roster::clone(&process.roster))
        })
    }

    async fn remove_member(&self, node: NodeAddr) -> Result<()> {
        let key_rotation = self.capabilities.key_rotation;
        let acknowledged_at = self
            .handle
            .with_state(|state, host| {
                let now = Instant::now();
                let process = process(state, host)?;
                let Some(entry) = process.roster.entry(node) else {
                    let message = format!("the node {node} does not exist");
                    return Err(Error::new(ErrorKind::NotFound, message));
                };
                if entry.removed {
                    return Ok(now);
                }
                let member = process.all_members(now).remove(&node);
                let alive = member.is_some_and(|member| member.state != MemberState::Down);
                let me = process.membership.local_node.node;
                if alive && node != me {
                    let message = format!("{node} is alive");
                    return Err(Error::new(ErrorKind::Conflict, message)
                        .with_hint("stop the node, or wait until it is down"));
                }
                let mut roster = Roster::clone(&process.roster);
                roster.remove(node);
                if process.merge_roster(&std::sync::Arc::new(roster), now)
                    == RosterUpdate::Unchanged
                {
                    return Ok(now);
                }
                let acknowledged_at = state.broadcast_roster(host, now);
                if node != me && key_rotation {
                    // The removed node still has the key.
                    return Ok(acknowledged_at.max(state.rotate_key(host, None, now)?));
                }
                Ok(acknowledged_at)
            })
            .map_err(|error| error.operation("remove a member").backend(BACKEND))?;
        let _busy = self.handle.track_operation();
        tokio::time::sleep_until(acknowledged_at).await;
        Ok(())
    }

    async fn rotate_key(&self, verifier: Option<PasswordVerifier>) -> Result<WriteResult> {
        if !self.capabilities.key_rotation {
            return Err(Error::unsupported(BACKEND, "rotate the cluster's key"));
        }
        let acknowledged_at = self
            .handle
            .with_state(|state, host| state.rotate_key(host, verifier, Instant::now()))
            .map_err(|error| error.operation("rotate the key").backend(BACKEND))?;
        let _busy = self.handle.track_operation();
        tokio::time::sleep_until(acknowledged_at).await;
        self.handle.with_state(|state, host| {
            let process = process(state, host)?;
            let rank = process.keys.borrow().key.precedence();
            let alive: Vec<_> = process.alive_peers(Instant::now()).collect();
            let lacks_key = |other: HostIndex| {
                let other = state.discovery(other);
                other.is_none_or(|other| other.keys.borrow().key.precedence() < rank)
            };
            let without_key = alive.into_iter().filter(|(other, _)| lacks_key(*other));
            Ok(WriteResult::unacknowledged_by(
                without_key.map(|(_, node)| node).collect(),
            ))
        })
    }

    async fn watch_keys(&self) -> Result<tokio::sync::watch::Receiver<ClusterKeys>> {
        if !self.capabilities.key_rotation {
            return Err(Error::unsupported(BACKEND, "return the cluster's key"));
        }
        self.with_process("return the key", |process, _| Ok(process.keys.subscribe()))
    }

    async fn leave(&self, limit: Duration) -> Result<()> {
        let _busy = self.handle.track_operation();
        let acknowledged_at = self.handle.with_state(|state, host| {
            let now = Instant::now();
            let Some(process) = state.hosts[host].discovery.as_mut() else {
                return Ok(None);
            };
            let published = process.update_own_state(now, |own| {
                own.instances.clear();
                own.records.clear();
                !std::mem::replace(&mut own.has_left, true)
            });
            Ok(Some(match published {
                Some(published) => state.broadcast(host, &published, now),
                None => now,
            }))
        })?;
        let Some(acknowledged_at) = acknowledged_at else {
            return Ok(());
        };
        tokio::time::sleep_until(acknowledged_at.min(Instant::now() + limit)).await;
        self.stop().await
    }

    async fn stop(&self) -> Result<()> {
        self.handle.with_state(|state, host| {
            if state.hosts[host].discovery.take().is_some() {
                state.update_reachability(Instant::now());
            }
            Ok(())
        })
    }
}
