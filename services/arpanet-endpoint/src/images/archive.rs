//! Reads the archive of `docker save`, and composes one for `docker load` without the lowest layers.
//!
//! Engines write two layouts: directories with `layer.tar` before Docker 25, and OCI's `blobs/` since. Both have a `manifest.json`. The
//! composed archive has that file for the classic image store, and OCI's index for the containerd store.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;

use bytes::Bytes;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::docker::Json;

const BLOCK_BYTES: u64 = 512;
const MAX_FILES: usize = 10_000;
pub(super) const MAX_JSON_BYTES: u64 = 8 << 20;
const BLOB_DIRECTORY: &str = "blobs/sha256/";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";

/// A section of a composed archive.
#[derive(Debug)]
pub(super) enum Part {
    Bytes(Bytes),
    Stored(Layer),
}

impl Part {
    pub(super) fn size(&self) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes.len() as u64,
            Self::Stored(layer) => layer.range.end - layer.range.start,
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Layer {
    /// The digest of the uncompressed content.
    id: String,
    /// The SHA-256 hash of the stored bytes.
    pub(super) hash: String,
    /// The suffix of its media type.
    compression: &'static str,
    /// The position of the stored bytes in their file.
    pub(super) range: Range<u64>,
}

impl Layer {
    /// Creates a layer. `start` holds the first four stored bytes, which identify the compression.
    pub(super) fn new(id: &str, hash: &str, range: Range<u64>, start: &[u8]) -> Self {
        Self {
            id: id.to_owned(),
            hash: hash.to_owned(),
            compression: match start {
                [0x1f, 0x8b, ..] => "+gzip",
                [0x28, 0xb5, 0x2f, 0xfd] => "+zstd",
                _ => "",
            },
            range,
        }
    }
}

/// The configuration and the layers of an image.
#[derive(Debug, derive_more::Constructor)]
pub(super) struct Archive {
    config: Bytes,
    pub(super) layers: Vec<Layer>,
}

impl Archive {
    /// Reads the headers and the metadata of the first image, but not its layers.
    pub(super) fn read(mut file: impl Read + Seek) -> io::Result<Self> {
        let files = list_files(&mut file)?;
        let mut read = |range: Range<u64>, limit: u64| {
            let mut bytes = Vec::new();
            file.seek(SeekFrom::Start(range.start))?;
            let mut content = (&mut file).take(limit.min(range.end - range.start));
            content.read_to_end(&mut bytes).map(|_| bytes)
        };
        let find = |path: &str| {
            let range = files.get(path).cloned();
            range.ok_or_else(|| io::Error::other(format!("the archive lacks {path:?}")))
        };
        let manifest = read(find("manifest.json")?, MAX_JSON_BYTES)?;
        let manifest: Value = serde_json::from_slice(&manifest)?;
        let config = read(find(manifest[0]["Config"].text())?, MAX_JSON_BYTES)?;
        let settings: Value = serde_json::from_slice(&config)?;
        let paths = manifest[0]["Layers"].items();
        let ids = settings["rootfs"]["diff_ids"].items();
        if paths.len() != ids.len() || ids.len() > MAX_FILES {
            return Err(io::Error::other("the archive has a wrong number of layers"));
        }
        let mut layers = Vec::new();
        for (own_path, id) in paths.iter().zip(ids) {
            // Docker 20.10 stores a repeated layer as a link. The content is then at the path of
            // another layer with the same id.
            let layers_with_ids = paths.iter().zip(ids);
            let equal = layers_with_ids.filter_map(|(path, other)| (other == id).then_some(path));
            let mut candidates = [own_path].into_iter().chain(equal).map(Json::text);
            let path = candidates.find(|path| files.contains_key(*path));
            let (path, id) = (path.unwrap_or(own_path.text()), id.text());
            let range = find(path)?;
            let digest = path.strip_prefix(BLOB_DIRECTORY);
            let digest = digest.map_or(id.to_owned(), |hash| format!("sha256:{hash}"));
            let hash = sha256_of(&digest);
            let hash = hash.ok_or_else(|| io::Error::other("a layer has no SHA-256 digest"))?;
            let start = read(range.clone(), 4)?;
            layers.push(Layer::new(id, hash, range, &start));
        }
        Ok(Self::new(config.into(), layers))
    }

    pub(super) fn layer_ids(&self) -> Vec<&str> {
        self.layers.iter().map(|layer| layer.id.as_str()).collect()
    }

