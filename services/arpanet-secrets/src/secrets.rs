//! This node's copy of the secrets, and when it compares that with the copies of other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use arpanet_core::blocking::{SerialExecutor, run_blocking};
use arpanet_core::cluster::CallTransport;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use rand::seq::IndexedRandom;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::{sleep, timeout};

use crate::exchange::Versions;
use crate::files::{self, Entry};

/// A node whose agent restarts must not delay a write for long.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const CONCURRENT_EXCHANGES: usize = 16;
const ROUND_INTERVAL: Duration = Duration::from_secs(3);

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
    changes: AtomicU64,
    disk: SerialExecutor,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<String, Entry>,
    /// The keys whose files are outdated, as on a full disk.
    unsaved: BTreeSet<String>,
    /// The nodes whose last exchange with this one has succeeded.
    reached: BTreeSet<NodeAddr>,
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
        let entries = run_blocking(read).await?.into_iter();
        let state = State {
            entries: entries.map(|entry| (entry.key.clone(), entry)).collect(),
            ..State::default()
        };
        Ok(Self {
            node,
            directory,
            transport,
            live_nodes,
            state: Arc::new(Mutex::new(state)),
            changes: AtomicU64::new(0),
            disk: SerialExecutor::default(),
        })
    }

    /// Returns the values in a directory whose keys start with a prefix, with the shortest key first. No agent needs to run. Blocks.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn read_stored<T: DeserializeOwned>(
        directory: &std::path::Path,
        prefix: &str,
    ) -> std::io::Result<Vec<T>> {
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
        let value = Arc::clone(&self.state.lock().entries.get(key)?.value);
        serde_json::from_str::<Option<T>>(value.get()).ok()?
    }

    /// Returns the values whose keys start with a prefix, by the rest of their keys.
    #[must_use]
    pub fn list<T: DeserializeOwned>(&self, prefix: &str) -> BTreeMap<String, T> {
        let keys = Vec::from_iter(self.state.lock().entries.keys().cloned());
        let read = |key: &String| Some((key.strip_prefix(prefix)?.to_owned(), self.get(key)?));
        keys.iter().filter_map(read).collect()
    }

    /// Same as [`list`](Self::list), without a copy of the values.
    #[must_use]
    pub fn list_shared(&self, prefix: &str) -> BTreeMap<String, Arc<RawValue>> {
        let state = self.state.lock();
        let existing = state
            .entries
            .iter()
            .filter(|(_, entry)| entry.value.get() != RawValue::NULL.get());
        let selected = existing.filter_map(|(key, entry)| {
            Some((
                key.strip_prefix(prefix)?.to_owned(),
                Arc::clone(&entry.value),
            ))
        });
        selected.collect()
    }

    /// Returns a number that grows with each change of this node's copy.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::SeqCst)
    }

    /// Sets a key, and returns when the reachable nodes have the value. The value `null` deletes the key. A repetition does nothing once this node has stored the value.
    ///
    /// Cancellation does not undo the change.
    ///
    /// # Errors
    /// [`ErrorKind::Exhausted`] if no node could store it. The change then applies, but a restart of the nodes undoes it.
    pub async fn put(&self, key: &str, value: &impl Serialize) -> Result<()> {
        let value = to_json(value)?;
        let earlier = self.state.lock().entries.get(key).cloned();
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
        loop {
            let mut peers = self.peers();
            // A third node passes on a write between two nodes that do not reach each other.
            let random = peers.choose(&mut rand::rng()).copied();
            {
                let state = &mut *self.state.lock();
                state
                    .reached
                    .retain(|node| peers.contains(node) && Some(*node) != random);
                peers.retain(|node| !state.reached.contains(node) && !state.entries.is_empty());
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
        let exchange = |node| async move {
            self.state.lock().reached.remove(&node);
            let stream = timeout(CONNECT_TIMEOUT, self.transport.connect(node))
                .await
                .ok()?
                .ok()?;
            let is_saved = timeout(EXCHANGE_TIMEOUT, self.call(stream))
                .await
                .ok()?
                .ok()?;
            self.state.lock().reached.insert(node);
            is_saved.then_some(())
        };
        let exchanges = stream::iter(nodes)
            .map(exchange)
            .buffer_unordered(CONCURRENT_EXCHANGES);
        let results: Vec<Option<()>> = exchanges.collect().await;
        results.into_iter().flatten().count()
    }

    /// Writes the changed entries.
    pub(crate) async fn save(&self) -> Result<()> {
        if self.state.lock().unsaved.is_empty() {
            return Ok(());
        }
        let (state, directory) = (Arc::clone(&self.state), self.directory.clone());
        let write = move || {
            let keys = state.lock().unsaved.clone();
            for key in keys {
                let entry = state.lock().entries[&key].clone();
                files::write(&directory, &entry).map_err(|source| {
                    let error = Error::new(
                        ErrorKind::Exhausted,
                        format!("could not write to {}", directory.display()),
                    );
                    error
                        .with_source(source)
                        .with_hint("free disk space on this host")
                })?;
                let state = &mut *state.lock();
                if state.entries[&key].version == entry.version {
                    state.unsaved.remove(&key);
                }
            }
            Ok(())
        };
        self.disk.run(write).await
    }

    pub(crate) fn merge(&self, entries: Vec<Entry>) {
        let state = &mut *self.state.lock();
        for entry in entries {
            if (state.entries.get(&entry.key)).is_none_or(|known| known.version < entry.version) {
                state.unsaved.insert(entry.key.clone());
                state.entries.insert(entry.key.clone(), entry);
                self.changes.fetch_add(1, Ordering::SeqCst);
            }
        }
    }

    pub(crate) fn versions(&self) -> Versions {
        let state = self.state.lock();
        (state.entries.iter())
            .map(|(key, entry)| (key.clone(), entry.version))
            .collect()
    }

    pub(crate) fn digest(&self) -> String {
        hex::encode(Sha256::digest(json!(self.versions()).to_string()))
    }

    pub(crate) fn later_than(&self, remote: &Versions) -> Vec<Entry> {
        let is_later = |entry: &&Entry| {
            remote
                .get(&entry.key)
                .is_none_or(|version| *version < entry.version)
        };
        self.state
            .lock()
            .entries
            .values()
            .filter(is_later)
            .cloned()
            .collect()
    }
}

fn to_json(value: &impl Serialize) -> Result<Arc<RawValue>> {
    // The serializer's message can quote a secret.
    let invalid = |_| Error::new(ErrorKind::Internal, "a secret has no form in JSON");
    to_raw_value(value).map(Arc::from).map_err(invalid)
}

#[cfg(test)]
mod tests;
