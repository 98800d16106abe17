//! Requests that the [proxy](super::socket_proxy) accepted while no agent was running, one per line.
//!
//! The proxy appends to the journal, and the agent reads it at its start. Both lock the file. The agent listens on its socket
//! before it takes the lock. The proxy tries to connect to the agent again after it has taken the lock. Therefore the agent
//! reads every request.

use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::blocking::run_blocking;
use arpanet_util::input::{self, MAX_STATE_BYTES};
use serde::{Deserialize, Serialize};

use crate::error::file_error;

/// A request that the agent has to handle later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeferredRequest {
    pub(super) method: String,
    pub(super) body: String,
}

/// The file, which is locked until this value is dropped.
#[derive(Debug)]
pub(super) struct RequestJournal {
    path: PathBuf,
    file: Arc<File>,
}

impl RequestJournal {
    /// Opens the journal. Waits until no other process has locked it.
    pub(super) async fn lock(path: &Path) -> Result<Self> {
        let path = path.to_owned();
        run_blocking(move || {
            let open = || -> io::Result<File> {
                if let Some(directory) = path.parent() {
                    fs::create_dir_all(directory)?;
                }
                let file = File::options()
                    .read(true)
                    .append(true)
                    .create(true)
                    .open(&path)?;
                file.lock()?;
                Ok(file)
            };
            let file = Arc::new(open().map_err(|error| file_error(&path, "opened", error))?);
            Ok(Self { path, file })
        })
        .await
    }

    async fn with_file<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (path, file) = (self.path.clone(), Arc::clone(&self.file));
        run_blocking(move || operation(&file).map_err(|error| file_error(&path, "used", error)))
            .await
    }

    /// Appends a request. It is on disk when this function returns.
    pub(super) async fn append(&self, request: &DeferredRequest) -> Result<()> {
        let line = serde_json::to_vec(request).map_err(io::Error::from);
        self.with_file(|mut file| {
            // The leading newline ends a line that a power failure has left incomplete.
            file.write_all(&[b"\n", &line?[..], b"\n"].concat())?;
            file.sync_data()
        })
        .await
    }

    /// Reads all requests in order. Ignores a line that is incomplete after a power failure.
    pub(super) async fn read(&self) -> Result<Vec<DeferredRequest>> {
        self.with_file(|mut file| {
            file.rewind()?;
            let text = input::read_file(file, MAX_STATE_BYTES)?;
            let lines = text.split(|byte| *byte == b'\n');
            Ok(lines
                .filter_map(|line| serde_json::from_slice(line).ok())
                .collect())
        })
        .await
    }

    pub(super) async fn clear(&self) -> Result<()> {
        self.with_file(|file| file.set_len(0)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deferred(body: &str) -> DeferredRequest {
        DeferredRequest {
            method: "NetworkDriver.Leave".to_owned(),
            body: body.to_owned(),
        }
    }

    #[tokio::test]
    async fn reads_appended_requests_until_cleared() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state/journal");
        for body in ["{}", "{\"EndpointID\":\"e\\n1\"}"] {
            let journal = RequestJournal::lock(&path).await.unwrap();
            journal.append(&deferred(body)).await.unwrap();
        }
        let mut file = File::options().append(true).open(&path).unwrap();
        file.write_all(b"{\"method\":\"Netw").unwrap();
        let journal = RequestJournal::lock(&path).await.unwrap();
        let read = journal.read().await.unwrap();
        assert_eq!(
            read,
            [deferred("{}"), deferred("{\"EndpointID\":\"e\\n1\"}")]
        );
        journal.append(&deferred("[]")).await.unwrap();
        assert_eq!(journal.read().await.unwrap()[2..], [deferred("[]")]);
        journal.clear().await.unwrap();
        assert_eq!(journal.read().await.unwrap(), []);
    }

    #[tokio::test]
    async fn lock_is_exclusive() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal");
        let first = RequestJournal::lock(&path).await.unwrap();
        let second = tokio::spawn(async move {
            let journal = RequestJournal::lock(&path).await.unwrap();
            journal.read().await.unwrap()
        });
        first.append(&deferred("{}")).await.unwrap();
        drop(first);
        assert_eq!(second.await.unwrap(), [deferred("{}")]);
    }

    #[tokio::test]
    async fn state_formats_open_whole() {
        for release in arpanet_testkit::state_fixtures::releases() {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::copy(release.join("docker/driver-journal.jsonl"), &file).unwrap();
            let journal = RequestJournal::lock(file.path()).await.unwrap();
            let requests = journal.read().await.unwrap();
            assert_eq!(requests.len(), 3);
            assert!(requests[2].body.contains("10.2.0."));
        }
    }
}
