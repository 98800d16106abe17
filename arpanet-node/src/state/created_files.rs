//! Removes the files that a failed first start has created.

use std::path::PathBuf;

use crate::paths::Paths;

/// The directory in which the cluster endpoint stores what other nodes have.
const INVENTORIES: &str = "endpoint-nodes";

/// Files and directories that did not exist before the start.
#[derive(Debug)]
pub struct CreatedFiles(Vec<PathBuf>);

impl CreatedFiles {
    /// The files that the agent is about to create.
    pub(crate) fn by_agent(paths: &Paths) -> Self {
        Self::missing([
            paths.identity_file(),
            paths.gossip_file(),
            paths.peers_file(),
            paths.undo_log(),
            paths.driver_state(),
            paths.driver_journal(),
            paths.engine_networks_file(),
            paths.state_dir().join("endpoint.json"),
            paths.state_dir().join(INVENTORIES),
            paths.state_dir().join("endpoint-tags.json"),
            paths.docker_client().directory().to_owned(),
            paths.consul_dir(),
            paths.consul_socket(),
            paths.weave_dir(),
            paths.weave_socket(),
            paths.containers_dir().join(".lock"),
            paths.containers_dir(),
        ])
    }

    /// The files that the process that launches an agent is about to create.
    #[must_use]
    pub fn by_launcher(paths: &Paths) -> Self {
        // Directories are last, because only empty ones are removed.
        Self::missing([
            paths.log_file(),
            paths.lock_file(),
            paths.exclusive_lock_file(),
            paths.state_dir().to_owned(),
            paths.run_dir().to_owned(),
        ])
    }

    fn missing(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        Self(
            paths
                .into_iter()
                .filter(|path| path.symlink_metadata().is_err())
                .collect(),
        )
    }

    /// Removes them, except for directories with other files and an undo log that is still needed.
    pub fn remove(self, paths: &Paths) {
        for path in self.0 {
            let Ok(metadata) = path.symlink_metadata() else {
                continue;
            };
            let removed = if path == paths.consul_dir()
                || path.ends_with(INVENTORIES)
                || path == paths.docker_client().directory()
            {
                // These contain only files of this start, and Consul has been stopped.
                std::fs::remove_dir_all(&path)
            } else if metadata.is_dir() {
                std::fs::remove_dir(&path)
            } else if path == paths.undo_log() && metadata.len() > 0 {
                continue;
            } else {
                std::fs::remove_file(&path)
            };
            if let Err(error) = removed {
                tracing::debug!(path = %path.display(), %error, "could not remove a file of a failed start");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_only_files_that_the_start_created() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path().join("state"), directory.path().join("run"));
        let by_launcher = CreatedFiles::by_launcher(&paths);
        std::fs::create_dir_all(paths.state_dir()).unwrap();
        std::fs::write(paths.gossip_file(), b"existing").unwrap();
        let by_agent = CreatedFiles::by_agent(&paths);
        std::fs::create_dir_all(paths.run_dir()).unwrap();
        for path in [paths.identity_file(), paths.log_file(), paths.lock_file()] {
            std::fs::write(path, b"created").unwrap();
        }
        std::fs::write(paths.undo_log(), b"").unwrap();
        std::fs::create_dir_all(paths.consul_dir().join("data")).unwrap();
        by_agent.remove(&paths);
        by_launcher.remove(&paths);
        assert!(!paths.run_dir().exists());
        let remaining: Vec<_> = std::fs::read_dir(paths.state_dir())
            .unwrap()
            .map(|file| file.unwrap().path())
            .collect();
        assert_eq!(remaining, [paths.gossip_file()]);
    }

    #[test]
    fn keeps_a_non_empty_undo_log() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path().join("state"), directory.path().join("run"));
        let created = CreatedFiles::by_agent(&paths);
        std::fs::create_dir_all(paths.state_dir()).unwrap();
        std::fs::write(paths.undo_log(), b"a change").unwrap();
        created.remove(&paths);
        assert!(paths.undo_log().exists());
    }
}
