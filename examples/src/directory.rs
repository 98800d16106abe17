//! A discovery backend that uses a shared directory, for clusters whose hosts mount the same file system.
//!
//! Each node writes one file, `A.B.json`, and reads those of the others. The file contains a heartbeat counter. If it
//! does not change for a second, its node counts as dead. Clocks are not compared, and no locks are needed: each file
//! has a single writer, which replaces it atomically.
//!
//! This backend does not admit nodes, so their memberships must be distributed by other means.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arpanet_core::admission::Membership;
use arpanet_core::discovery::{
    Discovery, DiscoveryCapabilities, Health, Instance, Member, MemberState, Record, RecordKey,
    Selector, ServiceSummary, WriteResult, summarize,
};
use arpanet_core::roster::RosterEntry;
use arpanet_core::watch::{Watch, WatchHub};
use arpanet_core::{Error, ErrorKind, InstanceId, NodeAddr, Result, ServiceName};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Interval for writing the node's own file and reading the others.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// Time without a heartbeat after which a node is suspect or down.
const SUSPECT_AFTER: Duration = Duration::from_millis(500);
const DOWN_AFTER: Duration = Duration::from_secs(1);

/// The content of a node's file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, Default)]
struct NodeFile {
    heartbeat: u64,
    instances: BTreeMap<InstanceId, Instance>,
    records: BTreeMap<RecordKey, Vec<u8>>,
}

/// The last content of a node's file, and the time of its last change.
#[derive(Debug)]
struct ObservedFile {
    file: NodeFile,
    changed_at: Instant,
}

/// Implements [`Discovery`] with files in a shared directory.
#[derive(Debug, Clone)]
pub struct DirectoryDiscovery {
    directory: PathBuf,
    started: Arc<Mutex<Option<StartedNode>>>,
}

#[derive(Debug)]
struct StartedNode {
    directory: PathBuf,
    membership: Membership,
    own_file: NodeFile,
    observed: BTreeMap<NodeAddr, ObservedFile>,
    instances: WatchHub<InstanceId, Instance>,
    members: WatchHub<NodeAddr, Member>,
    records: WatchHub<(NodeAddr, RecordKey), Record>,
    heartbeat_task: Option<AbortOnDropHandle<()>>,
}

impl Drop for StartedNode {
    fn drop(&mut self) {
        self.instances.close();
        self.members.close();
        self.records.close();
    }
}

/// Converts an I/O error.
fn unavailable(what: &str, source: io::Error) -> Error {
    Error::new(ErrorKind::Unavailable, format!("{what}: {source}"))
        .backend("directory")
        .with_source(source)
}

impl StartedNode {
    fn local_node(&self) -> NodeAddr {
        self.membership.local_node.node
    }

    fn file_path(&self, node: NodeAddr) -> PathBuf {
        self.directory.join(format!("{node}.json"))
    }

    /// Returns the path of a file that marks a node as removed.
    fn tombstone_path(&self, node: NodeAddr) -> PathBuf {
        self.directory.join(format!("{node}.removed"))
    }

    fn members(&self) -> impl Iterator<Item = &RosterEntry> {
        let holders = self.membership.roster.holders();
        holders.filter(|entry| !self.tombstone_path(entry.node).exists())
    }

    /// Changes this node's file.
    fn update_own_file(&mut self, change: impl FnOnce(&mut NodeFile)) -> Result<()> {
        change(&mut self.own_file);
        self.own_file.heartbeat += 1;
        let text = serde_json::to_vec(&self.own_file).map_err(io::Error::from);
        let new = self.directory.join(format!("{}.new", self.local_node()));
        text.and_then(|text| std::fs::write(&new, text))
            .and_then(|()| std::fs::rename(&new, self.file_path(self.local_node())))
            .map_err(|error| unavailable("cannot write the node's file", error))?;
        self.read_files(Instant::now());
        Ok(())
    }

    /// Reads all files and notifies the watches.
    fn read_files(&mut self, now: Instant) {
        let nodes: Vec<NodeAddr> = self.members().map(|entry| entry.node).collect();
        for node in nodes {
            let file = std::fs::read(self.file_path(node))
                .ok()
                .and_then(|text| serde_json::from_slice::<NodeFile>(&text).ok());
            match (file, self.observed.get(&node)) {
                (Some(file), Some(seen)) if seen.file == file => {}
                (Some(file), _) => {
                    let changed_at = now;
                    self.observed
                        .insert(node, ObservedFile { file, changed_at });
                }
                // The node left: only the node itself and its removal delete the file.
                (None, _) => {
                    self.observed.remove(&node);
                }
            }
        }
        self.notify_watches(now);
    }

