//! Simulated key-value store.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::Instant;

use super::state::{HostHandle, WorldState};
use super::underlay_state::HostIndex;
use arpanet_core::kv::{Entry, HeldLock, Key, KeyValue, Revision, SessionId};
use arpanet_core::watch::{Watch, WatchHub};
use arpanet_core::{Error, ErrorKind, Result};

const BACKEND: &str = "memory";

/// Maximum length of a value.
const MAX_VALUE_BYTES: usize = 512 * 1024;

/// The state that the majority of hosts shares.
#[derive(Debug, Default)]
pub(super) struct ReplicatedStore {
    entries: BTreeMap<Key, Entry>,
    /// Revision of the last change.
    revision: u64,
    sessions: BTreeMap<SessionId, Session>,
    session_count: u64,
    locks: BTreeMap<Key, HeldLock>,
    /// Token of the last acquired lock. Tokens of all locks share this counter.
    fencing: u64,
    /// Watches of each host.
    hubs: BTreeMap<HostIndex, WatchHub<Key, Entry>>,
}

#[derive(Debug)]
struct Session {
    ttl: Duration,
    expires: Instant,
}

impl ReplicatedStore {
    fn store(&mut self, key: &Key, value: Bytes) -> Revision {
        self.revision += 1;
        let revision = Revision(self.revision);
        self.entries
            .insert(key.clone(), Entry::new(value, revision));
        revision
    }

    /// Returns a value that changes with each visible change.
    fn change_marker(&self) -> [u64; 5] {
        let count = |length: usize| length as u64;
        [
            self.revision,
            self.fencing,
            count(self.entries.len()),
            count(self.locks.len()),
            count(self.sessions.len()),
        ]
    }

    /// Closes expired sessions and releases their locks.
    fn expire(&mut self, now: Instant) {
        self.sessions.retain(|_, session| session.expires > now);
        let sessions = &self.sessions;
        self.locks
            .retain(|_, held| sessions.contains_key(&held.session));
    }

    fn lock(&mut self, key: &Key, session: &SessionId) -> Result<Option<HeldLock>> {
        if !self.sessions.contains_key(session) {
            return Err(expired(session));
        }
        if let Some(held) = self.locks.get(key) {
            return Ok((held.session == *session).then(|| held.clone()));
        }
        self.fencing += 1;
        let held = HeldLock::new(key.clone(), session.clone(), self.fencing);
        self.locks.insert(key.clone(), held.clone());
        Ok(Some(held))
    }

    /// Returns the time at which a lock becomes free, unless its holder renews the session.
    fn expires_at(&self, key: &Key) -> Option<Instant> {
        let held = self.locks.get(key)?;
        Some(self.sessions.get(&held.session)?.expires)
    }
}

fn expired(session: &SessionId) -> Error {
    let message = format!("the session {} has expired", session.0);
    Error::new(ErrorKind::NotFound, message)
}

impl WorldState {
    /// Whether a host reaches more than half of all hosts, including itself.
    fn has_majority(&self, host: HostIndex) -> bool {
        let groups = self.groups_of(|host| host.is_powered);
        let own = groups.get(&host);
        groups.values().filter(|group| Some(*group) == own).count() * 2 > self.hosts.len()
    }

    /// Updates the watches of hosts in the majority, and marks the others as stale.
    pub(super) fn notify_store_watches(&self) {
        for (host, hub) in &self.store.hubs {
            let has_majority = self.has_majority(*host);
            if has_majority {
                hub.replace(self.store.entries.clone());
            }
            hub.set_stale(!has_majority);
        }
    }

    /// Closes the watches of an agent that ended.
    pub(super) fn close_store_watches(&mut self, host: HostIndex) {
        if let Some(hub) = self.store.hubs.remove(&host) {
            hub.close();
        }
    }
}

/// Implements [`KeyValue`] for a host of a [`World`](super::World). All calls fail unless the host reaches more than
/// half of all hosts, including itself.
#[derive(Debug, Clone)]
pub struct MemoryKeyValue {
    handle: HostHandle,
}

impl MemoryKeyValue {
    pub(super) const fn new(handle: HostHandle) -> Self {
        Self { handle }
    }

    /// Accesses the shared state if this host reaches the majority.
    async fn with_majority<R>(
        &self,
        operation: &'static str,
        action: impl FnOnce(&mut ReplicatedStore) -> Result<R> + Send,
    ) -> Result<R> {
        // Simulates the communication with other hosts. A cancelled call changes nothing.
        tokio::task::yield_now().await;
        self.handle
            .with_state(|state, host| {
                if !state.has_majority(host) {
                    let message = format!("{} cannot reach a majority", state.hosts[host].node);
                    return Err(Error::new(ErrorKind::Unavailable, message));
                }
                let before = state.store.change_marker();
                state.store.expire(Instant::now());
                let result = action(&mut state.store);
                if before != state.store.change_marker() {
                    // Wakes campaigns that wait for a lock.
                    state.activity += 1;
                    state.notify_store_watches();
                }
                result
            })
            .map_err(|error| error.operation(operation).backend(BACKEND))
    }
}

