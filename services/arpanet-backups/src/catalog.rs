//! What all nodes know of the backups, among the cluster's secrets.
//!
//! The repositories have the truth. This list lets each node answer without them, also after the loss of a service's host.

use std::path::Path;
use std::time::SystemTime;

use arpanet_core::backup::{Backup, BackupError};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_endpoint::data::{DataHolder, Member};
use serde::{Deserialize, Serialize};

pub(crate) const IMAGE: &str = "backups/image";
/// The outside location for new backups.
pub(crate) const LOCATION: &str = "backups/location";
/// The password of new repositories.
pub(crate) const PASSWORD: &str = "backups/password";
/// Followed by an outside location. Earlier ones stay, because they still have backups.
pub(crate) const ACCESS: &str = "backups/access/";
/// Followed by the name of a service.
pub(crate) const RECORDS: &str = "backups/services/";
const MAX_NAME_BYTES: usize = 200;

/// Returns the seconds since 1970.
pub(crate) fn now() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs()
}

/// Returns the relative path of a service's repository. It has two parts, so that no repository is inside another one.
///
/// # Errors
/// [`ErrorKind::InvalidInput`] for a name that no service or container can have.
pub(crate) fn repository_path(name: &str) -> Result<String> {
    let is_valid = |part: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-@".contains(&byte);
        part.bytes().all(is_allowed) && part.contains(|letter: char| letter.is_ascii_alphanumeric())
    };
    match name.split_once('/') {
        _ if name.len() > MAX_NAME_BYTES => None,
        Some((project, service)) => {
            (is_valid(project) && is_valid(service)).then(|| name.to_owned())
        }
        None => is_valid(name).then(|| format!("_/{name}")),
    }
    .ok_or_else(|| {
        let message = format!("{:?} is not the name of a service", Error::sanitize(name));
        Error::new(ErrorKind::InvalidInput, message)
            .with_hint("use PROJECT/SERVICE, such as shop/db")
    })
}

/// Where a repository is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Place {
    Node(NodeAddr),
    /// A location in restic's syntax, without the path of the service.
    Outside(String),
}

/// A complete backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    /// The first eight digits.
    pub(crate) id: String,
    pub(crate) time: u64,
    pub(crate) bytes: u64,
    pub(crate) pause_ms: u64,
    pub(crate) is_dump: bool,
    /// See [`Source::identity`](arpanet_endpoint::data::Source::identity).
    pub(crate) identity: String,
}

/// One repository of a service.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Repository {
    pub(crate) place: Place,
    #[debug(skip)]
    pub(crate) password: String,
    /// With the latest one first.
    pub(crate) snapshots: Vec<Snapshot>,
    /// The times of the last check and the last prune, or else of the first use.
    pub(crate) checked: u64,
    pub(crate) pruned: u64,
    pub(crate) damage: Option<BackupError>,
}

impl Repository {
    pub(crate) fn new(place: Place, password: String) -> Self {
        Self {
            place,
            password,
            snapshots: Vec::new(),
            checked: now(),
            pruned: now(),
            damage: None,
        }
    }

    pub(crate) fn node(&self) -> Option<NodeAddr> {
        match self.place {
            Place::Node(node) => Some(node),
            Place::Outside(_) => None,
        }
    }

    /// Whether it is outside of the cluster, or on a node that is still a member.
    pub(crate) fn exists(&self, members: &[Member]) -> bool {
        self.node()
            .is_none_or(|node| members.iter().any(|member| member.node == node))
    }

    /// `store` is the directory in which nodes have their repositories.
    pub(crate) fn describe(&self, name: &str, snapshot: &Snapshot, store: &Path) -> Backup {
        let (mut backup, path) = (Backup::default(), repository_path(name).unwrap_or_default());
        (backup.id, backup.time, backup.bytes) =
            (snapshot.id.clone(), snapshot.time, snapshot.bytes);
        (backup.pause_ms, backup.is_dump, backup.node) =
            (snapshot.pause_ms, snapshot.is_dump, self.node());
        backup.repository = match &self.place {
            Place::Node(_) => store.join(path).display().to_string(),
            Place::Outside(location) => format!("{location}/{path}"),
        };
        backup
    }
}

/// The backups of one service. The node with its data writes this.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// `None` after a restore was declined, until the service runs again.
    pub(crate) holder: Option<DataHolder>,
    /// The one with the latest backup is last.
    pub(crate) repositories: Vec<Repository>,
    pub(crate) failure: Option<BackupError>,
    /// The number of failures since the last backup.
    pub(crate) failures: u32,
    /// Whether a restore is exchanging the data. If that was interrupted, some volumes can have the old data, and some the new.
    pub(crate) is_restoring: bool,
    /// The node and the keys of the containers that a restore has stopped, until they have started again.
    pub(crate) stopped: Option<(NodeAddr, Vec<String>)>,
}

impl Record {
    /// Returns the backups that are not lost with a forgotten node, with the latest one first.
    pub(crate) fn snapshots(&self, members: &[Member]) -> Vec<(&Repository, &Snapshot)> {
        let existing = self
            .repositories
            .iter()
            .rev()
            .filter(|repository| repository.exists(members));
        let mut all = Vec::from_iter(existing.flat_map(|repository| {
            (repository.snapshots.iter()).map(move |snapshot| (repository, snapshot))
        }));
        all.sort_by_key(|(_, snapshot)| std::cmp::Reverse(snapshot.time));
        all
    }

    pub(crate) fn repository(&self, place: &Place) -> Option<&Repository> {
        self.repositories.iter().find(|own| own.place == *place)
    }

    /// Replaces the repository at the same place, or adds it. One without backups is dropped.
    pub(crate) fn put(&mut self, repository: Repository) {
        self.repositories
            .retain(|own| own.place != repository.place);
        self.repositories.push(repository);
        self.repositories.retain(|own| !own.snapshots.is_empty());
        self.repositories.sort_by_key(|own| own.snapshots[0].time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_leads_outside_of_its_repository() {
        assert_eq!(repository_path("shop/db@2").unwrap(), "shop/db@2");
        assert_eq!(repository_path("shop").unwrap(), "_/shop");
        for name in [
            "", "..", "shop/..", "../db", "/db", "shop/", "a/b/c", "_/shop", "a b", "a?b",
        ] {
            assert!(repository_path(name).is_err(), "{name}");
        }
    }
}
