//! Stores the inventory of each other node in its own file, so that a change costs no more in a larger cluster.
//!
//! If `endpoint.json` has the inventory of another node, that entry stays there until its file is written.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::blocking::run_blocking;
use arpanet_core::{NodeAddr, Result};
use arpanet_util::file::{create_dir_durably, remove_file_durably};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::{Inventories, StoredNode};
use crate::model::{AnyContainer, ContainerSummary, Inventory, Place};
use crate::transport::state_file;

pub(super) const DIRECTORY: &str = "endpoint-nodes";
/// A deploy changes the inventories dozens of times. Changes that concern no data are written when none has come for this time.
const QUIET_TIME: Duration = Duration::from_secs(3);
const MAX_DELAY: Duration = Duration::from_secs(30);

/// The changes that the files lack.
#[derive(Debug)]
pub(super) struct Backlog {
    local: NodeAddr,
    /// The nodes whose file is outdated, and whether that must change at once.
    outdated: BTreeMap<NodeAddr, bool>,
    /// The times of the first and the last of these changes.
    changed: Option<(Instant, Instant)>,
    /// Whether `endpoint.json` lacks the inventory of this node, or a former one.
    is_own_outdated: bool,
    wake_writer: Arc<Notify>,
}

/// What must be written now.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// The inventory of this node, and the former ones.
    own: Option<(Option<StoredNode>, Vec<StoredNode>)>,
    /// `None` removes the file of a node.
    others: BTreeMap<NodeAddr, Option<StoredNode>>,
    /// When the remaining changes must be written.
    deadline: Option<Instant>,
}

impl Backlog {
    /// Notes that a node's inventory has changed, or that the node is gone.
    pub(super) fn note_change(&mut self, node: NodeAddr, is_urgent: bool) {
        // A further change only postpones the deadline.
        if is_urgent || self.changed.is_none() {
            self.wake_writer.notify_one();
        }
        *self.outdated.entry(node).or_default() |= is_urgent;
        let first = self.changed.map_or_else(Instant::now, |(first, _)| first);
        self.changed = Some((first, Instant::now()));
    }

    pub(super) fn note_own_change(&mut self) {
        self.is_own_outdated = true;
        self.wake_writer.notify_one();
    }

    fn deadline(&self) -> Option<Instant> {
        let (first, last) = self.changed?;
        Some((first + MAX_DELAY).min(last + QUIET_TIME))
    }

    /// Removes the changes that are due. `stored` returns the current inventory of a node.
    pub(super) fn take_due(
        &mut self,
        stored: impl Fn(NodeAddr) -> Option<StoredNode>,
        former: impl Iterator<Item = StoredNode>,
    ) -> Contents {
        let is_late = self.deadline().is_some_and(|time| time <= Instant::now());
        let due = (self.outdated).extract_if(.., |_, is_urgent| is_late || *is_urgent);
        let others = due.map(|(node, _)| (node, stored(node))).collect();
        self.changed.take_if(|_| self.outdated.is_empty());
        let is_own_due = std::mem::take(&mut self.is_own_outdated);
        Contents {
            own: is_own_due.then(|| (stored(self.local), former.collect())),
            others,
            deadline: self.deadline(),
        }
    }
}

/// Writes the files in its own task, so that a slow disk does not delay changes of the inventories.
#[derive(Debug)]
pub(super) struct NodeFiles {
    inventories: Arc<Inventories>,
    directory: PathBuf,
    /// The contents whose write has not succeeded yet.
    unwritten: Contents,
    wake: Arc<Notify>,
}

impl NodeFiles {
    /// Also returns the stored nodes. A damaged file counts as missing.
    pub(super) async fn open(
        inventories: Arc<Inventories>,
    ) -> Result<(Self, Backlog, Vec<StoredNode>)> {
        let (site, wake) = (&inventories.site, Arc::new(Notify::new()));
        let directory = site.config.state_dir.join(DIRECTORY);
        let mut backlog = Backlog {
            local: site.local.node,
            outdated: BTreeMap::new(),
            changed: None,
            is_own_outdated: true,
            wake_writer: Arc::clone(&wake),
        };
        let in_shared_file = inventories.own();
        for node in (in_shared_file.nodes.iter()).filter(|node| node.address != site.local.node) {
            backlog.note_change(node.address, true);
        }
        let files = Self {
            inventories,
            directory: directory.clone(),
            unwritten: Contents::default(),
            wake,
        };
        let read = move || {
            let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
            let paths = entries.map(|entry| entry.path());
            let paths = paths.filter(|path| path.extension().is_some_and(|text| text == "json"));
            let nodes = paths.filter_map(|path| state_file::read::<StoredNode>(&path).transpose());
            nodes.map(|node| Ok(node?.0)).collect::<Result<_>>()
        };
        Ok((files, backlog, run_blocking(read).await?))
    }

