//! The *safeguards*: the settings that protect data, hosts or clients, and that no rollback takes back.
//!
//! An operator or a PaaS sets these independently of the application's code. A customer can request a rollback, too.

use std::collections::BTreeMap;

use arpanet_core::backup::BackupSpec;
use arpanet_core::deployment::ServiceSpec;
use arpanet_core::label;
use serde_json::json;

use crate::docker::{Labels, Mount, labels};
use crate::model::directives::has_access_rule;
use crate::model::{StoredRevision, policy};
use crate::services::revisions::Template;

/// A setting of which a service keeps the present value.
struct Safeguard {
    /// The labels that have it. They stay or return together.
    labels: &'static [&'static str],
    /// Whether the present value stays.
    stays: fn(&Versions<'_>) -> bool,
    /// Moves the labels of a spec into the field that stands for them.
    to_field: fn(&mut ServiceSpec),
}

const SAFEGUARDS: [Safeguard; 7] = [
    Safeguard {
        labels: &[
            label::BACKUP,
            label::BACKUP_PAUSE,
            label::BACKUP_KEEP,
            label::BACKUP_DUMP,
            label::BACKUP_LOAD,
            label::BACKUP_EXCLUDE,
        ],
        stays: |versions| versions.are_alike() && versions.decides(label::BACKUP),
        to_field: |spec| {
            spec.backup = take(spec, label::BACKUP).map(|schedule| {
                let mut backup = BackupSpec::new(schedule);
                backup.pause = take(spec, label::BACKUP_PAUSE);
                backup.keep = take(spec, label::BACKUP_KEEP);
                backup.dump = take(spec, label::BACKUP_DUMP);
                backup.load = take(spec, label::BACKUP_LOAD);
                backup.exclude = take(spec, label::BACKUP_EXCLUDE);
                backup
            });
        },
    },
    Safeguard {
        labels: &[labels::DISK_LIMIT],
        stays: |versions| versions.decides(labels::DISK_LIMIT),
        to_field: |spec| {
            spec.disk_bytes = take(spec, labels::DISK_LIMIT).and_then(|text| text.parse().ok());
        },
    },
    Safeguard {
        labels: &[label::FAILOVER],
        stays: |versions| versions.are_alike() && versions.decides(label::FAILOVER),
        to_field: |spec| {
            let all = json!({label::FAILOVER: take(spec, label::FAILOVER)});
            spec.failover = policy::fails_over(Labels(&all)).ok().flatten();
        },
    },
    Safeguard {
        labels: &[label::SOCKET],
        stays: |versions| {
            let mounts = versions.earlier.settings.mounts();
            policy::restricted_access(versions.present_labels()).is_some()
                && mounts.iter().any(Mount::is_docker_socket)
        },
        to_field: |_| {},
    },
    // Other directives belong to the application, and can be the cause of the rollback.
    Safeguard {
        labels: &[label::CADDY],
        stays: |versions| {
            versions.earlier_labels().requests_url()
                && has_access_rule(versions.present_labels().get(label::CADDY))
        },
        to_field: |spec| spec.caddy = take(spec, label::CADDY),
    },
    // These two labels waive a protection of data, so only their absence stays.
    Safeguard {
        labels: &[label::SHAREABLE],
        stays: |versions| {
            versions.present_revision.has_exclusive_data() && versions.earlier_revision.is_shareable
        },
        to_field: |_| {},
    },
    Safeguard {
        labels: &[label::DISPOSABLE],
        stays: |versions| {
            let is_disposable = |all| policy::is_disposable(all) == Ok(true);
            versions.present_revision.has_data
                && is_disposable(versions.earlier_labels())
                && !is_disposable(versions.present_labels())
        },
        to_field: |_| {},
    },
];

