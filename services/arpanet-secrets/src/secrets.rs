//! This node's copy of the secrets, and when it compares that with the copies of other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use arpanet_core::blocking::{SerialExecutor, run_blocking};
use arpanet_core::cluster::CallTransport;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use futures_util::{StreamExt, stream};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use rand::seq::IndexedRandom;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::files::{self, Entry};
use crate::table::Table;

/// A node whose agent restarts must not delay a write for long.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const CONCURRENT_EXCHANGES: usize = 16;
/// The time for which a call waits for the end of an exchange, so that it can share the next one with other calls.
const SHARING_TIMEOUT: Duration = Duration::from_millis(500);
const ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// The number of rounds after a change that each call a random node.
const ACTIVE_ROUNDS: u64 = 10;
/// After those, one in this number of rounds does.
const IDLE_ROUNDS: u64 = 20;

/// Returns the nodes that are not known to be down. It may include the local one.
pub type LiveNodes = Box<dyn Fn() -> Vec<NodeAddr> + Send + Sync>;

/// The secrets of a cluster on one of its nodes. Each value is JSON.
#[derive(derive_more::Debug)]
pub struct Secrets {
    node: NodeAddr,
    directory: PathBuf,
    transport: Arc<dyn CallTransport>,
    #[debug(skip)]
    live_nodes: LiveNodes,
    #[debug(skip)]
    state: Arc<Mutex<State>>,
    changes: watch::Sender<u64>,
    /// The number of requests for an exchange so far.
    requests: AtomicU64,
    disk: SerialExecutor,
}

struct State {
    table: Table,
    /// The keys whose files are outdated, as on a full disk.
    unsaved: BTreeSet<String>,
    /// The nodes whose last exchange with this one has succeeded.
    reached: BTreeSet<NodeAddr>,
    /// An exchange holds the lock of its node.
    last_exchanges: BTreeMap<NodeAddr, Arc<tokio::sync::Mutex<LastExchange>>>,
}

#[derive(Default)]
struct LastExchange {
    /// The number of [requests](Secrets::requests) before its start, which it has all fulfilled.
    requests: u64,
    is_saved: bool,
}

impl Secrets {
    /// Reads the secrets in a directory, which the first write creates. Other nodes pass the connections of `transport` to [`serve`](Self::serve).
    ///
    /// # Errors
    /// [`ErrorKind::Internal`] if the directory cannot be read.
    pub async fn open(
        node: NodeAddr,
        directory: PathBuf,
        transport: Arc<dyn CallTransport>,
        live_nodes: LiveNodes,
    ) -> Result<Self> {
        let path = directory.clone();
        let read = move || {
            files::read_all(&path).map_err(|source| {
                Error::new(
                    ErrorKind::Internal,
                    format!("could not read {}", path.display()),
                )
                .with_source(source)
            })
        };
        let state = State {
            table: Table::new(run_blocking(read).await?),
            unsaved: BTreeSet::new(),
            reached: BTreeSet::new(),
            last_exchanges: BTreeMap::new(),
        };
        Ok(Self {
            node,
            directory,
            transport,
            live_nodes,
            state: Arc::new(Mutex::new(state)),
            changes: watch::Sender::new(0),
            requests: AtomicU64::new(0),
            disk: SerialExecutor::default(),
        })
    }

