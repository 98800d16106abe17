//! Files of the Consul process: configuration, markers and logs.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use arpanet_core::blocking::run_blocking;
use arpanet_core::{ErrorKind, Result};
use arpanet_util::file::{create_dir_durably, remove_file_durably, replace_file_durably};
use arpanet_util::input::{self, MAX_SETTINGS_BYTES};
use serde_json::Value;

use super::config::{ConsulAgentConfig, data_dir, peers_file};
use crate::error::{consul_error, is_certificate_error};

/// Part of a log that is searched for errors, from its end.
const MAX_LOG_TAIL_BYTES: u64 = 16 * 1024;

fn file_error(path: &Path, action: &str, source: io::Error) -> arpanet_core::Error {
    let message = format!("{} can't be {action}", path.display());
    consul_error(ErrorKind::Internal, message).with_source(source)
}

/// Creates a directory that only root can access.
pub(super) fn create_private_dir(path: &Path) -> Result<()> {
    create_dir_durably(path, 0o700).map_err(|source| file_error(path, "created", source))
}

pub(super) fn touch(path: &Path) -> Result<()> {
    let file = fs::OpenOptions::new().create(true).append(true).open(path);
    file.map(drop)
        .map_err(|source| file_error(path, "created", source))
}

pub(super) fn remove(path: &Path) -> Result<()> {
    remove_if_exists(path).map_err(|source| file_error(path, "removed", source))
}

pub(super) fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Lets the server with this [directory](ConsulAgentConfig::directory) start with its data, however long it was off.
///
/// Consul 1.15 and later record when a server last ran. They do not start if that record is damaged or older than a week.
/// Older versions reject the setting for this limit (`server_rejoin_age_max`), so the record is removed. The limit is not
/// needed, because the gossip key keeps servers of other clusters out.
///
/// Also moves the list of servers for a [recovery](super::ConsulAgent::follow_roster) to the data, if there is one.
///
/// [`ConsulAgent`](super::ConsulAgent) calls this before each start. A [`SpawnFn`](super::SpawnFn) that changes the mount
/// namespace must call it there, too.
///
/// # Errors
/// The error of the system. A missing record is no error.
pub fn allow_rejoin(directory: &Path) -> io::Result<()> {
    let (data, peers) = (data_dir(directory), peers_file(directory));
    if peers.exists() && data.join("raft").exists() {
        let servers = input::read(&peers, MAX_SETTINGS_BYTES)?;
        // The data can be on another file system.
        replace_file_durably(&data.join("raft/peers.json"), &servers, 0o600)?;
        remove_file_durably(&peers)?;
    }
    remove_if_exists(&data.join("server_metadata.json"))
}

/// Whether the file contains this configuration.
pub(super) fn has_content(path: &Path, value: &Value) -> bool {
    let text = value.to_string();
    input::read_to_string(path, MAX_SETTINGS_BYTES).is_ok_and(|current| current == text)
}

/// Writes a configuration that only root can read. It survives a power failure, like the markers beside it.
///
/// A write that has started completes even if the future is dropped.
pub(super) async fn write_config(path: &Path, value: &Value) -> Result<()> {
    let (path, text) = (path.to_owned(), value.to_string());
    let write = move || {
        replace_file_durably(&path, text.as_bytes(), 0o600)
            .map_err(|source| file_error(&path, "written", source))
    };
    run_blocking(write).await
}

/// Returns the newest log file. Their names contain timestamps.
fn newest_log(directory: &Path) -> Option<PathBuf> {
    let logs = fs::read_dir(directory).ok()?.flatten();
    logs.map(|entry| entry.path()).max()
}

/// Returns the last error of a Consul process, on one line.
pub(super) fn last_log_error(config: &ConsulAgentConfig) -> Option<String> {
    let read = |path: &Path| input::read_tail(path, MAX_LOG_TAIL_BYTES).ok();
    let stderr = read(&config.stderr_file()).filter(|output| !output.trim().is_empty());
    find_error_line(&stderr.or_else(|| read(&newest_log(&config.log_dir())?))?)
}

/// Returns the last error, or the last line if there is none. Certificate errors take precedence: they persist, while
/// other errors can be temporary, such as those during a key rotation.
fn find_error_line(log: &str) -> Option<String> {
    let lines = || log.lines().map(str::trim).filter(|line| !line.is_empty());
    let is_error = |line: &&str| line.contains("[ERROR]") || line.contains("rror");
    let certificate_error = lines().rfind(|line| is_error(line) && is_certificate_error(line));
    let error = certificate_error.or_else(|| lines().rfind(is_error));
    error.or_else(|| lines().next_back()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn writes_configurations_for_root_only() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("consul.json");
        let value = serde_json::json!({ "encrypt": "secret" });
        assert!(!has_content(&path, &value));
        write_config(&path, &value).await.unwrap();
        assert!(has_content(&path, &value));
        write_config(&path, &serde_json::json!({})).await.unwrap();
        assert!(!has_content(&path, &value));
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        remove(&path).unwrap();
        remove(&path).unwrap();
    }

    #[test]
    fn finds_the_last_error_or_the_last_line() {
        let output =
            "[INFO] agent: x\n[ERROR] agent: Error starting agent: address in use\n[INFO] bye\n\n";
        let line = find_error_line(output).unwrap();
        assert!(line.ends_with("address in use"), "{line}");
        let certificate_error = "[ERROR] x509: certificate signed by unknown authority\n[ERROR] Decrypt packet failed\n";
        assert!(find_error_line(certificate_error).unwrap().contains("x509"));
        assert_eq!(find_error_line("one\ntwo\n").as_deref(), Some("two"));
        assert_eq!(find_error_line("\n"), None);
    }
}
