//! What all nodes know of the backups, among the cluster's secrets.
//!
//! Each entry has one writer: the node that stores a [`Repository`], or the [`Holder`] of some data. So no partition and no old disk
//! replaces what another node has written. Only the entry of an outside repository has several, which all read it from that repository.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use arpanet_core::backup::{Backup, BackupError};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_endpoint::data::{DataHolder, Member, Part};
use arpanet_secrets::Secrets;
use serde::{Deserialize, Serialize};

/// Followed by the path of a repository, a space, and its place.
const REPOSITORIES: &str = "backups/repositories/";
/// Followed by the name of a service, a space, and the address of a node.
const HOLDERS: &str = "backups/holders/";
const MAX_NAME_BYTES: usize = 200;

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

/// Returns the project of a service, or an empty text for a single container.
pub(crate) fn project_of(name: &str) -> &str {
    name.split_once('/').map_or("", |(project, _)| project)
}

/// Where a repository is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Place {
    Node(NodeAddr),
    /// A location in restic's syntax, without the path of the service.
    Outside(String),
}

impl Place {
    pub(crate) fn node(&self) -> Option<NodeAddr> {
        match self {
            Self::Node(node) => Some(*node),
            Self::Outside(_) => None,
        }
    }
}

/// Why a backup was made.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Reason {
    #[default]
    Schedule,
    Request,
    /// It is the first backup of restored data.
    AfterRestore,
    /// It has the data that a restore has replaced.
    BeforeRestore,
}

/// A complete backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Snapshot {
    /// The first eight digits.
    pub(crate) id: String,
    pub(crate) time: u64,
    pub(crate) bytes: u64,
    pub(crate) pause_ms: u64,
    pub(crate) is_dump: bool,
    /// The id of its data's [`Lineage`].
    #[serde(rename = "identity")]
    pub(crate) lineage: String,
    /// See [`Lineage::origin`].
    pub(crate) origin: String,
    /// The milliseconds since 1970 at its pause. The backups of one pause have the same.
    pub(crate) moment: u64,
    /// Whether other services have paused with it.
    pub(crate) is_shared: bool,
    /// The id of the cluster that has made it. Empty if that is unknown.
    pub(crate) cluster: String,
    pub(crate) reason: Reason,
}

/// One repository of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Repository {
    /// The name of the service.
    pub(crate) name: String,
    pub(crate) place: Place,
    /// Its path below the place. One that a node has handed over can have a suffix.
    pub(crate) path: String,
    /// The value of [`DataHolder::joined`] of its node, which stands for the disk.
    pub(crate) joined: i64,
    /// The fingerprint of the latest password that opens it.
    pub(crate) key: String,
    /// With the latest one first.
    pub(crate) snapshots: Vec<Snapshot>,
    pub(crate) has_had_backups: bool,
    /// The times of the last check and the last prune, or else of the first use.
    pub(crate) checked: u64,
    pub(crate) pruned: u64,
    pub(crate) damage: Option<BackupError>,
}

/// A change of the entry of a repository.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Change {
    Add(Snapshot),
    Remove(BTreeSet<String>),
    /// restic has listed these snapshots.
    Listed(Vec<Snapshot>),
    /// A check has ended, with the damage that it has found.
    Checked(Option<BackupError>),
    Pruned,
    /// The password with this fingerprint opens it, too.
    Key(String),
}

impl Repository {
    pub(crate) fn new(name: &str, place: Place, key: String, now: u64) -> Result<Self> {
        Ok(Self {
            name: name.to_owned(),
            path: repository_path(name)?,
            joined: 0,
            snapshots: Vec::new(),
            has_had_backups: false,
            checked: now,
            pruned: now,
            damage: None,
            place,
            key,
        })
    }

    pub(crate) fn secret_key(&self) -> String {
        format!("{REPOSITORIES}{} {}", self.path, self.place)
    }

    pub(crate) fn apply(&mut self, change: Change, now: u64) {
        match change {
            Change::Add(snapshot) => {
                self.snapshots.retain(|own| own.id != snapshot.id);
                self.snapshots.push(snapshot);
            }
            Change::Remove(ids) => self.snapshots.retain(|own| !ids.contains(&own.id)),
            Change::Listed(listed) => {
                // The entry knows the cluster of a snapshot whose tags lack it.
                let known = std::mem::take(&mut self.snapshots);
                let complete = |listed: Snapshot| {
                    let known = known.iter().find(|own| own.id == listed.id);
                    known.cloned().unwrap_or(listed)
                };
                self.snapshots = listed.into_iter().map(complete).collect();
            }
            Change::Checked(damage) => (self.damage, self.checked) = (damage, now),
            Change::Pruned => self.pruned = now,
            Change::Key(key) => self.key = key,
        }
        (self.snapshots).sort_by_key(|snapshot| std::cmp::Reverse(snapshot.moment));
        self.has_had_backups |= !self.snapshots.is_empty();
    }

    /// Whether it is outside of the cluster, or on a disk that a member still has.
    fn exists(&self, members: &[Member]) -> bool {
        self.place.node().is_none_or(|node| {
            (members.iter()).any(|member| member.node == node && member.joined == self.joined)
        })
    }
}

/// The life of some data between its creation or its restore, and the next one. A move does not end it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    pub(crate) id: String,
    /// The id of the backup from which the data was restored. Empty for data that was created anew.
    pub(crate) origin: String,
    pub(crate) began: u64,
}