    /// Returns the values in a directory whose keys start with a prefix, with the shortest key first. No agent needs to run. Blocks.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn read_stored<T: DeserializeOwned>(directory: &Path, prefix: &str) -> io::Result<Vec<T>> {
        let mut entries = files::read_all(directory)?;
        entries.retain(|entry| entry.key.starts_with(prefix));
        entries.sort_by_key(|entry| entry.key.len());
        Ok(entries
            .iter()
            .flat_map(|entry| serde_json::from_str(entry.value.get()))
            .collect())
    }

    /// Returns this node's value of a key, or `None` if it has none of this type.
    #[must_use]
    pub fn get<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        let value = Arc::clone(&self.table().get(key)?.value);
        serde_json::from_str::<Option<T>>(value.get()).ok()?
    }

    /// Returns the values whose keys start with a prefix, by the rest of their keys.
    #[must_use]
    pub fn list<T: DeserializeOwned>(&self, prefix: &str) -> BTreeMap<String, T> {
        let entries = self.table().select(prefix, None);
        let read = |entry: &Entry| {
            let value = serde_json::from_str::<Option<T>>(entry.value.get()).ok()??;
            Some((entry.key.strip_prefix(prefix)?.to_owned(), value))
        };
        entries.iter().filter_map(read).collect()
    }

    /// Returns the number of [`changes`](Self::changes), and the keys with a prefix that have changed since an earlier number.
    ///
    /// `None` selects all of them. A deleted key has the value `null`.
    #[must_use]
    pub fn changed_since(
        &self,
        prefix: &str,
        since: Option<u64>,
    ) -> (u64, Vec<(String, Arc<RawValue>)>) {
        let table = self.table();
        let entries = table.select(prefix, since).into_iter();
        let values = entries.map(|entry| (entry.key, entry.value));
        (table.changes, values.collect())
    }

    /// Returns a number that grows with each change of this node's copy.
    #[must_use]
    pub fn changes(&self) -> u64 {
        *self.changes.borrow()
    }

    /// Watches the number of [`changes`](Self::changes).
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Sets a key, and returns when the reachable nodes have the value. The value `null` deletes the key. A repetition does nothing once this node has stored the value.
    ///
    /// Cancellation does not undo the change.
    ///
    /// # Errors
    /// [`ErrorKind::Exhausted`] if no node could store it. The change then applies, but a restart of the nodes undoes it.
    pub async fn put(&self, key: &str, value: &impl Serialize) -> Result<()> {
        let value = to_json(value)?;
        let earlier = self.table().get(key).cloned();
        let earlier_value = earlier
            .as_ref()
            .map_or(RawValue::NULL, |entry| &entry.value);
        if earlier_value.get() != value.get() {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            let now = now.as_millis() as u64;
            let time = earlier.map_or(now, |entry| now.max(entry.version.0.saturating_add(1)));
            self.merge(vec![Entry {
                key: key.to_owned(),
                version: (time, self.node),
                value,
            }]);
        } else if !self.state.lock().unsaved.contains(key) {
            return Ok(());
        }
        let (saved, copies) = tokio::join!(self.save(), self.exchange_with(self.peers()));
        saved.or_else(|error| if copies > 0 { Ok(()) } else { Err(error) })
    }

    /// Stores a value that loses against each [`put`](Self::put) of any node, also an earlier one. It reaches the other nodes later.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn put_default(&self, key: &str, value: &impl Serialize) -> Result<()> {
        self.merge(vec![Entry {
            key: key.to_owned(),
            version: (1, self.node),
            value: to_json(value)?,
        }]);
        self.save().await
    }

    /// Same as [`put`](Self::put) with `null`.
    ///
    /// # Errors
    /// Those of [`put`](Self::put).
    pub async fn delete(&self, key: &str) -> Result<()> {
        self.put(key, &Value::Null).await
    }

    /// Returns when this node has the values of all reachable nodes.
    pub async fn sync(&self) {
        self.exchange_with(self.peers()).await;
    }

    /// Passes the secrets to nodes that have missed a write, until it is cancelled. A cluster without secrets has no such traffic.
    pub async fn run(&self) {
        let (mut changes, mut quiet_rounds) = (self.subscribe(), 0);
        if self.table().is_empty() {
            let _ = changes.changed().await;
            // The writer is still calling all nodes.
            sleep(ROUND_INTERVAL).await;
        }
        loop {
            if changes.borrow_and_update().has_changed() {
                quiet_rounds = 0;
            }
            let mut peers = self.peers();
            // A third node passes on a write between two nodes that do not reach each other.
            let random = (peers.choose(&mut rand::rng()).copied())
                .filter(|_| quiet_rounds < ACTIVE_ROUNDS || quiet_rounds % IDLE_ROUNDS == 0);
            quiet_rounds += 1;
            {
                let state = &mut *self.state.lock();
                state.last_exchanges.retain(|node, _| peers.contains(node));
                state
                    .reached
                    .retain(|node| peers.contains(node) && Some(*node) != random);
                peers.retain(|node| !state.reached.contains(node));
            }
            self.exchange_with(peers).await;
            if let Err(error) = self.save().await {
                tracing::debug!(%error, "the secrets of the cluster are only in memory");
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    fn peers(&self) -> Vec<NodeAddr> {
        let mut nodes = (self.live_nodes)();
        nodes.retain(|node| *node != self.node);
        nodes
    }

    /// Returns the number of these nodes that have all entries on their disks afterwards.
    async fn exchange_with(&self, nodes: Vec<NodeAddr>) -> usize {
        let request = self.requests.fetch_add(1, Ordering::SeqCst);
        let exchanges = stream::iter(nodes)
            .map(|node| self.share_exchange(node, request))
            .buffer_unordered(CONCURRENT_EXCHANGES);
        let results: Vec<bool> = exchanges.collect().await;
        results.into_iter().filter(|is_saved| *is_saved).count()
    }

    /// Returns the result of an exchange that has started after this request. Concurrent requests share one.
    async fn share_exchange(&self, node: NodeAddr, request: u64) -> bool {
        let last = Arc::clone(self.state.lock().last_exchanges.entry(node).or_default());
        let Ok(mut last) = timeout(SHARING_TIMEOUT, last.lock()).await else {
            return self.exchange(node).await;
        };
        if last.requests <= request {
            let requests = self.requests.load(Ordering::SeqCst);
            let is_saved = self.exchange(node).await;
            *last = LastExchange { requests, is_saved };
        }
        last.is_saved
    }

    /// Returns whether a node has all entries on its disk afterwards.
    async fn exchange(&self, node: NodeAddr) -> bool {
        self.state.lock().reached.remove(&node);
        let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, self.transport.connect(node)).await else {
            return false;
        };
        let Ok(Ok(is_saved)) = timeout(EXCHANGE_TIMEOUT, self.call(stream)).await else {
            return false;
        };
        self.state.lock().reached.insert(node);
        is_saved
    }

    /// Writes the changed entries.
    pub(crate) async fn save(&self) -> Result<()> {
        if self.state.lock().unsaved.is_empty() {
            return Ok(());
        }
        let (state, directory) = (Arc::clone(&self.state), self.directory.clone());
        let write = move || {
            write_unsaved(&state, &directory).map_err(|source| {
                let message = format!("could not write to {}", directory.display());
                Error::new(ErrorKind::Exhausted, message)
                    .with_source(source)
                    .with_hint("free disk space on this host")
            })
        };
        self.disk.run(write).await
    }

    pub(crate) fn merge(&self, entries: Vec<Entry>) {
        let state = &mut *self.state.lock();
        for entry in entries {
            let key = entry.key.clone();
            if state.table.insert(entry) {
                state.unsaved.insert(key);
                self.changes.send_replace(state.table.changes);
            }
        }
    }

    pub(crate) fn table(&self) -> MappedMutexGuard<'_, Table> {
        MutexGuard::map(self.state.lock(), |state| &mut state.table)
    }
}

/// Writes the entries whose files are outdated, until the first failure. Blocks.
fn write_unsaved(state: &Mutex<State>, directory: &Path) -> io::Result<()> {
    let (keys, mut written) = (state.lock().unsaved.clone(), Vec::new());
    let mut entries = keys
        .iter()
        .filter_map(|key| state.lock().table.get(key).cloned());
    let result =
        entries.try_for_each(|entry| files::write(directory, &entry).map(|()| written.push(entry)));
    if !written.is_empty() {
        files::sync(directory)?;
    }
    let state = &mut *state.lock();
    for entry in written {
        if state.table.get(&entry.key).map(|it| it.version) == Some(entry.version) {
            state.unsaved.remove(&entry.key);
        }
    }
    result
}

fn to_json(value: &impl Serialize) -> Result<Arc<RawValue>> {
    // The serializer's message can quote a secret.
    let invalid = |_| Error::new(ErrorKind::Internal, "a secret has no form in JSON");
    to_raw_value(value).map(Arc::from).map_err(invalid)
}

#[cfg(test)]
mod tests;
