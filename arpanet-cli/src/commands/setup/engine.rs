//! Finds the `daemon.json` of Docker on this host, changes it, and restores it from a backup.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use arpanet_core::{Error, ErrorKind, Result, Runtime};
use arpanet_docker::{CONFIG_BACKUP_EXTENSION, DockerRuntime, EngineInfo, EngineProcess};
use arpanet_node::files::{file_error, if_exists, remove_file, write_public};
use arpanet_node::systemd::{self, DOCKER_UNIT, systemctl};
use arpanet_util::input::{self, MAX_SETTINGS_BYTES};
use serde::Serialize;

use super::daemon;
use crate::context::CommandContext;

/// The default path, relative to the root directory.
const CONFIG_FILE: &str = "etc/docker/daemon.json";
/// The directory with the files of all snaps.
const SNAP_DIRECTORY: &str = "var/snap";
const SNAP_CONFIG_FILE: &str = "var/snap/docker/current/config/daemon.json";
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// A change of `daemon.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct DaemonChange {
    pub(super) path: PathBuf,
    /// Changed lines. Empty if nothing changes.
    pub(super) difference: String,
    /// The new content. `None` removes the file.
    #[serde(skip)]
    after: Option<String>,
    #[serde(skip)]
    backup: BackupAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BackupAction {
    Create,
    /// The backup exists, or is not needed.
    Keep,
    Remove,
}

impl DaemonChange {
    pub(super) fn is_needed(&self) -> bool {
        self.backup != BackupAction::Keep || !self.difference.is_empty()
    }

    /// Whether [`apply`] restarts the engine. The snap has its own unit, which is not known to keep containers running.
    pub(super) fn restarts_engine(&self, root: &Path) -> bool {
        systemd::is_running(root) && !self.path.starts_with(root.join(SNAP_DIRECTORY))
    }
}

/// Plans the change with which containers in Docker's own networks use the DNS server of the cluster.
///
/// # Errors
/// [`ErrorKind::Unavailable`] if the engine is not running, [`ErrorKind::Conflict`] if the daemon would not start with the change,
/// [`ErrorKind::Corrupt`] for an invalid file.
pub(super) async fn plan(context: &CommandContext, root: &Path) -> Result<DaemonChange> {
    let engine = context.config.docker_config();
    let info = EngineInfo::fetch(&engine).await?;
    let bridge = DockerRuntime::open(engine)?.bridge_address().await?;
    let dns = bridge.ok_or_else(|| {
        Error::new(
            ErrorKind::Unsupported,
            "the Docker engine has no bridge, which the DNS server of the cluster needs",
        )
        .with_hint("start dockerd without --bridge none")
    })?;
    plan_with(root, &daemon_command_line(context), dns, info.in_swarm)
}

fn plan_with(
    root: &Path,
    command_line: &[String],
    dns: Ipv4Addr,
    in_swarm: bool,
) -> Result<DaemonChange> {
    if in_swarm {
        let message = "the Docker engine is in a swarm, which does not support live-restore";
        return Err(Error::new(ErrorKind::Conflict, message)
            .with_hint("leave the swarm first: docker swarm leave"));
    }
    let conflicts = daemon::keys_on_command_line(command_line);
    if let Some(key) = conflicts.first() {
        let message = format!(
            "dockerd has the option --{key}, and does not start if daemon.json has it too (moby/moby 25471)"
        );
        return Err(Error::new(ErrorKind::Conflict, message).with_hint(format!(
            "remove --{} from its command line first: systemctl edit {DOCKER_UNIT}",
            conflicts.join(" and --")
        )));
    }
    let path = config_path(root, command_line);
    let text = read(&path)?;
    let after = daemon::merge(&path, text.as_deref(), dns)?;
    let difference = after.as_ref().map_or_else(String::new, |after| {
        daemon::difference(text.as_deref().unwrap_or_default(), after)
    });
    let backup = match after.is_some() && !backup_path(&path).exists() {
        true => BackupAction::Create,
        false => BackupAction::Keep,
    };
    Ok(DaemonChange {
        path,
        difference,
        after: after.or(text),
        backup,
    })
}

