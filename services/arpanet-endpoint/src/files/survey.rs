//! Finds out on the entry node which mounts of a new container can be copied, and whether its project's volumes can be on another node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use arpanet_core::blocking::run_blocking;
use tokio::time::timeout;

use super::compose_file::{self, Outline};
use super::{Original, tree};
use crate::docker::{Labels, Mount, labels};
use crate::error::Result;
use crate::model::{ProjectFiles, Readiness};
use crate::transport::Site;

/// The time limit for reading a project's files, because a file server that does not respond must
/// not block requests.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);

/// Examines the files that a new container mounts. `paths` are the container's bind mounts.
pub(crate) async fn examine(
    site: &Site,
    all_labels: Labels<'_>,
    paths: Vec<Mount>,
    has_new_volume: bool,
) -> ProjectFiles {
    let mut files = ProjectFiles::default();
    for mount in paths.iter().filter(|mount| !is_written(mount, &paths)) {
        if site.host.has_path(&mount.source).await == Some(false) {
            let source = mount.source.clone();
            files.mounts.insert(source, Readiness::Missing);
        }
    }
    let directory = all_labels.get(labels::WORKING_DIR);
    // The first replica of a service gets the warnings about its settings.
    let is_first = all_labels.get(labels::NUMBER) == "1" && !all_labels.has(labels::ID);
    // If the client runs on another computer, this host does not have the project's directory.
    if !Path::new(directory).is_absolute()
        || !(is_first || has_new_volume || paths.iter().any(|mount| !mount.is_writable))
        || site.host.has_path(directory).await == Some(false)
    {
        return files;
    }
    let names = all_labels.get(labels::CONFIG_FILES).split(',');
    let project = Project {
        names: names.map(PathBuf::from).collect(),
        directory: directory.into(),
        root: site.host.root().await,
    };
    let (cluster, is_hidden) = (site.cluster.clone(), site.is_hidden());
    let read = run_blocking(move || {
        let is_cluster_network = |name: &str| cluster.plumbing().engine_network(name).is_some();
        Ok(project.complete(files, &paths, has_new_volume, &is_cluster_network))
    });
    let files = timeout(SURVEY_TIMEOUT, read).await;
    let files = files.ok().and_then(Result::ok);
    let mut files = files.flatten().unwrap_or_else(|| ProjectFiles {
        ties_volumes: true,
        ..ProjectFiles::default()
    });
    files.ties_volumes |= is_hidden;
    for readiness in files.mounts.values_mut() {
        if is_hidden && matches!(readiness, Readiness::Copyable(_)) {
            *readiness = Readiness::Uncopyable("its node has hidden its Docker API".to_owned());
        }
    }
    files
}

/// Whether the container itself writes to the source of a mount.
fn is_written(mount: &Mount, all: &[Mount]) -> bool {
    let mut writable = all.iter().filter(|other| other.is_writable);
    writable.any(|other| Path::new(&other.source).starts_with(&mount.source))
}

/// A project of Compose on this host.
#[derive(Debug)]
struct Project {
    /// See [`EngineHost::root`](crate::EngineHost::root).
    root: Option<PathBuf>,
    directory: PathBuf,
    /// The paths of its compose files.
    names: Vec<PathBuf>,
}

impl Project {
    /// Adds the findings from the compose files to `files`, with blocking I/O. Returns `None` if
    /// the host's root directory is unknown.
    fn complete(
        &self,
        mut files: ProjectFiles,
        paths: &[Mount],
        has_new_volume: bool,
        is_cluster_network: &dyn Fn(&str) -> bool,
    ) -> Option<ProjectFiles> {
        let root = self.root.as_ref()?;
        let texts = compose_file::read_all(root, &self.names).unwrap_or_default();
        let outline = Outline::parse(&texts, &self.directory, is_cluster_network);
        let readiness = |path: &Path, is_secret: bool| {
            let is_below = |written: &PathBuf| written.starts_with(path);
            if outline.written.iter().any(is_below) {
                return Some(Readiness::Uncopyable("a service writes to it".to_owned()));
            }
            let is_inside = path.starts_with(&self.directory) && self.directory.parent().is_some();
            let is_listed = is_secret || outline.files.iter().any(|file| file == path);
            let original = Original {
                directory: match is_inside {
                    true => self.directory.clone(),
                    false => path.parent().filter(|_| is_listed)?.to_owned(),
                },
                path: path.to_owned(),
            };
            Some(match tree::check(&original, root) {
                Ok(_) => Readiness::Copyable(original),
                Err(error) => Readiness::Uncopyable(error.to_string()),
            })
        };
        for mount in paths.iter().filter(|mount| !is_written(mount, paths)) {
            let path = Path::new(&mount.source);
            // A missing path will not stay missing if another service mounts it as writable,
            // because the engine then creates the directory.
            let is_created = |other: &PathBuf| other.starts_with(path) || path.starts_with(other);
            if !files.mounts.contains_key(&mount.source) || outline.written.iter().any(is_created) {
                match readiness(path, mount.is_secret()) {
                    Some(found) => files.mounts.insert(mount.source.clone(), found),
                    None => files.mounts.remove(&mount.source),
                };
            }
        }
        let is_tied =
            |path: &PathBuf| !matches!(readiness(path, false), Some(Readiness::Copyable(_)));
        let mut beside_volumes = outline.read_beside_volumes.iter().chain(&outline.files);
        files.ties_volumes =
            has_new_volume && (outline.ties_volumes || beside_volumes.any(is_tied));
        (files.ignored_settings, files.shares_port) =
            (outline.ignored_settings, outline.shares_port);
        Some(files)
    }
}
