//! The files of the fake engine's containers, as far as uploads need them. Those in mounts are real files below the engine's root.

use std::io::Read;
use std::path::{Component, Path, PathBuf};

use serde_json::{Value, json};

use super::routes::text;
use super::{Container, DATA_LINK, DATA_ROOT, EngineState};

/// The bits of Go's `FileMode`.
const DIRECTORY: u64 = 1 << 31;
const LINK: u64 = 1 << 27;

/// A file outside of a container's mounts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum File {
    /// An ordinary file with its content.
    Text(String),
    /// A symbolic link with its absolute target.
    Link(PathBuf),
}

impl Container {
    fn link(&self, path: &Path) -> Option<PathBuf> {
        match self.files.get(path) {
            Some(File::Link(target)) => Some(target.clone()),
            _ => (path == Path::new(DATA_LINK)).then(|| "/data".into()),
        }
    }

    /// Follows the links in the directories of a path.
    fn resolve(&self, path: &Path) -> PathBuf {
        let names = path
            .components()
            .filter(|part| matches!(part, Component::Normal(_)));
        names.fold(PathBuf::from("/"), |directory, name| {
            self.link(&directory).unwrap_or(directory).join(name)
        })
    }
}

impl EngineState {
    /// Returns the real file for a path in a container, if that is in a mount and the engine has a root.
    #[must_use]
    pub fn mounted_file(&self, container: &Container, path: &str) -> Option<PathBuf> {
        let path = container.resolve(Path::new(path));
        container.mounts.iter().find_map(|mount| {
            let rest = path.strip_prefix(text(&mount["Destination"])).ok()?;
            let source = match mount["Name"].as_str() {
                Some(volume) => format!("{DATA_ROOT}/volumes/{volume}/_data"),
                None => text(&mount["Source"]).to_owned(),
            };
            Some(self.root.as_ref()?.join(&source[1..]).join(rest))
        })
    }

    /// Returns the value of the header `X-Docker-Container-Path-Stat`. Each unknown path is a directory.
    pub(super) fn stat(container: &Container, path: &str) -> Value {
        let path = container.resolve(Path::new(path));
        match (container.link(&path), container.files.get(&path)) {
            (Some(target), _) => json!({"mode": LINK, "linkTarget": target}),
            (None, Some(_)) => json!({"mode": 0, "linkTarget": ""}),
            (None, None) => json!({"mode": DIRECTORY, "linkTarget": ""}),
        }
    }

    /// Unpacks the files and links of a tar archive, and ignores everything else.
    pub(super) fn unpack(&mut self, id: &str, directory: &str, archive: &[u8]) {
        let mut plain = Vec::new();
        let archive = match flate2::read::GzDecoder::new(archive).read_to_end(&mut plain) {
            Ok(_) => &plain,
            Err(_) => archive,
        };
        for mut entry in tar::Archive::new(archive)
            .entries()
            .unwrap()
            .map_while(Result::ok)
        {
            let path = format!("{directory}/{}", entry.path().unwrap().display());
            let (container, mut content) = (&self.containers[id], Vec::new());
            entry.read_to_end(&mut content).unwrap();
            let file = match entry.link_name().unwrap() {
                Some(target) => File::Link(target.into_owned()),
                None => File::Text(String::from_utf8_lossy(&content).into_owned()),
            };
            match (self.mounted_file(container, &path), file) {
                (Some(real), File::Text(content)) => {
                    std::fs::create_dir_all(real.parent().unwrap()).unwrap();
                    std::fs::write(real, content).unwrap();
                }
                (Some(_), File::Link(_)) => {}
                (None, file) => {
                    let path = container.resolve(Path::new(&path));
                    self.containers
                        .get_mut(id)
                        .unwrap()
                        .files
                        .insert(path, file);
                }
            }
        }
    }
}