    /// Returns the ids that the composed image gets in the containerd store and in the classic one.
    pub(super) fn ids(&self) -> [String; 2] {
        [self.manifest(), self.config.clone()].map(|bytes| format!("sha256:{}", hash(&bytes)))
    }

    fn manifest(&self) -> Bytes {
        let layers = self.layers.iter().map(|layer| {
            let kind = format!("{LAYER_TYPE}{}", layer.compression);
            descriptor(&kind, &layer.hash, layer.range.end - layer.range.start)
        });

        encode(&json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": descriptor(CONFIG_TYPE, &hash(&self.config), self.config.len() as u64),
            "layers": Vec::from_iter(layers),
        }))
    }

    /// Composes an archive of the image, without tags and without the files of its lowest layers.
    pub(super) fn parts(&self, skipped_layers: usize) -> Vec<Part> {
        let blob = |hash: &str| format!("{BLOB_DIRECTORY}{hash}");
        let (manifest, config_path) = (self.manifest(), blob(&hash(&self.config)));
        let image = descriptor(MANIFEST_TYPE, &hash(&manifest), manifest.len() as u64);
        let paths = Vec::from_iter(self.layers.iter().map(|layer| blob(&layer.hash)));
        let classic = json!([{"Config": config_path, "RepoTags": null, "Layers": paths}]);
        let layout = json!({"imageLayoutVersion": "1.0.0"});
        let index = json!({"schemaVersion": 2, "manifests": [image]});
        let metadata = [
            ("oci-layout", encode(&layout)),
            ("index.json", encode(&index)),
            ("manifest.json", encode(&classic)),
            (&blob(&hash(&manifest)), manifest.clone()),
            (&config_path, self.config.clone()),
        ];
        let metadata = metadata.map(|(path, bytes)| (path, Part::Bytes(bytes)));
        let layers = paths.iter().zip(&self.layers).skip(skipped_layers);
        let layers = layers.map(|(path, layer)| (path.as_str(), Part::Stored(layer.clone())));
        let (mut parts, mut written) = (Vec::new(), BTreeSet::new());
        for (path, content) in metadata.into_iter().chain(layers) {
            if written.insert(path) {
                let size = content.size();
                let padding = size.next_multiple_of(BLOCK_BYTES) - size;
                parts.extend([header(path, size), content, zeros(padding)]);
            }
        }
        parts.push(zeros(2 * BLOCK_BYTES));
        parts.retain(|part| part.size() > 0);
        parts
    }
}

/// Returns the byte range of each regular file in a tar archive, by path.
fn list_files(mut file: impl Read + Seek) -> io::Result<BTreeMap<String, Range<u64>>> {
    let (length, mut files) = (file.seek(SeekFrom::End(0))?, BTreeMap::new());
    file.rewind()?;
    for entry in tar::Archive::new(file).entries_with_seek()? {
        let entry = entry?;
        let (start, path) = (entry.raw_file_position(), entry.path_bytes());
        let end = start.checked_add(entry.size()).filter(|end| *end <= length);
        let end = end.ok_or_else(|| io::Error::other("the archive is truncated"))?;
        if entry.header().entry_type().is_file() {
            files.insert(String::from_utf8_lossy(&path).into_owned(), start..end);
        }
        if files.len() > MAX_FILES {
            return Err(io::Error::other("the archive has too many files"));
        }
    }
    Ok(files)
}

/// Returns the tar header of a regular file. The path must be shorter than 100 bytes.
fn header(path: &str, size: u64) -> Part {
    let mut header = tar::Header::new_gnu();
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(0o644);
    header.set_size(size);
    header.set_cksum();
    Part::Bytes(Bytes::copy_from_slice(header.as_bytes()))
}

fn zeros(count: u64) -> Part {
    Part::Bytes((0..count).map(|_| 0).collect())
}

fn descriptor(media_type: &str, hash: &str, size: u64) -> Value {
    json!({"mediaType": media_type, "digest": format!("sha256:{hash}"), "size": size})
}

/// Returns the hexadecimal hash of a valid digest.
pub(super) fn sha256_of(digest: &str) -> Option<&str> {
    let hash = digest.strip_prefix("sha256:");
    hash.filter(|hash| hash.len() == 64 && hex::decode(hash).is_ok())
}

pub(super) fn hash(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

fn encode(value: &Value) -> Bytes {
    value.to_string().into()
}
