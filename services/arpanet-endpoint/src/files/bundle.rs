//! The files that a container mounts, with their content. Another node can create the container
//! from them while the node of the originals is unreachable.

use std::path::{Path, PathBuf};

use arpanet_core::NodeAddr;
use arpanet_core::blocking::run_blocking;
use serde::{Deserialize, Serialize};

use super::copies::{self, CopiedFiles, Copies};
use super::tree::{self, Tree};
use super::{Original, Readiness, survey};
use crate::docker::{Container, ContainerKey};
use crate::error::{Error, Result};
use crate::model::Workload;
use crate::transport::Site;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FileBundle {
    /// The node with the originals.
    source: NodeAddr,
    originals: Vec<Original>,
    /// For each original, the source of the container's mount.
    pub(crate) mounted: Vec<PathBuf>,
    /// For each original, the content that the container has. Empty until [`read`](Self::read).
    trees: Vec<Tree>,
}

impl FileBundle {
    /// Finds the files of an inspected container of this node. The error is a clause about a mount that cannot be copied.
    pub(crate) async fn find(site: &Site, inspected: &Container) -> Result<Self, String> {
        let (all_labels, directory) = (inspected.labels(), copies::directory(site));
        let mut bundle = Self {
            source: site.local.node,
            originals: Vec::new(),
            mounted: Vec::new(),
            trees: Vec::new(),
        };
        if let Some(files) = CopiedFiles::of(inspected, &directory) {
            let paths = (0..files.originals.len()).map(|index| files.path(&directory, index));
            (bundle.source, bundle.mounted) = (files.source, paths.collect());
            bundle.originals = files.originals;
        }
        let mut paths = inspected.mounts();
        paths.retain(|mount| {
            let source = Path::new(&mount.source);
            let is_copy = bundle.mounted.iter().any(|path| path == source);
            mount.is_host_path() && !is_copy
        });
        let survey = survey::examine(site, all_labels, paths.clone(), false).await;
        for path in paths.into_iter().map(|mount| mount.source) {
            match survey.mounts.get(&path) {
                Some(Readiness::Copyable(original)) if bundle.source == site.local.node => {
                    bundle.originals.push(original.clone());
                    bundle.mounted.push(path.into());
                }
                _ if Workload::of(all_labels).serves_own_host() => {}
                Some(Readiness::Uncopyable(reason)) => {
                    return Err(format!("it mounts {path}, and {reason}"));
                }
                _ => return Err(format!("it mounts {path} of its host")),
            }
        }
        Ok(bundle)
    }

    pub(crate) async fn read(&mut self, site: &Site) -> Result<()> {
        for (original, mounted) in self.originals.iter().zip(&self.mounted) {
            let (root, found) = match *mounted == original.path {
                true => (site.host.root().await, original.clone()),
                false => {
                    let (directory, path) = (copies::directory(site), mounted.clone());
                    (Some("/".into()), Original { directory, path })
                }
            };
            let root = root.ok_or_else(|| site.local.unreachable(&"its files are unknown"))?;
            let tree = run_blocking(move || Ok(tree::read(&found, &root))).await?;
            self.trees.push(tree.map_err(|error| {
                let path = original.path.display();
                Error::conflict(format!("it mounts {path}, and {error}"))
            })?);
        }
        Ok(())
    }

    /// Writes the copies for a new container of this node with this [id](CopiedFiles::id). [`settle`](copies::settle) must follow.
    pub(crate) async fn install(
        &mut self,
        copies: &Copies,
        id: &ContainerKey,
    ) -> Result<Option<CopiedFiles>> {
        if self.originals.is_empty() {
            return Ok(None);
        }
        let files = CopiedFiles {
            id: id.to_owned(),
            source: self.source,
            originals: self.originals.clone(),
        };
        copies.expect(id);
        for (index, tree) in std::mem::take(&mut self.trees).into_iter().enumerate() {
            let copy = files.path(&copies::directory(&copies.site), index);
            copies::write(tree, copy, &files.originals[index]).await?;
        }
        Ok(Some(files))
    }
}