/// The two versions of a rollback.
pub(super) struct Versions<'a> {
    pub(super) present: &'a Template,
    pub(super) present_revision: &'a StoredRevision,
    pub(super) earlier: &'a mut Template,
    pub(super) earlier_revision: &'a mut StoredRevision,
    /// Whether the present version also ends the safeguards that it lacks. A failed deploy does not, nor does another service.
    pub(super) can_end: bool,
}

impl Versions<'_> {
    fn present_labels(&self) -> Labels<'_> {
        self.present.settings.labels()
    }

    fn earlier_labels(&self) -> Labels<'_> {
        self.earlier.settings.labels()
    }

    /// Whether both versions have data, or both have none.
    const fn are_alike(&self) -> bool {
        self.present_revision.has_data == self.earlier_revision.has_data
    }

    fn decides(&self, name: &str) -> bool {
        self.can_end || self.present_labels().is_set(name)
    }

    /// Gives the earlier version the present safeguards, and returns the names of those that it has lacked.
    ///
    /// If that version has a spec, the caller must derive the other parts of its template again.
    pub(super) fn keep_safeguards(mut self) -> Vec<&'static str> {
        let mut names = self.keep_confinement();
        let present = self.present.settings.labels();
        for safeguard in &SAFEGUARDS {
            let differs = |name: &&&str| present.get(name) != self.earlier_labels().get(name);
            let differing = Vec::from_iter(safeguard.labels.iter().filter(differs).copied());
            if differing.is_empty() || !(safeguard.stays)(&self) {
                continue;
            }
            let replace = |mut all: BTreeMap<String, String>| {
                all.retain(|name, _| !safeguard.labels.contains(&name.as_str()));
                all.extend(present.select(safeguard.labels));
                all
            };
            let all = replace(self.earlier_labels().to_map());
            self.earlier.settings.json["Labels"] = json!(all);
            if let Some(spec) = &mut self.earlier.spec {
                spec.container.labels = replace(std::mem::take(&mut spec.container.labels));
                (safeguard.to_field)(spec);
            }
            names.extend(differing.into_iter().map(|name| match name {
                labels::DISK_LIMIT => "disk_bytes",
                name => name,
            }));
        }
        self.earlier_revision.is_shareable &= !names.contains(&label::SHAREABLE);
        self.earlier_revision.has_data |= names.contains(&label::DISPOSABLE);
        names
    }

    /// Same as [`keep_safeguards`](Self::keep_safeguards), for the settings by which a PaaS confines the code of a customer.
    fn keep_confinement(&mut self) -> Vec<&'static str> {
        // A template that was read from a container has these settings, but no spec.
        let egress = self.present.settings.egress();
        let earlier_egress = self.earlier.settings.egress();
        let mut names = Vec::new();
        // Code that was untrusted stays so, even if the service has trusted code by now.
        let keeps_own = egress.is_none() && (earlier_egress.is_some() || !self.can_end);
        if !self.earlier_labels().is_applied() || keeps_own {
            return names;
        } else if egress != earlier_egress {
            let are_untrusted = egress.is_some() && earlier_egress.is_some();
            names.push(if are_untrusted { "egress" } else { "untrusted" });
        }
        if self.earlier.registries != self.present.registries {
            self.earlier.registries.clone_from(&self.present.registries);
            names.push("registries");
        }
        let Some(spec) = &mut self.earlier.spec else {
            return names;
        };
        (spec.untrusted, spec.egress) = (egress.is_some(), egress.unwrap_or_default());
        if let Some(present) = self.present.spec.as_ref().filter(|own| own.untrusted) {
            macro_rules! keep {
                ($($field:ident),*) => {$(
                    if spec.container.$field != present.container.$field {
                        spec.container.$field.clone_from(&present.container.$field);
                        names.push(stringify!($field));
                    }
                )*};
            }
            keep!(
                nets,
                memory_bytes,
                swap_bytes,
                millicpus,
                max_processes,
                max_open_files,
                log_bytes
            );
        }
        names
    }
}

fn take(spec: &mut ServiceSpec, name: &str) -> Option<String> {
    spec.container.labels.remove(name)
}