/// Plans the restoration of the backup. Returns `None` if there is no backup.
///
/// # Errors
/// [`ErrorKind::Corrupt`] for an invalid file.
pub(super) fn plan_undo(context: &CommandContext, root: &Path) -> Result<Option<DaemonChange>> {
    plan_undo_with(root, &daemon_command_line(context))
}

fn plan_undo_with(root: &Path, command_line: &[String]) -> Result<Option<DaemonChange>> {
    // A stopped engine has no command line.
    let paths = [
        config_path(root, command_line),
        root.join(SNAP_CONFIG_FILE),
        root.join(CONFIG_FILE),
    ];
    let path = paths.iter().find(|path| backup_path(path).exists());
    let path = path.unwrap_or(&paths[0]).clone();
    let Some(backup) = read(&backup_path(&path))? else {
        return Ok(None);
    };
    let text = read(&path)?.unwrap_or_default();
    let backup = Some(backup.as_str()).filter(|backup| !backup.is_empty());
    let after = daemon::restore(&path, &text, backup)?;
    Ok(Some(DaemonChange {
        difference: daemon::difference(&text, after.as_deref().unwrap_or_default()),
        path,
        after,
        backup: BackupAction::Remove,
    }))
}

/// Applies a change, and restarts the daemon if systemd manages it. Returns whether it was restarted.
///
/// # Errors
/// If a file cannot be written, or systemd cannot restart the daemon.
pub(super) async fn apply(
    context: &CommandContext,
    change: &DaemonChange,
    root: &Path,
) -> Result<bool> {
    write_files(change)?;
    if !change.restarts_engine(root) {
        return Ok(false);
    }
    if systemd::is_active(DOCKER_UNIT) {
        // Containers survive only if both the old and the new daemon have live-restore.
        write_public(
            &change.path,
            &daemon::with_live_restore(&change.path, change.after.as_deref())?,
        )?;
        let restarted = restart_daemon(context).await;
        write_content(change)?;
        restarted?;
    }
    Ok(true)
}

