//! The backups of services, and their settings. Times are seconds since 1970.
//!
//! The backups of a service have its name, such as `shop/db`. Those of its second replica have the name `shop/db@2`.

use std::collections::BTreeMap;
use std::fmt;

use async_trait::async_trait;
use derive_setters::Setters;
use serde::{Deserialize, Serialize};

use crate::{NodeAddr, Result};

/// The calls for the backups of services. Each node with a Docker engine has them, and all give the same results.
///
/// A backup, a restore, a check or a deletion continues if its call is cancelled.
///
/// # Errors
/// - [`InvalidInput`](crate::ErrorKind::InvalidInput) for an invalid name, and [`NotFound`](crate::ErrorKind::NotFound) for a service without backups
/// - [`Unavailable`](crate::ErrorKind::Unavailable) if the node with the data or the repository is unreachable
/// - [`Exhausted`](crate::ErrorKind::Exhausted) if one of their disks is full
/// - [`Unsupported`](crate::ErrorKind::Unsupported) on a node without Docker, or without the Cargo feature `backups`
#[cfg_attr(feature = "mock", mockall::automock)]
#[async_trait]
pub trait Backups: fmt::Debug + Send + Sync + 'static {
    /// Returns the backups of all services, and the settings.
    async fn list(&self) -> Result<BackupsStatus>;

    /// Tries new settings, and then stores them for the whole cluster. A second call changes nothing.
    async fn set(&self, changes: &BackupSettings) -> Result<BackupsStatus>;

    /// Returns the password of the backups. `service` is empty, or names a service that has any.
    async fn password(&self, service: &str) -> Result<String>;

    /// Backs a service up, also one that requests no backups. Each call makes a further one.
    ///
    /// With the name of a project, its services pause together, and [`Backup::further`] has the other backups of that moment.
    ///
    /// # Errors
    /// [`Timeout`](crate::ErrorKind::Timeout) if the pause does not suffice, and [`Conflict`](crate::ErrorKind::Conflict) if its dump fails, or it moves meanwhile.
    /// The other services of a project can have got their backups then.
    async fn create(&self, service: &str) -> Result<Backup>;

    /// Replaces the data of a service or a project by a backup, and starts its services. A second call gives the same data.
    ///
    /// The present data is backed up first, as [`Restored::previous`]. Until that has ended, dropping the call cancels the restore.
    ///
    /// # Errors
    /// [`Conflict`](crate::ErrorKind::Conflict) if the request must name a backup. The present data is unchanged, unless the message says otherwise.
    async fn restore(&self, request: &RestoreRequest) -> Result<Restored>;

    /// Restores the data that was on a forgotten node, and starts the services that have lost containers with it.
    ///
    /// A dry run also works before the node is forgotten. After an error, a second call continues.
    ///
    /// # Errors
    /// [`Conflict`](crate::ErrorKind::Conflict) if any service has not returned. The others have then.
    async fn recover(&self, request: &RecoveryRequest) -> Result<Vec<RecoveryStep>>;

    /// Moves the repositories of a node to other nodes, and returns the names of their services. A second call changes nothing.
    async fn hand_over(&self, node: NodeAddr) -> Result<Vec<String>>;

    /// Lets a service start without its data that was on a forgotten node. It needs no backups, and those that it has stay.
    ///
    /// `service` can also be the name of a container or a volume. A second call changes nothing, and can fail as `NotFound`.
    async fn decline_restore(&self, service: &str) -> Result<()>;

    /// Reads the whole latest repository of a service, and returns its backups with any damage. It also finds those of another cluster in the outside location.
    async fn check(&self, service: &str) -> Result<ServiceBackups>;

    /// Deletes all backups of a service. After an error, a second call continues.
    async fn remove(&self, service: &str) -> Result<()>;
}

/// The backups that a [service](crate::deployment::ServiceSpec) requests. The fields have the syntax of the labels `arpanet.backup*`.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[setters(strip_option, into)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupSpec {
    /// `hourly`, `daily`, `daily 03:00` in UTC, or an interval such as `15m`.
    #[setters(skip)]
    pub schedule: String,
    /// The longest time for which a backup pauses the service, such as `30s`. The default is 10 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause: Option<String>,
    /// The backups that stay. The default is `last=3, hourly=24, daily=7, weekly=4, monthly=6`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<String>,
    /// A shell command in the container whose output is the backup, in place of its files. Nothing pauses then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[debug(skip)]
    pub dump: Option<String>,
    /// A shell command that reads that output into new volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[debug(skip)]
    pub load: Option<String>,
    /// The paths in the container that backups omit, with commas between them. A restore leaves them as they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclude: Option<String>,
}

