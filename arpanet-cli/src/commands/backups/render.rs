//! Formats the results of `arpanet2 backups` as text.

use std::iter::once;
use std::time::SystemTime;

use arpanet_core::backup::{Backup, BackupsStatus, RestoreRequest, Restored, ServiceBackups};
use itertools::Itertools;

use crate::node_lookup::NodeNames;
use crate::output::{or_dash, printable, table};
use crate::units::{ago, format_bytes, format_time};

const PASSWORD_REMINDER: &str = "keep the output of arpanet2 backups password outside of the cluster; without it, no backup can be read after the loss of all nodes";

pub(crate) fn age(backup: &Backup) -> String {
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs();
    ago(now.saturating_sub(backup.time))
}

fn pause(backup: &Backup) -> String {
    match backup.is_dump {
        true => "none (dump)".to_owned(),
        false => format!("{} ms", backup.pause_ms),
    }
}

fn place(backup: &Backup, names: &NodeNames) -> String {
    let host = backup.node.map(|node| format!("{}:", names.of(node)));
    printable(&format!(
        "{}{}",
        host.unwrap_or_default(),
        backup.repository
    ))
}

pub(super) fn settings(status: &BackupsStatus) -> String {
    let repository = printable(status.repository.as_deref().unwrap_or("another node"));
    let text = format!(
        "repository: {repository}\nimage: {}",
        printable(&status.image)
    );
    if status.is_password_known {
        return text;
    }
    format!("{text}\nhint: {PASSWORD_REMINDER}")
}

fn warnings(service: &ServiceBackups) -> Vec<String> {
    let name = printable(&service.name);
    let failed = service
        .failure
        .iter()
        .map(|error| ("the last backup has failed", error));
    let damaged = service
        .damage
        .iter()
        .map(|error| ("the backups are damaged", error));
    let mut all = Vec::from_iter(failed.chain(damaged).map(|(problem, error)| {
        let (cause, hint) = (
            printable(&error.message),
            printable(&error.hint.replace('`', "")),
        );
        format!("warning: {name}: {problem}: {cause}\nhint: {hint}")
    }));
    if service.awaits_restore {
        all.push(format!("warning: {name}: the cluster has lost its data\nhint: run arpanet2 backups restore {name}, or arpanet2 backups decline {name}"));
    }
    if service.is_restoring {
        all.push(format!("warning: {name}: it is restoring a backup, so its containers cannot start\nhint: its node completes that; arpanet2 status shows if the node is down"));
    } else if service.is_overdue && service.failure.is_none() && !service.awaits_restore {
        all.push(format!("warning: {name}: its backup is overdue\nhint: arpanet2 backups create {name} makes one now, or shows the cause"));
    }
    all
}

/// Formats all backups of a service.
pub(super) fn service(service: &ServiceBackups, names: &NodeNames) -> String {
    let rows = service.backups.iter().map(|backup| {
        vec![
            backup.id.clone(),
            format_time(backup.time),
            age(backup),
            format_bytes(backup.bytes),
            pause(backup),
            if backup.is_of_other_cluster {
                "other cluster"
            } else if backup.is_before_restore {
                "before restore"
            } else if backup.has_earlier_volumes {
                "earlier"
            } else {
                "latest"
            }
            .to_owned(),
            place(backup, names),
        ]
    });
    let list = table(
        &[
            "ID",
            "TIME",
            "AGE",
            "SIZE",
            "PAUSE",
            "VOLUMES",
            "REPOSITORY",
        ],
        rows,
    );
    [vec![list.trim_end().to_owned()], warnings(service)]
        .concat()
        .join("\n\n")
}

/// Formats the latest backup of each service, and the settings.
pub(super) fn overview(status: &BackupsStatus, names: &NodeNames) -> String {
    let rows = status.services.iter().map(|service| {
        let latest = service.latest();
        vec![
            printable(&service.name),
            or_dash(service.schedule.as_ref()),
            service.backups.len().to_string(),
            or_dash(latest.map(age)),
            or_dash(latest.map(|backup| format_bytes(backup.bytes))),
            or_dash(latest.map(pause)),
            or_dash(latest.map(|backup| {
                backup
                    .node
                    .map_or("outside".to_owned(), |node| names.of(node))
            })),
        ]
    });
    let mut parts = vec![match status.services.is_empty() {
        true => "no service has backups; the label arpanet.backup=daily requests them".to_owned(),
        false => table(
            &[
                "SERVICE", "SCHEDULE", "BACKUPS", "LATEST", "SIZE", "PAUSE", "STORED",
            ],
            rows,
        )
        .trim_end()
        .to_owned(),
    }];
    parts.extend(status.services.iter().flat_map(warnings));
    parts.push(settings(status));
    parts.join("\n\n")
}

/// Formats all backups of several services, each under its name.
pub(super) fn project(services: &[ServiceBackups], names: &NodeNames) -> String {
    let with_title = |backups: &ServiceBackups| {
        format!("{}\n{}", printable(&backups.name), service(backups, names))
    };
    services.iter().map(with_title).join("\n\n")
}

/// Formats a line for each backup that a command has made.
pub(super) fn created(first: &Backup, names: &NodeNames) -> String {
    let describe = |backup: &Backup| {
        let (size, place) = (format_bytes(backup.bytes), place(backup, names));
        let (id, service) = (&backup.id, printable(&backup.service));
        format!(
            "backup {id} of {service} has {size}, and is stored at {place}; pause: {}",
            pause(backup)
        )
    };
    let skipped = first.skipped.iter().map(|name| {
        let name = printable(name);
        format!(
            "{name} was not backed up, because it lacks the label arpanet.backup; to back it up once, run arpanet2 backups create {name}"
        )
    });
    let made = once(first).chain(&first.further).map(describe);
    made.chain(skipped).join("\n")
}

/// Returns a line for each service that the restore of a project leaves out.
fn skipped_by_restore(first: &Restored) -> impl Iterator<Item = String> {
    first.skipped.iter().map(|name| {
        let name = printable(name);
        format!(
            "{name} keeps its data, because it lacks the label arpanet.backup; to restore it, run arpanet2 backups restore {name}"
        )
    })
}

/// Formats the result of a restore for each service.
pub(super) fn restored(first: &Restored, request: &RestoreRequest) -> String {
    let describe = |restored: &Restored| {
        let name = printable(&restored.service);
        let mut lines = vec![format!("restored {}", describe_restore(restored))];
        if let Some(backup) = &restored.previous {
            let mut id = backup.id.clone();
            if backup.service != restored.service {
                id += &format!(" of {}", printable(&backup.service));
            }
            lines.push(format!("backup {id} has the earlier data"));
        }
        if restored.is_started {
            lines.push(format!("{name} is started"));
        } else if request.volume.is_none() {
            lines.push(format!("the next deploy of {name} uses this data"));
        }
        lines.join("\n")
    };
    let lines = once(first).chain(&first.further).map(describe);
    lines.chain(skipped_by_restore(first)).join("\n")
}

/// Describes where the backup of one service goes.
pub(super) fn describe_restore(restored: &Restored) -> String {
    let (backup, mut targets) = (&restored.backup, restored.targets.join(", "));
    if targets.is_empty() {
        targets = "no volume, because all were empty,".to_owned();
    } else if restored.service != backup.service {
        targets += &format!(" of {}", restored.service);
    }
    let node = Some(&*restored.node).filter(|node| !node.is_empty());
    let (id, service, node) = (
        &backup.id,
        &backup.service,
        node.unwrap_or("a node that fits"),
    );
    printable(&format!(
        "backup {id} of {service} from {} into {targets} on {node}",
        age(backup)
    ))
}
