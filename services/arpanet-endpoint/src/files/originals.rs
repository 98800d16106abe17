//! Sends the files of this node to those that have copies of them, and no other files.

use std::collections::BTreeMap;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::blocking::run_blocking;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Original;
use super::copies::{CopiedFiles, Copies};
use super::tree;
use super::tree::{ReadError, Tree};
use crate::docker::labels;
use crate::error::{Error, Fault, Result};
use crate::transport::{Selection, Site, peer_requests};

peer_requests! {
    /// Returns an original, or `None` if it still has the version in the request, or no longer the location.
    POST "files/read" since MOVES: ReadFiles(; wanted: ReadRequest) -> Option<Tree>;
}

/// How long an original is served before the engines are asked again for its copies.
const VALID_TIME: Duration = Duration::from_secs(600);

/// The originals that have a copy, or will get one, and since when that is known.
#[derive(Debug, Default)]
pub(crate) struct Originals(Mutex<BTreeMap<Original, Instant>>);

impl Originals {
    pub(super) fn offer(&self, originals: &[Original]) {
        let mut all = self.0.lock();
        all.retain(|_, since| since.elapsed() < VALID_TIME);
        all.extend(
            originals
                .iter()
                .map(|original| (original.clone(), Instant::now())),
        );
    }

    fn has(&self, original: &Original) -> bool {
        self.0
            .lock()
            .get(original)
            .is_some_and(|since| since.elapsed() < VALID_TIME)
    }

    /// Fails unless a container mounts a copy of an original. Only the engine of `holder` is asked, or else all.
    async fn check(
        &self,
        site: &Site,
        original: &Original,
        holder: Option<NodeAddr>,
    ) -> Result<()> {
        if self.has(original) {
            return Ok(());
        }
        let nodes = site
            .nodes()
            .select(|node| holder.is_none_or(|own| own == node.address));
        for (engine, list) in nodes
            .list(Selection::Labels(&[labels::FILES.to_owned()]))
            .await?
            .found
        {
            let directory = nodes.info(engine.node).and_then(|info| info.files.as_ref());
            let all = list
                .iter()
                .filter_map(|container| CopiedFiles::of(container, directory?));
            for files in all.filter(|files| files.source == site.local.node) {
                self.offer(&files.originals);
            }
        }
        let message = || format!("no container has a copy of {}", original.path.display());
        self.has(original)
            .then_some(())
            .ok_or_else(|| Error::not_found(message()))
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReadRequest {
    pub(super) original: Original,
    pub(super) version: String,
    #[serde(default)]
    pub(super) location: String,
    /// The node with the copy. `None` from version 0.1.3.
    #[serde(default)]
    pub(super) node: Option<NodeAddr>,
}

/// Handles [`ReadFiles`].
///
/// # Errors
/// A conflict if the original can no longer be copied, and [`Fault::NotFound`] if it is missing or changing, or has no copy.
pub(crate) async fn read(
    Copies {
        site, originals, ..
    }: &Copies,
    wanted: ReadRequest,
) -> Result<Option<Tree>> {
    let ReadRequest {
        original,
        version,
        location: pinned,
        node,
    } = wanted;
    originals.check(site, &original, node).await?;
    let root = site.host.root().await;
    let root = root.ok_or_else(|| Error::unavailable("the Docker engine does not respond"))?;
    let path = original.path.display().to_string();
    let read = move || {
        let location = tree::location(&original, &root)?;
        if !pinned.is_empty() && location != pinned {
            return Ok(None);
        }
        match tree::check(&original, &root)? {
            current if current == version && !version.is_empty() => Ok(None),
            _ => {
                let mut tree = tree::read(&original, &root)?;
                let is_unchanged = tree::location(&original, &root)? == location;
                tree.location = location;
                Ok(Some(tree).filter(|_| is_unchanged || pinned.is_empty()))
            }
        }
    };
    run_blocking(move || Ok(read())).await?.map_err(|error| {
        let fault = match &error {
            ReadError::Io(cause) if cause.kind() == std::io::ErrorKind::NotFound => Fault::NotFound,
            _ => Fault::Conflict,
        };
        Error::new(fault, format!("could not copy {path}, because {error}"))
    })
}