impl BackupSpec {
    /// Requests backups of the service's files.
    #[must_use]
    pub fn new(schedule: impl Into<String>) -> Self {
        Self {
            schedule: schedule.into(),
            pause: None,
            keep: None,
            dump: None,
            load: None,
            exclude: None,
        }
    }
}

/// The state of the backups in a cluster. It has no secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct BackupsStatus {
    /// The repository outside of the cluster. Without one, backups go to another node.
    pub repository: Option<String>,
    /// The image with restic.
    pub image: String,
    /// Whether a user has read or chosen the present password.
    #[serde(default)]
    pub is_password_known: bool,
    /// The services that have or request backups, sorted by name.
    pub services: Vec<ServiceBackups>,
}

/// The backups of one service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ServiceBackups {
    /// The name of the service.
    pub name: String,
    /// The node on which its data was last in use.
    pub node: Option<NodeAddr>,
    /// The value of its label `arpanet.backup`. `None` if it no longer requests backups.
    pub schedule: Option<String>,
    /// Its backups, with the latest one first.
    pub backups: Vec<Backup>,
    /// Why its last scheduled or requested backup has failed. A successful one clears this.
    pub failure: Option<BackupError>,
    /// The damage that the last check of its repository has found.
    pub damage: Option<BackupError>,
    /// Whether a backup has been due for longer than its interval, or than an hour.
    pub is_overdue: bool,
    /// Whether its data was on a forgotten node. No container starts without that data until a restore is done or declined.
    pub awaits_restore: bool,
    /// Whether a restore has begun to replace its data, and has not ended.
    pub is_restoring: bool,
}

impl ServiceBackups {
    /// Returns the latest backup that this cluster has made, other than that of data which a restore has replaced.
    #[must_use]
    pub fn latest(&self) -> Option<&Backup> {
        let mut all = self.backups.iter();
        all.find(|backup| !backup.is_before_restore && !backup.is_of_other_cluster)
    }
}

/// One backup, which is a snapshot of restic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Backup {
    /// The first eight digits of the snapshot's id.
    pub id: String,
    /// The name of its service.
    #[serde(default)]
    pub service: String,
    /// When it was made.
    pub time: u64,
    /// The size of its files.
    pub bytes: u64,
    /// The milliseconds for which it has paused the writers of the data.
    pub pause_ms: u64,
    /// Whether it is the output of the command in the label `arpanet.backup.dump`.
    pub is_dump: bool,
    /// In a list, whether the volumes have been created anew or restored since this backup.
    pub has_earlier_volumes: bool,
    /// Whether it has the data that a restore has replaced. A restore takes it only by its id.
    #[serde(default)]
    pub is_before_restore: bool,
    /// Whether another cluster has stored it at the same location.
    #[serde(default)]
    pub is_of_other_cluster: bool,
    /// The node that stores it. `None` if it is outside of the cluster.
    pub node: Option<NodeAddr>,
    /// Its repository as restic names it. For a node, this is a directory of that host.
    pub repository: String,
    /// In the result of a backup of a project, the backups of its other services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further: Vec<Backup>,
    /// In the result of the backup of a project, the services that were skipped, because they lack the label `arpanet.backup`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<String>,
}

/// A failure that lasts until a later attempt succeeds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Constructor)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct BackupError {
    /// When it has last occurred.
    pub time: u64,
    /// One sentence, without a capital letter and a period.
    pub message: String,
    /// The next step.
    pub hint: String,
}

/// A change of the settings. A missing field keeps its value, and an empty text restores its default. `Debug` output hides the secrets.
#[derive(derive_more::Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupSettings {
    /// A location outside of the cluster, such as `s3:https://s3.example.com/bucket`. Each service gets a repository below it.
    pub repository: Option<String>,
    /// The variables with which restic accesses that location, such as `AWS_ACCESS_KEY_ID`.
    #[debug(skip)]
    pub variables: Option<BTreeMap<String, String>>,
    /// The password of the repositories there, if another cluster has created them.
    #[debug(skip)]
    pub password: Option<String>,
    /// An image with the program `restic` of version 0.18.
    pub image: Option<String>,
}

