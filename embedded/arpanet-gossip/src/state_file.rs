//! Stores the [`GossipState`] in a file between starts.

use std::io::ErrorKind as IoKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use arpanet_core::blocking::SerialExecutor;
use arpanet_core::roster::{ClusterId, NodePublicKey};
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::file::{create_dir_durably, remove_file_durably, replace_file_durably};
use arpanet_util::input::{self, MAX_STATE_BYTES};
use arpanet_util::state_format::{self, FormatVersion, NEWER_FORMAT_HINT, UnknownFields};
use serde::{Deserialize, Serialize};

use crate::engine::GossipState;

/// A file that only its owner can read. All methods except [`run`](Self::run) block.
#[derive(Debug, Clone)]
pub(crate) struct StateFile {
    path: PathBuf,
    executor: SerialExecutor,
    unknown_fields: Arc<OnceLock<UnknownFields>>,
}

/// The content of the file.
#[derive(Serialize, Deserialize)]
struct StoredState {
    format_version: FormatVersion,
    cluster: ClusterId,
    public_key: NodePublicKey,
    state: GossipState,
}

impl StateFile {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self {
            path,
            executor: SerialExecutor::default(),
            unknown_fields: Arc::default(),
        }
    }

    /// Runs an operation on a blocking thread, after all earlier operations of any clone.
    pub(crate) async fn run<R: Send + 'static>(
        &self,
        operation: impl FnOnce(&Self) -> Result<R> + Send + 'static,
    ) -> Result<R> {
        let file = self.clone();
        self.executor.run(move || operation(&file)).await
    }

    /// Loads the state of this cluster and identity. Returns an empty state if there is no file, or if it belongs to
    /// another cluster or identity.
    ///
    /// # Errors
    /// [`Corrupt`](ErrorKind::Corrupt) for a damaged file, which stays unchanged.
    pub(crate) fn load(
        &self,
        cluster: ClusterId,
        public_key: NodePublicKey,
    ) -> Result<GossipState> {
        let bytes = match input::read(&self.path, MAX_STATE_BYTES) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == IoKind::NotFound => return Ok(GossipState::default()),
            Err(source) => return Err(io_error(&self.path, "can't be read", source)),
        };
        state_format::check_version(&bytes).map_err(|newer| {
            Error::new(
                ErrorKind::Incompatible,
                format!("{} {newer}", self.path.display()),
            )
            .with_hint(NEWER_FORMAT_HINT)
        })?;
        let (stored, unknown_fields) = state_format::decode::<StoredState>(&bytes).map_err(|source| {
            Error::new(
                ErrorKind::Corrupt,
                format!("the gossip state in {} is damaged", self.path.display()),
            )
            .with_hint("move the file away and start again: the node recovers its content from the other nodes")
            .with_source(source)
        })?;
        if (stored.cluster, stored.public_key) != (cluster, public_key) {
            tracing::info!(file = %self.path.display(), "ignoring the stored gossip state of another cluster or identity");
            return Ok(GossipState::default());
        }
        self.unknown_fields.get_or_init(|| unknown_fields);
        Ok(stored.state)
    }

    /// Replaces the file atomically and durably.
    ///
    /// # Errors
    /// [`Exhausted`](ErrorKind::Exhausted) if the disk is full.
    pub(crate) fn save(
        &self,
        cluster: ClusterId,
        public_key: NodePublicKey,
        state: GossipState,
    ) -> Result<()> {
        let stored = StoredState {
            format_version: FormatVersion::default(),
            cluster,
            public_key,
            state,
        };
        let write = || {
            create_dir_durably(self.path.parent().unwrap_or(&self.path), 0o700)?;
            let unknown_fields = self.unknown_fields.get_or_init(UnknownFields::default);
            replace_file_durably(&self.path, &unknown_fields.encode(&stored)?, 0o600)
        };
        write().map_err(|source| io_error(&self.path, "can't be written", source))
    }

    /// Removes the file, if it exists.
    ///
    /// # Errors
    /// Returns the error of the system.
    pub(crate) fn remove(&self) -> Result<()> {
        remove_file_durably(&self.path)
            .map_err(|error| io_error(&self.path, "can't be removed", error))
    }
}

fn io_error(path: &Path, what: &str, source: std::io::Error) -> Error {
    let kind = match source.kind() {
        IoKind::StorageFull | IoKind::QuotaExceeded => ErrorKind::Exhausted,
        IoKind::PermissionDenied => ErrorKind::PermissionDenied,
        _ => ErrorKind::Internal,
    };
    Error::new(
        kind,
        format!("the gossip state in {} {what}", path.display()),
    )
    .with_source(source)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
    const ME: NodePublicKey = NodePublicKey::from_bytes([2; 32]);

    fn state(start_count: u32) -> GossipState {
        let mut state = GossipState {
            start_count,
            ..GossipState::default()
        };
        let at = "192.168.8.121:51820".parse().unwrap();
        state.endpoints.insert("0.2".parse().unwrap(), at);
        state
    }

    #[test]
    fn saves_and_loads_a_file_that_only_its_owner_can_read() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/gossip.json");
        let file = StateFile::new(path.clone());
        assert_eq!(file.load(CLUSTER, ME).unwrap(), GossipState::default());
        file.save(CLUSTER, ME, state(1)).unwrap();
        file.save(CLUSTER, ME, state(2)).unwrap();
        assert_eq!(file.load(CLUSTER, ME).unwrap(), state(2));
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(
            std::fs::read_dir(directory.path().join("new"))
                .unwrap()
                .count(),
            1
        );
        file.remove().unwrap();
        file.remove().unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn rejects_a_damaged_file_and_leaves_it_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("gossip.json");
        let file = StateFile::new(path.clone());
        file.save(CLUSTER, ME, state(7)).unwrap();
        let complete = std::fs::read(&path).unwrap();
        for damaged in [
            &complete[..complete.len() / 2],
            b"".as_slice(),
            b"{}".as_slice(),
        ] {
            std::fs::write(&path, damaged).unwrap();
            let error = file.load(CLUSTER, ME).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Corrupt);
            assert!(error.to_string().contains("gossip.json"), "{error}");
            assert_eq!(std::fs::read(&path).unwrap(), damaged);
        }
    }

    #[test]
    fn ignores_the_state_of_another_cluster_or_identity() {
        let directory = tempfile::tempdir().unwrap();
        let file = StateFile::new(directory.path().join("gossip.json"));
        file.save(CLUSTER, ME, state(7)).unwrap();
        let (other, other_key) = (
            ClusterId::from_bytes([9; 16]),
            NodePublicKey::from_bytes([9; 32]),
        );
        assert_eq!(file.load(other, ME).unwrap(), GossipState::default());
        assert_eq!(
            file.load(CLUSTER, other_key).unwrap(),
            GossipState::default()
        );
    }

    #[test]
    fn reports_a_failed_write() {
        let directory = tempfile::tempdir().unwrap();
        let file_as_directory = directory.path().join("file");
        std::fs::write(&file_as_directory, b"").unwrap();
        let file = StateFile::new(file_as_directory.join("gossip.json"));
        assert!(file.save(CLUSTER, ME, state(1)).is_err());
    }

    #[test]
    fn state_format_1_opens_whole() {
        for path in arpanet_testkit::state_fixtures::find("docker/gossip.json") {
            let stored: serde_json::Value =
                serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
            let decoded: StoredState = serde_json::from_value(stored.clone()).unwrap();
            assert_eq!(serde_json::json!(decoded), stored);
        }
    }
}