fn check_value(value: &Bytes) -> Result<()> {
    if value.len() <= MAX_VALUE_BYTES {
        return Ok(());
    }
    let message = format!("a value of {} bytes is over 512 KiB", value.len());
    Err(Error::new(ErrorKind::InvalidInput, message).backend(BACKEND))
}

#[async_trait]
impl KeyValue for MemoryKeyValue {
    fn name(&self) -> &'static str {
        BACKEND
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>> {
        self.with_majority("get", |store| Ok(store.entries.get(key).cloned()))
            .await
    }

    async fn put(&self, key: &Key, value: Bytes) -> Result<Revision> {
        check_value(&value)?;
        self.with_majority("put", |store| Ok(store.store(key, value)))
            .await
    }

    async fn compare_and_swap(
        &self,
        key: &Key,
        expected: Option<Revision>,
        value: Bytes,
    ) -> Result<Revision> {
        check_value(&value)?;
        self.with_majority("compare and swap", |store| {
            let found = store.entries.get(key).map(|entry| entry.revision);
            if found != expected {
                let message = format!("{key} was changed in the meantime");
                return Err(Error::new(ErrorKind::Conflict, message));
            }
            Ok(store.store(key, value))
        })
        .await
    }

    async fn delete(&self, key: &Key) -> Result<()> {
        self.with_majority("delete", |store| {
            store.entries.remove(key);
            Ok(())
        })
        .await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Key>> {
        self.with_majority("list", |store| {
            let keys = store.entries.keys();
            Ok(keys
                .filter(|key| key.as_str().starts_with(prefix))
                .cloned()
                .collect())
        })
        .await
    }

    async fn watch(&self, prefix: &str) -> Result<Watch<Key, Entry>> {
        self.with_majority("watch", |_| Ok(())).await?;
        let prefix = prefix.to_owned();
        self.handle.with_state(|state, host| {
            state.store.hubs.entry(host).or_default();
            state.notify_store_watches();
            let hub = state.store.hubs.entry(host).or_default();
            Ok(hub.watch_where(move |key: &Key, _| key.as_str().starts_with(&prefix)))
        })
    }

    async fn open_session(&self, ttl: Duration) -> Result<SessionId> {
        if ttl.is_zero() {
            let message = "the duration of a session must not be zero";
            return Err(Error::new(ErrorKind::InvalidInput, message).backend(BACKEND));
        }
        self.with_majority("open a session", |store| {
            store.session_count += 1;
            let session = SessionId(format!("session-{}", store.session_count));
            let expires = Instant::now() + ttl;
            store
                .sessions
                .insert(session.clone(), Session { ttl, expires });
            Ok(session)
        })
        .await
    }

    async fn renew_session(&self, session: &SessionId) -> Result<()> {
        self.with_majority("renew a session", |store| {
            let found = store.sessions.get_mut(session);
            let found = found.ok_or_else(|| expired(session))?;
            found.expires = Instant::now() + found.ttl;
            Ok(())
        })
        .await
    }

    async fn close_session(&self, session: &SessionId) -> Result<()> {
        self.with_majority("close a session", |store| {
            store.sessions.remove(session);
            store.expire(Instant::now());
            Ok(())
        })
        .await
    }

    async fn try_lock(&self, key: &Key, session: &SessionId) -> Result<Option<HeldLock>> {
        self.with_majority("lock", |store| store.lock(key, session))
            .await
    }

    async fn unlock(&self, key: &Key, session: &SessionId) -> Result<()> {
        self.with_majority("unlock", |store| {
            if store
                .locks
                .get(key)
                .is_some_and(|held| held.session == *session)
            {
                store.locks.remove(key);
            }
            Ok(())
        })
        .await
    }

    async fn holder(&self, key: &Key) -> Result<Option<HeldLock>> {
        self.with_majority("return the holder of a lock", |store| {
            Ok(store.locks.get(key).cloned())
        })
        .await
    }

    async fn campaign(&self, key: &Key, session: &SessionId) -> Result<HeldLock> {
        loop {
            let changed = self.handle.shared.changed.notified();
            let (held, expires) = self
                .with_majority("campaign", |store| {
                    let held = store.lock(key, session)?;
                    let own = store.sessions.get(session).map(|session| session.expires);
                    Ok((
                        held,
                        [store.expires_at(key), own].into_iter().flatten().min(),
                    ))
                })
                .await?;
            if let Some(held) = held {
                return Ok(held);
            }
            let expires = expires.unwrap_or_else(Instant::now);
            tokio::select! {
                () = changed => {}
                () = tokio::time::sleep_until(expires) => {}
            }
        }
    }
}