async fn restart_daemon(context: &CommandContext) -> Result<()> {
    // The daemon reloads its configuration in the background.
    systemctl(&["reload", DOCKER_UNIT])?;
    let started = Instant::now();
    while !EngineInfo::fetch(&context.config.docker_config())
        .await?
        .live_restore
    {
        if started.elapsed() > RELOAD_TIMEOUT {
            let message =
                "Docker has not enabled live-restore, so a restart would stop all containers";
            return Err(Error::new(ErrorKind::Timeout, message)
                .with_hint("to apply the change anyway: systemctl restart docker"));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // Docker's unit allows only three starts per minute.
    systemctl(&["reset-failed", DOCKER_UNIT])?;
    systemctl(&["restart", DOCKER_UNIT]).map(drop)
}

fn write_content(change: &DaemonChange) -> Result<()> {
    match &change.after {
        Some(text) => write_public(&change.path, text),
        None => remove_file(&change.path),
    }
}

fn write_files(change: &DaemonChange) -> Result<()> {
    let backup = backup_path(&change.path);
    if change.backup == BackupAction::Create {
        let text = read(&change.path)?.unwrap_or_default();
        write_public(&backup, &text)?;
    }
    if !change.difference.is_empty() {
        write_content(change)?;
    }
    if change.backup == BackupAction::Remove {
        remove_file(&backup)?;
    }
    Ok(())
}

/// An empty backup means that the file did not exist.
fn backup_path(path: &Path) -> PathBuf {
    path.with_added_extension(CONFIG_BACKUP_EXTENSION)
}

fn daemon_command_line(context: &CommandContext) -> Vec<String> {
    let engine = EngineProcess::find(&context.config.docker_config().socket);
    engine.map_or_else(Vec::new, |engine| engine.command_line().to_vec())
}

fn config_path(root: &Path, command_line: &[String]) -> PathBuf {
    let path = daemon::option_value(command_line, "config-file").unwrap_or(CONFIG_FILE);
    root.join(path.trim_start_matches('/'))
}

fn read(path: &Path) -> Result<Option<String>> {
    if_exists(input::read_to_string(path, MAX_SETTINGS_BYTES)).map_err(file_error("read", path))
}

#[cfg(test)]
mod tests {
    use super::daemon::tests::BRIDGE;
    use super::*;

    fn file(root: &Path) -> PathBuf {
        root.join(CONFIG_FILE)
    }

    #[test]
    fn creates_one_backup_and_restores_it() {
        for original in [None, Some("{\n\t\"debug\": true\n}\n")] {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path();
            if let Some(text) = original {
                std::fs::create_dir_all(file(root).parent().unwrap()).unwrap();
                std::fs::write(file(root), text).unwrap();
            }
            assert_eq!(plan_undo_with(root, &[]).unwrap(), None);
            let change = plan_with(root, &[], BRIDGE, false).unwrap();
            assert!(change.difference.contains("+ "), "{change:?}");
            write_files(&change).unwrap();
            let backup = std::fs::read_to_string(backup_path(&file(root))).unwrap();
            assert_eq!(backup, original.unwrap_or_default());

            let second = plan_with(root, &[], BRIDGE, false).unwrap();
            assert!(!second.is_needed(), "{second:?}");
            // The address of the bridge has changed. The backup keeps the original.
            let other = "172.18.0.1".parse().unwrap();
            write_files(&plan_with(root, &[], other, false).unwrap()).unwrap();
            assert_eq!(
                std::fs::read_to_string(backup_path(&file(root))).unwrap(),
                backup
            );

            let undo = plan_undo_with(root, &[]).unwrap().unwrap();
            write_files(&undo).unwrap();
            assert_eq!(
                std::fs::read_to_string(file(root)).ok().as_deref(),
                original
            );
            assert!(!backup_path(&file(root)).exists());
            assert_eq!(plan_undo_with(root, &[]).unwrap(), None);
        }
    }

    #[test]
    fn leaves_an_invalid_file_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        std::fs::create_dir_all(file(root).parent().unwrap()).unwrap();
        std::fs::write(file(root), "{").unwrap();
        let error = plan_with(root, &[], BRIDGE, false).unwrap_err();
        assert!(error.to_string().contains("line 1"), "{error}");
        assert_eq!(std::fs::read_to_string(file(root)).unwrap(), "{");
        assert!(!backup_path(&file(root)).exists());
    }

    #[test]
    fn rejects_changes_that_would_break_the_daemon() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let error = plan_with(root, &[], BRIDGE, true).unwrap_err();
        assert!(error.hint().unwrap().contains("swarm leave"), "{error:?}");
        let plan = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            plan_with(root, &words, BRIDGE, false)
        };
        let error = plan("dockerd --dns 1.1.1.1").unwrap_err();
        assert!(error.to_string().contains("25471"), "{error}");
        let change = plan("dockerd --config-file /etc/other.json").unwrap();
        assert_eq!(change.path, root.join("etc/other.json"));
        let change = plan("dockerd --config-file=/etc/third.json").unwrap();
        assert_eq!(change.path, root.join("etc/third.json"));
    }

    #[test]
    fn restores_the_file_of_a_stopped_snap_without_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        std::fs::create_dir_all(root.join("run/systemd/system")).unwrap();
        assert!(
            plan_with(root, &[], BRIDGE, false)
                .unwrap()
                .restarts_engine(root)
        );
        let snap = [format!("--config-file=/{SNAP_CONFIG_FILE}")];
        write_files(&plan_with(root, &snap, BRIDGE, false).unwrap()).unwrap();
        let undo = plan_undo_with(root, &[]).unwrap().unwrap();
        assert_eq!(undo.path, root.join(SNAP_CONFIG_FILE));
        assert!(!undo.restarts_engine(root));
    }
}