/// What one node knows of the data that it has, or has had, of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(crate) data: DataHolder,
    /// The holder with the highest one has the present data.
    pub(crate) sequence: u64,
    pub(crate) lineage: Lineage,
    /// The [identities](Part::identity) of the parts, by their directories in a backup.
    #[serde(default)]
    pub(crate) identities: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) parts: Vec<Part>,
    /// The normal form of the label `arpanet.backup`, if the service has it.
    #[serde(default)]
    pub(crate) schedule: Option<String>,
    #[serde(default)]
    pub(crate) makes_dumps: bool,
    #[serde(default)]
    pub(crate) is_untrusted: bool,
    #[serde(default)]
    pub(crate) failure: Option<BackupError>,
    /// The number of failures since the last backup.
    #[serde(default)]
    pub(crate) failures: u32,
    /// The group of the container with the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) group: Option<String>,
    /// For a group with a leader check, the member that has the data on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) member: Option<String>,
}

impl Holder {
    pub(crate) fn new(data: DataHolder, lineage: Lineage) -> Self {
        Self {
            data,
            sequence: 0,
            lineage,
            identities: BTreeMap::new(),
            parts: Vec::new(),
            schedule: None,
            makes_dumps: false,
            is_untrusted: false,
            failure: None,
            failures: 0,
            group: None,
            member: None,
        }
    }

    pub(crate) fn secret_key(name: &str, node: NodeAddr) -> String {
        format!("{HOLDERS}{name} {node}")
    }
}

/// A backup with its repository.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub(crate) repository: Arc<Repository>,
    pub(crate) snapshot: Snapshot,
}

impl Stored {
    /// `store` is the directory in which nodes have their repositories.
    pub(crate) fn describe(&self, store: &Path, cluster: &str) -> Backup {
        let (mut backup, repository, snapshot) =
            (Backup::default(), &self.repository, &self.snapshot);
        (backup.id, backup.service) = (snapshot.id.clone(), repository.name.clone());
        (backup.time, backup.bytes) = (snapshot.time, snapshot.bytes);
        (backup.pause_ms, backup.is_dump) = (snapshot.pause_ms, snapshot.is_dump);
        backup.is_before_restore = snapshot.reason == Reason::BeforeRestore;
        backup.is_of_other_cluster = snapshot.cluster != cluster;
        backup.node = repository.place.node();
        backup.repository = match &repository.place {
            Place::Node(_) => store.join(&repository.path).display().to_string(),
            Place::Outside(location) => format!("{location}/{}", repository.path),
        };
        backup
    }
}

/// The backups of one service that still exist.
#[derive(Debug, Clone, Default)]
pub(crate) struct History {
    pub(crate) repositories: Vec<Arc<Repository>>,
    /// With the latest one first.
    pub(crate) backups: Vec<Stored>,
    /// That of the present data.
    pub(crate) holder: Option<Holder>,
}

impl History {
    /// Iterates over the backups of the present data, with the latest one first.
    pub(crate) fn of_present_data(&self) -> impl Iterator<Item = &Stored> {
        let lineage = self.holder.as_ref().map(|holder| &holder.lineage.id);
        self.backups.iter().filter(move |stored| {
            Some(&stored.snapshot.lineage) == lineage
                && stored.snapshot.reason != Reason::BeforeRestore
        })
    }
}

/// All entries, by the names of their services.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    pub(crate) repositories: BTreeMap<String, Vec<Arc<Repository>>>,
    pub(crate) holders: BTreeMap<String, Vec<Holder>>,
}

impl Catalog {
    pub(crate) fn read(secrets: &Secrets) -> Self {
        let mut catalog = Self::default();
        for repository in secrets.list::<Repository>(REPOSITORIES).into_values() {
            let all = catalog.repositories.entry(repository.name.clone());
            all.or_default().push(Arc::new(repository));
        }
        for (key, holder) in secrets.list::<Holder>(HOLDERS) {
            let name = key.split(' ').next().unwrap_or_default();
            let all = catalog.holders.entry(name.to_owned());
            all.or_default().push(holder);
        }
        catalog
    }

    pub(crate) fn all_repositories(&self) -> impl Iterator<Item = &Arc<Repository>> {
        self.repositories.values().flatten()
    }

    /// Returns the holder of a service's present data.
    pub(crate) fn holder(&self, name: &str) -> Option<&Holder> {
        let all = self.holders.get(name)?.iter();
        all.max_by_key(|holder| (holder.sequence, holder.data.node))
    }

    pub(crate) fn holder_on(&self, name: &str, node: NodeAddr) -> Option<&Holder> {
        let mut all = self.holders.get(name)?.iter();
        all.find(|holder| holder.data.node == node)
    }

    pub(crate) fn history(&self, name: &str, members: &[Member]) -> History {
        let all = self.repositories.get(name).into_iter().flatten();
        let mut repositories = Vec::from_iter(all.filter(|it| it.exists(members)).cloned());
        // During a handover, two nodes have the same backups.
        let is_down = |node| members.iter().any(|it| it.node == node && !it.is_up);
        repositories.sort_by_key(|repository| repository.place.node().is_some_and(is_down));
        let (mut backups, mut ids) = (Vec::new(), BTreeSet::new());
        for repository in &repositories {
            let snapshots = repository.snapshots.iter();
            backups.extend(snapshots.filter(|it| ids.insert(&it.id)).map(|it| Stored {
                repository: Arc::clone(repository),
                snapshot: it.clone(),
            }));
        }
        backups.sort_by_key(|stored| std::cmp::Reverse(stored.snapshot.moment));
        History {
            holder: self.holder(name).cloned(),
            repositories,
            backups,
        }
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
