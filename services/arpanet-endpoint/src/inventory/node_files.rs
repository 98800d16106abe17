//! Stores the inventory of each other node in its own file, so that a change costs no more in a larger cluster.
//!
//! Up to version 0.1.3, `endpoint.json` has all inventories. An entry stays there until its file is written.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use arpanet_core::blocking::run_blocking;
use arpanet_core::{NodeAddr, Result};
use arpanet_util::file::{create_dir_durably, remove_file_durably};
use tokio::time::Instant;

use super::StoredNode;
use crate::model::{AnyContainer, ContainerSummary, Inventory, Place};
use crate::transport::state_file;

const DIRECTORY: &str = "endpoint-nodes";
/// A deploy changes the inventories dozens of times. Changes that concern no data are written when none has come for this time.
const QUIET_TIME: Duration = Duration::from_secs(3);
const MAX_DELAY: Duration = Duration::from_secs(30);

/// The files, and the changes that they lack.
#[derive(Debug)]
pub(super) struct NodeFiles {
    directory: PathBuf,
    /// The nodes whose file is outdated, and whether that must change at once.
    outdated: BTreeMap<NodeAddr, bool>,
    /// The times of the first and the last change that are not written.
    changed: Option<(Instant, Instant)>,
}

impl NodeFiles {
    /// Also returns the stored nodes. A damaged file counts as missing.
    pub(super) async fn open(state_dir: &Path) -> Result<(Self, Vec<StoredNode>)> {
        let directory = state_dir.join(DIRECTORY);
        let files = Self {
            directory: directory.clone(),
            outdated: BTreeMap::new(),
            changed: None,
        };
        let read = move || {
            let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
            let paths = entries.map(|entry| entry.path());
            let paths = paths.filter(|path| path.extension().is_some_and(|text| text == "json"));
            let nodes = paths.filter_map(|path| state_file::read::<StoredNode>(&path).transpose());
            nodes.map(|node| Ok(node?.0)).collect::<Result<_>>()
        };
        Ok((files, run_blocking(read).await?))
    }

    /// Notes that a node's inventory has changed, or that the node is gone.
    pub(super) fn note_change(&mut self, node: NodeAddr, is_urgent: bool) {
        *self.outdated.entry(node).or_default() |= is_urgent;
        let first = self.changed.map_or_else(Instant::now, |(first, _)| first);
        self.changed = Some((first, Instant::now()));
    }

    pub(super) fn is_outdated(&self, node: NodeAddr) -> bool {
        self.outdated.contains_key(&node)
    }

    /// Returns when the changes that are not urgent must be written.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let (first, last) = self.changed?;
        Some((first + MAX_DELAY).min(last + QUIET_TIME))
    }

    /// Returns the nodes whose file must be written or removed now.
    pub(super) fn due(&self) -> BTreeSet<NodeAddr> {
        let is_late = self.deadline().is_some_and(|time| time <= Instant::now());
        let due = self
            .outdated
            .iter()
            .filter(|(_, is_urgent)| is_late || **is_urgent);
        due.map(|(node, _)| *node).collect()
    }

    /// Writes the file of a node, or removes it for `None`. After an error, it is due again later.
    pub(super) async fn write(
        &mut self,
        node: NodeAddr,
        content: Option<StoredNode>,
    ) -> Result<()> {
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
        let result = run_blocking(write).await;
        self.outdated.remove(&node);
        if self.outdated.is_empty() {
            self.changed = None;
        }
        if result.is_err() {
            self.outdated.insert(node, false);
            self.changed = Some((Instant::now(), Instant::now()));
        }
        result
    }
}

/// Whether the loss of a change in a power cut of all hosts could endanger data, or undo a command, while its node stays down.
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

/// Returns all but the containers without data, and the kept networks.
fn urgent_parts(inventory: &Inventory) -> impl PartialEq {
    #[rustfmt::skip]
    let Inventory {
        containers, kept_networks: _, info, volumes, paths, removals, stops, failed_takeovers, stuck_removals, transfers, vanished, settled,
    } = inventory;
    let with_data = Vec::from_iter(containers.values().filter(|known| known.data.is_some()));
    let reports = (failed_takeovers, stuck_removals, vanished, settled);
    (
        with_data, info, volumes, paths, removals, stops, transfers, reports,
    )
}