    /// Writes what `take_due` returns, each time that the backlog has something due. A failed write is repeated.
    pub(super) async fn run(mut self, take_due: impl Fn() -> Contents) {
        loop {
            let due = take_due();
            self.unwritten.own = due.own.or(self.unwritten.own);
            self.unwritten.others.extend(due.others);
            let mut deadline = due.deadline;
            if let Err(error) = self.write_all().await {
                tracing::warn!(%error, "could not store the volumes and containers of other nodes");
                deadline = Some(Instant::now() + QUIET_TIME);
            }
            tokio::select! {
                () = self.wake.notified() => {}
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
            }
        }
    }

    /// `endpoint.json` is first, because it can need the earlier content of a node's file as a former inventory.
    async fn write_all(&mut self) -> Result<()> {
        let (mut result, mut written) = (self.write_own().await, BTreeSet::new());
        for (node, content) in self.unwritten.others.clone() {
            let outcome = self.write(node, content).await;
            written.extend(outcome.is_ok().then_some(node));
            result = result.and(outcome);
        }
        let is_written = |node: &StoredNode| written.contains(&node.address);
        if self.inventories.own().nodes.iter().any(is_written) {
            let stored = &self.inventories.stored;
            let removal = stored.change(|state| state.nodes.retain(|node| !is_written(node)));
            removal.await?;
        }
        (self.unwritten.others).retain(|node, _| !written.contains(node));
        result
    }

    async fn write_own(&mut self) -> Result<()> {
        if let Some((own, former)) = self.unwritten.own.clone() {
            let local = self.inventories.site.local.node;
            let change = self.inventories.stored.change(|state| {
                state.nodes.retain(|node| node.address != local);
                state.nodes.extend(own);
                state.former = former;
            });
            change.await?;
            self.unwritten.own = None;
        }
        Ok(())
    }

    /// Writes the file of a node, or removes it for `None`.
    async fn write(&self, node: NodeAddr, content: Option<StoredNode>) -> Result<()> {
        let directory = self.directory.clone();
        let path = directory.join(format!("{node}.json"));
        let write = move || {
            let written = match content {
                Some(content) => create_dir_durably(&directory, 0o700)
                    .and_then(|()| state_file::write(&path, &content, &Default::default())),
                None if path.exists() => remove_file_durably(&path),
                None => Ok(()),
            };
            written.map_err(|error| state_file::failed("write", &path, error))
        };
        run_blocking(write).await
    }
}

/// Whether the loss of a change in a power cut of all hosts could endanger data, or undo a command, while its node stays down.
///
/// The search for duplicates also depends on this: it must be true for each change of a container with data.
pub(super) fn is_urgent(old: &Inventory, new: &Inventory) -> bool {
    let must_not_fail_over = |earlier: &ContainerSummary| {
        let is_stopped =
            |known: &ContainerSummary| known.place() == Place::Current && !known.is_running;
        !earlier.deputies().is_empty()
            && earlier.is_serving()
            && new.containers.get(&earlier.id).is_none_or(is_stopped)
    };
    urgent_parts(old) != urgent_parts(new) || old.containers.values().any(must_not_fail_over)
}

/// Returns all but the containers without data, the kept networks, the tags, and the desired states of Compose without jobs.
fn urgent_parts(inventory: &Inventory) -> impl PartialEq {
    #[rustfmt::skip]
    let Inventory {
        containers, kept_networks: _, tags: _, info, volumes, paths, removals, stops, volume_removals, failed_takeovers, stuck_removals, transfers, vanished, lost_data, url_holders, settled, desired,
    } = inventory;
    // Only the services of `apply` are repaired, so only their earlier states could bring a container back.
    let mut repaired = Vec::from_iter(desired.values());
    // An earlier state could also run a job of a stopped service.
    repaired.retain(|state| state.is_enforced() || state.has_jobs());
    let with_data = Vec::from_iter(containers.values().filter(|known| known.data.is_some()));
    let data = (with_data, volumes, paths, transfers, lost_data);
    let commands = (removals, stops, volume_removals, settled, repaired);
    let reports = (
        info,
        failed_takeovers,
        stuck_removals,
        vanished,
        url_holders,
    );
    (data, commands, reports)
}