    fn state(&self, node: NodeAddr, now: Instant) -> MemberState {
        match self.observed.get(&node).map(|seen| now - seen.changed_at) {
            Some(_) if node == self.local_node() => MemberState::Alive,
            Some(unchanged_for) if unchanged_for < SUSPECT_AFTER => MemberState::Alive,
            Some(unchanged_for) if unchanged_for < DOWN_AFTER => MemberState::Suspect,
            _ => MemberState::Down,
        }
    }

    fn notify_watches(&self, now: Instant) {
        let mut instances = BTreeMap::new();
        let mut records = BTreeMap::new();
        for (node, seen) in &self.observed {
            let down = self.state(*node, now) == MemberState::Down;
            for (id, instance) in &seen.file.instances {
                let shown = match down {
                    true => instance.clone().health(Health::Suspended),
                    false => instance.clone(),
                };
                instances.insert(id.clone(), shown);
            }
            for (key, value) in &seen.file.records {
                let record = Record::new(Bytes::from(value.clone())).suspended(down);
                records.insert((*node, key.clone()), record);
            }
        }
        let members = self.members().map(|entry| {
            let state = self.state(entry.node, now);
            let member = Member::new(entry.node, entry.name.clone(), entry.role);
            let member = member.with_endpoint(entry.endpoint).state(state);
            (entry.node, member.reachable(state != MemberState::Down))
        });
        self.members.replace(members.collect());
        self.instances.replace(instances);
        self.records.replace(records);
    }

    /// Lists all others as unacknowledged, because they read the file later.
    fn write_result(&self) -> WriteResult {
        let others =
            self.members.snapshot().into_values().filter(|member| {
                member.state != MemberState::Down && member.node != self.local_node()
            });
        WriteResult::unacknowledged_by(others.map(|member| member.node).collect())
    }
}

impl DirectoryDiscovery {
    /// Creates a backend for an existing directory that all nodes can write to.
    #[must_use]
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            started: Arc::default(),
        }
    }

    /// Accesses the started node. No lock is held across an `await`, so a cancelled call is either complete or has no
    /// effect.
    fn with_started<R>(&self, act: impl FnOnce(&mut StartedNode) -> Result<R>) -> Result<R> {
        match &mut *self.started.lock() {
            Some(running) => act(running),
            None => Err(
                Error::new(ErrorKind::Unavailable, "discovery is not started").backend("directory"),
            ),
        }
    }

    async fn run_heartbeat(running: Weak<Mutex<Option<StartedNode>>>) {
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            let Some(running) = running.upgrade() else {
                return;
            };
            let mut running = running.lock();
            let Some(running) = &mut *running else { return };
            // The next heartbeat writes the file again. Until then, other nodes see no heartbeat.
            if running.update_own_file(|_| ()).is_err() {
                running.read_files(Instant::now());
            }
        }
    }
}