/// The request for a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[setters(strip_option, into)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RestoreRequest {
    /// The name of a service, such as `shop/db`, or of a project.
    #[setters(skip)]
    pub service: String,
    /// The id of a backup, or a unique beginning of it. The default is the latest one of the present data.
    ///
    /// For a project, the other services get their backups of the same moment.
    #[serde(default)]
    pub backup: Option<String>,
    /// Another project or service that gets the data. Its containers must exist, and their mounts have the same targets.
    #[serde(default)]
    pub into: Option<String>,
    /// Permits `into` although a service of either project is untrusted. Both projects must belong to the same customer then.
    #[serde(default)]
    pub is_same_customer: bool,
    /// The node that gets the data, unless the service or its volumes already have one. The default is the node that gets the request, or another one that the service's constraint permits.
    #[serde(default)]
    pub node: Option<NodeAddr>,
    /// The name of a new volume that gets the files. The service and its data then stay as they are.
    #[serde(default)]
    pub volume: Option<String>,
    /// Whether to return the result without a change.
    #[serde(default)]
    pub dry_run: bool,
}

impl RestoreRequest {
    /// Requests the latest backup of a service.
    #[must_use]
    pub fn new(service: impl Into<String>) -> Self {
        Self {
            service: service.into(),
            backup: None,
            into: None,
            is_same_customer: false,
            node: None,
            volume: None,
            dry_run: false,
        }
    }
}

/// The result of a restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Restored {
    /// The restored backup.
    pub backup: Backup,
    /// The name of the service that has got it.
    #[serde(default)]
    pub service: String,
    /// The name of the node that has the data now. It can be empty in a dry run.
    pub node: String,
    /// The volumes and paths that have got the data.
    pub targets: Vec<String>,
    /// Whether any of them has had data.
    pub replaces_data: bool,
    /// The backup of that earlier data. `None` in a dry run.
    pub previous: Option<Backup>,
    /// Whether the service runs. Otherwise, its next deploy uses the data. False in a dry run.
    pub is_started: bool,
    /// For a project, the results of its other services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further: Vec<Restored>,
    /// In the result of the restore of a project, the services that were skipped, because they lack the label `arpanet.backup`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<String>,
}

/// The request to bring back the services of a lost node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RecoveryRequest {
    /// The lost node.
    #[setters(skip)]
    pub node: NodeAddr,
    /// Whether to return the plan without a change.
    #[serde(default)]
    pub dry_run: bool,
}

impl RecoveryRequest {
    /// Requests all services of a node.
    #[must_use]
    pub const fn new(node: NodeAddr) -> Self {
        Self {
            node,
            dry_run: false,
        }
    }
}

/// How one service of a lost node returns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RecoveryStep {
    /// The name of the service.
    pub service: String,
    /// The backup that it gets. `None` for a service without data.
    pub backup: Option<Backup>,
    /// In a dry run, why it cannot return.
    pub obstacle: Option<BackupError>,
}

/// Data that was on a forgotten node. No new container starts without it, until it is restored or [declined](Backups::decline_restore).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct AwaitedData {
    /// The name that restores or declines it: that of its service, or else of its container or volume.
    pub name: String,
    /// A text such as "the volume shop_data".
    pub description: String,
    /// The volume that an import can fill.
    pub volume: Option<String>,
    /// Whether it is a bind mount.
    pub is_path: bool,
    /// Whether a container has been created for it, and waits.
    pub has_container: bool,
}

impl AwaitedData {
    /// Returns the steps that let its containers start. Backticks enclose commands.
    #[must_use]
    pub fn hint(&self, has_backups: bool) -> String {
        let (name, mut steps) = (&self.name, Vec::new());
        if has_backups {
            steps.push(format!(
                "`arpanet2 backups restore {name}` brings its latest backup back"
            ));
        }
        let decline = format!("`arpanet2 backups decline {name}` lets it start");
        steps.push(match &self.volume {
            _ if self.is_path => format!(
                "{decline} with the files that the path has on its new host, so copy yours there first"
            ),
            Some(volume) => format!(
                "`arpanet2 volume import {volume} FILE --replace` restores an archive; {decline} with empty volumes"
            ),
            None => format!(
                "to restore an archive, create the container without starting it, and run `arpanet2 volume import VOLUME FILE --replace` \
                 for the volume in its `docker inspect`; {decline} with empty volumes"
            ),
        });
        steps.join("; ")
    }
}
