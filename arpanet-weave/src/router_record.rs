//! A record of the launched router, by which later processes of arpanet2 find it. It is written before the router starts.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use arpanet_core::blocking::run_blocking;
use arpanet_core::{ErrorKind, Result};
use arpanet_util::file::replace_file;
use arpanet_util::input::{self, MAX_STATE_BYTES};
use arpanet_util::process::ProcessIdentity;
use serde::{Deserialize, Serialize};

use crate::error::{backend_error, file_error};

const FILE_NAME: &str = "router.json";

/// A router that was launched, or whose launch has begun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RouterRecord {
    /// The router's process, after it has started.
    pub(crate) process: Option<ProcessIdentity>,
    /// A hash of the router's arguments and password.
    pub(crate) fingerprint: String,
    /// Whether the router runs in a container.
    #[serde(default)]
    pub(crate) is_container: bool,
    /// Whether the bridge existed before the launch. It is then kept.
    pub(crate) bridge_existed: bool,
}

/// Finds a process by its working directory.
fn find_process(directory: &Path) -> Option<ProcessIdentity> {
    let directory = fs::canonicalize(directory).ok()?;
    fs::read_dir("/proc")
        .ok()?
        .flatten()
        .find(|process| fs::read_link(process.path().join("cwd")).is_ok_and(|cwd| cwd == directory))
        .and_then(|process| ProcessIdentity::from_pid(process.file_name().to_str()?.parse().ok()?))
}

fn record_path(directory: &Path) -> PathBuf {
    directory.join(FILE_NAME)
}

impl RouterRecord {
    /// Reads the record in a directory, if there is one.
    pub(crate) fn read(directory: &Path) -> Result<Option<Self>> {
        let path = record_path(directory);
        let text = match input::read_to_string(&path, MAX_STATE_BYTES) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(file_error("read", &path, error)),
        };
        let mut record: Self = serde_json::from_str(&text).map_err(|error| {
            let message = format!("{} is invalid", path.display());
            backend_error(ErrorKind::Corrupt, message)
                .with_source(error)
                .with_hint("the file identifies the process of this host's weave router: stop it by hand, then delete the file")
        })?;
        // The launching process may have been killed before it recorded the router's process.
        record.process = record.process.or_else(|| find_process(directory));
        Ok(Some(record))
    }

    /// Writes the record atomically. The write begins at the first poll and completes even if the future is dropped.
    pub(crate) async fn write(&self, directory: &Path) -> Result<()> {
        let path = record_path(directory);
        let text = serde_json::to_vec(self).map_err(io::Error::from);
        run_blocking(move || {
            text.and_then(|text| replace_file(&path, &text, 0o600))
                .map_err(|error| file_error("write", &path, error))
        })
        .await
    }

    pub(crate) fn remove(directory: &Path) -> Result<()> {
        remove_file(&record_path(directory))
    }

    /// Opens the mount namespace of the router, if it is running in a container.
    pub(crate) fn container_mounts(&self) -> Option<fs::File> {
        let process = self.process.as_ref().filter(|_| self.is_container)?;
        let mounts = fs::File::open(format!("/proc/{}/ns/mnt", process.pid)).ok()?;
        // The id may belong to another process by now.
        process.is_alive().then_some(mounts)
    }

    /// Whether the router's process is running.
    pub(crate) fn is_running(&self) -> bool {
        self.process.as_ref().is_some_and(ProcessIdentity::is_alive)
    }
}

/// Deletes a file. Succeeds if it does not exist.
pub(crate) fn remove_file(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(file_error("delete", path, error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_records_and_reports_damaged_ones() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(RouterRecord::read(directory.path()).unwrap(), None);
        RouterRecord::remove(directory.path()).unwrap();
        let record = RouterRecord {
            process: ProcessIdentity::from_pid(std::process::id() as i32),
            fingerprint: "f".to_owned(),
            is_container: false,
            bridge_existed: true,
        };
        record.write(directory.path()).await.unwrap();
        assert_eq!(RouterRecord::read(directory.path()).unwrap(), Some(record));
        fs::write(record_path(directory.path()), "{").unwrap();
        let error = RouterRecord::read(directory.path()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt);
        assert!(error.to_string().contains(FILE_NAME));
    }

    #[test]
    fn state_format_1_opens_whole() {
        for path in arpanet_testkit::state_fixtures::find("classic/weave/router.json") {
            let stored: serde_json::Value =
                serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
            let decoded: RouterRecord = serde_json::from_value(stored.clone()).unwrap();
            assert_eq!(serde_json::json!(decoded), stored);
        }
    }
}
