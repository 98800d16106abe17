//! Contexts of the Docker client, one for each engine of the cluster: `docker --context arpanet2-0.14 ps`.
//!
//! Their certificates are symbolic links to files that the agent renews, and that only root can read.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use arpanet_core::addr::DOCKER_TLS_PORT;
use arpanet_core::{NodeAddr, Result};
use arpanet_node::Paths;
use arpanet_node::files::{create_dir, file_error, remove_dir, remove_file, write_public};
use arpanet_node::state_files::{read_json, write_json};
use arpanet_util::file::sync_parent;
use arpanet_util::input::{self, MAX_SETTINGS_BYTES};
use serde::Serialize;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::context::CommandContext;
use crate::docker_login::docker_config_dir;

/// The service of all Docker APIs.
const DOCKER_SERVICE: &str = "docker";

/// A context that is missing or outdated.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct DockerContext {
    pub(super) name: String,
    pub(super) host: String,
    #[serde(skip)]
    contexts_dir: PathBuf,
}

/// Returns the missing contexts. There are none while no agent is running.
pub(super) async fn plan(context: &CommandContext) -> Result<Vec<DockerContext>> {
    let client = context.client()?;
    let Some(docker_dir) = docker_config_dir() else {
        return Ok(Vec::new());
    };
    if !client.is_running().await {
        return Ok(Vec::new());
    }
    let engines = client
        .services()
        .await?
        .into_iter()
        .filter(|service| service.name.as_str() == DOCKER_SERVICE)
        .flat_map(|service| service.instances);
    let contexts = engines.map(|engine| DockerContext::new(engine.node, &docker_dir));
    let paths = context.paths();
    Ok(contexts
        .filter(|context| !context.is_written(&paths))
        .collect())
}

/// Writes contexts, and records them for [`remove`].
pub(super) fn write(contexts: &[DockerContext], paths: &Paths) -> Result<()> {
    let mut written: Vec<PathBuf> = read_json(&paths.docker_contexts_file())?.unwrap_or_default();
    written.extend(contexts.iter().flat_map(DockerContext::directories));
    written.sort();
    written.dedup();
    write_json(&paths.docker_contexts_file(), &written)?;
    for context in contexts {
        for (link, target) in context.certificate_links(paths) {
            create_dir(link.parent().unwrap_or(&link), 0o700)?;
            remove_file(&link)?;
            symlink(target, &link)
                .and_then(|()| sync_parent(&link))
                .map_err(file_error("create", &link))?;
        }
        write_public(&context.metadata_file(), &context.metadata())?;
    }
    Ok(())
}

/// Removes all contexts that [`write`] has written, and directories that are empty afterwards.
pub(crate) fn remove(paths: &Paths) -> Result<()> {
    let written: Vec<PathBuf> = read_json(&paths.docker_contexts_file())?.unwrap_or_default();
    for directory in written {
        remove_dir(&directory)?;
        // The parents are `meta` or `tls`, `contexts`, and the directory of the Docker client.
        for parent in directory.ancestors().skip(1).take(3) {
            if std::fs::remove_dir(parent).is_err() {
                break;
            }
        }
    }
    remove_file(&paths.docker_contexts_file())
}

impl DockerContext {
    fn new(node: NodeAddr, docker_dir: &Path) -> Self {
        Self {
            name: format!("arpanet2-{node}"),
            host: format!("tcp://{}:{DOCKER_TLS_PORT}", node.docker()),
            contexts_dir: docker_dir.join("contexts"),
        }
    }

    /// The directories with its metadata and its certificates.
    fn directories(&self) -> [PathBuf; 2] {
        let id = format!("{:x}", Sha256::digest(&self.name));
        ["meta", "tls"].map(|kind| self.contexts_dir.join(kind).join(&id))
    }

    fn metadata_file(&self) -> PathBuf {
        self.directories()[0].join("meta.json")
    }

    fn metadata(&self) -> String {
        let endpoint = json!({ "Host": self.host, "SkipTLSVerify": false });
        json!({
            "Name": self.name,
            "Metadata": { "Description": "A Docker engine of the arpanet2 cluster" },
            "Endpoints": { "docker": endpoint },
        })
        .to_string()
    }

    /// Pairs of symbolic links and their targets.
    fn certificate_links(&self, paths: &Paths) -> [(PathBuf, PathBuf); 3] {
        let files = paths.docker_client();
        let directory = self.directories()[1].join("docker");
        [files.ca_certificates(), files.certificate(), files.key()].map(|target| {
            let name = target.file_name().unwrap_or_default();
            (directory.join(name), target)
        })
    }

    fn is_written(&self, paths: &Paths) -> bool {
        let links = self.certificate_links(paths);
        input::read_to_string(self.metadata_file(), MAX_SETTINGS_BYTES)
            .is_ok_and(|text| text == self.metadata())
            && links.iter().all(|(link, target)| {
                std::fs::read_link(link).is_ok_and(|current| current == *target)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_contexts_once_and_removes_only_them() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::new(root.path().join("state"), root.path().join("run"));
        let docker_dir = root.path().join("docker");
        let contexts =
            ["0.2", "0.14"].map(|node| DockerContext::new(node.parse().unwrap(), &docker_dir));
        assert!(!contexts[0].is_written(&paths));
        write(&contexts[..1], &paths).unwrap();
        write(&contexts, &paths).unwrap();
        assert!(contexts.iter().all(|context| context.is_written(&paths)));
        let unrelated = docker_dir.join("contexts/meta/other");
        std::fs::create_dir(&unrelated).unwrap();
        remove(&paths).unwrap();
        remove(&paths).unwrap();
        assert!(unrelated.exists() && !docker_dir.join("contexts/tls").exists());
        assert_eq!(
            std::fs::read_dir(docker_dir.join("contexts/meta"))
                .unwrap()
                .count(),
            1
        );
    }
}