#[async_trait]
impl Discovery for DirectoryDiscovery {
    fn name(&self) -> &'static str {
        "directory"
    }

    fn capabilities(&self) -> DiscoveryCapabilities {
        DiscoveryCapabilities::all().without_admission()
    }

    async fn start(&self, membership: &Membership) -> Result<()> {
        let mut started = self.started.lock();
        if started
            .as_ref()
            .is_some_and(|running| running.membership == *membership)
        {
            return Ok(());
        }
        let mut running = StartedNode {
            directory: self.directory.clone(),
            membership: membership.clone(),
            own_file: NodeFile::default(),
            observed: BTreeMap::new(),
            instances: WatchHub::new(),
            members: WatchHub::new(),
            records: WatchHub::new(),
            heartbeat_task: None,
        };
        if running.tombstone_path(running.local_node()).exists() {
            let message = format!("{} was removed from its cluster", running.local_node());
            return Err(Error::new(ErrorKind::PermissionDenied, message).backend("directory"));
        }
        running.update_own_file(|_| ())?;
        let heartbeat = tokio::spawn(Self::run_heartbeat(Arc::downgrade(&self.started)));
        running.heartbeat_task = Some(AbortOnDropHandle::new(heartbeat));
        *started = Some(running);
        Ok(())
    }

    async fn register(&self, instance: Instance) -> Result<WriteResult> {
        self.with_started(|running| {
            if instance.node != running.local_node() {
                let message = format!("{} runs on {}, not here", instance.id, instance.node);
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
            running.update_own_file(|file| {
                file.instances.insert(instance.id.clone(), instance);
            })?;
            Ok(running.write_result())
        })
    }

    async fn deregister(&self, id: &InstanceId) -> Result<()> {
        self.with_started(|running| {
            running.update_own_file(|file| {
                file.instances.remove(id);
            })
        })
    }

    async fn lookup(&self, service: &ServiceName) -> Result<Vec<Instance>> {
        self.with_started(|running| {
            Ok(running.instances.with(|all| {
                all.values()
                    .filter(|instance| {
                        instance.service == *service && instance.health == Health::Passing
                    })
                    .cloned()
                    .collect()
            }))
        })
    }

    async fn services(&self) -> Result<Vec<ServiceSummary>> {
        self.with_started(|running| Ok(running.instances.with(|all| summarize(all.values()))))
    }

    async fn members(&self) -> Result<Vec<Member>> {
        self.with_started(|running| Ok(running.members.snapshot().into_values().collect()))
    }

    async fn watch(&self, selector: Selector) -> Result<Watch<InstanceId, Instance>> {
        self.with_started(|running| {
            Ok(running
                .instances
                .watch_where(move |_, instance| selector.matches(instance)))
        })
    }

    async fn watch_members(&self) -> Result<Watch<NodeAddr, Member>> {
        self.with_started(|running| Ok(running.members.watch()))
    }

    async fn publish(&self, key: &str, value: Bytes) -> Result<WriteResult> {
        let is_valid_key = !key.is_empty() && key.len() <= 128 && key.split('/').all(is_valid_part);
        self.with_started(|running| {
            if !is_valid_key || value.len() > 16 * 1024 {
                let message = format!("{key:?} with {} bytes is not a valid record", value.len());
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
            running.update_own_file(|file| {
                file.records.insert(key.to_owned(), value.to_vec());
            })?;
            Ok(running.write_result())
        })
    }

    async fn retract(&self, key: &str) -> Result<()> {
        self.with_started(|running| {
            running.update_own_file(|file| {
                file.records.remove(key);
            })
        })
    }

    async fn watch_records(&self, prefix: &str) -> Result<Watch<(NodeAddr, RecordKey), Record>> {
        let prefix = prefix.to_owned();
        self.with_started(|running| {
            Ok(running
                .records
                .watch_where(move |(_, key), _| key.starts_with(&prefix)))
        })
    }

    async fn remove_member(&self, node: NodeAddr) -> Result<()> {
        self.with_started(|running| {
            if running.membership.roster.holder(node).is_none() {
                return Err(Error::new(
                    ErrorKind::NotFound,
                    format!("the node {node} does not exist"),
                ));
            }
            let alive = running.state(node, Instant::now()) != MemberState::Down;
            if alive && node != running.local_node() {
                return Err(Error::new(ErrorKind::Conflict, format!("{node} is alive")));
            }
            if node == running.local_node() {
                running.heartbeat_task = None;
            }
            std::fs::write(running.tombstone_path(node), [])
                .map_err(|error| unavailable("cannot mark a member as removed", error))?;
            remove_file(running, node)
        })
    }

    async fn leave(&self, _: Duration) -> Result<()> {
        match self.started.lock().take() {
            Some(mut running) => {
                let local_node = running.local_node();
                remove_file(&mut running, local_node)
            }
            None => Ok(()),
        }
    }

    async fn stop(&self) -> Result<()> {
        *self.started.lock() = None;
        Ok(())
    }
}

fn is_valid_part(part: &str) -> bool {
    !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_graphic())
}

fn remove_file(running: &mut StartedNode, node: NodeAddr) -> Result<()> {
    match std::fs::remove_file(running.file_path(node)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(unavailable("cannot remove a node's file", error))
        }
        _ => {
            running.read_files(Instant::now());
            Ok(())
        }
    }
}
