//! The content store of containerd, which has each index, manifest, configuration and layer in a file that is named by its digest.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use serde_json::Value;

use super::read_json;
use crate::docker::Json;
use crate::images::archive::{Archive, Layer, sha256_of};
use crate::images::export::{Export, LayerSource};

/// The files of the store, below containerd's root directory.
pub(super) const BLOBS: &str = "io.containerd.content.v1.content/blobs/sha256";
pub(super) const SYSTEM_CONFIG: &str = "etc/containerd/config.toml";
const SYSTEM_ROOT: &str = "/var/lib/containerd";

/// Opens an image in containerd's content store.
///
/// No API reports containerd's directory, so two candidates are tried. The first belongs to a
/// containerd that the engine has started, and the second to the system's service.
pub(super) fn find(root: &Path, data_root: &Path, image: &Value, skipped: usize) -> Option<Export> {
    let config = fs::read_to_string(root.join(SYSTEM_CONFIG)).unwrap_or_default();
    let lines = config.lines().map(str::trim_start);
    let mut top_level = lines.take_while(|line| !line.starts_with('['));
    let configured = top_level.find_map(|line| {
        let (key, value) = line.split_once('=')?;
        let path = value.split(['"', '\'']).nth(1);
        path.filter(|_| key.trim_end() == "root")
    });
    let system = root.join(configured.unwrap_or(SYSTEM_ROOT).trim_start_matches('/'));
    let mut directories = [data_root.join("containerd/daemon"), system].into_iter();
    directories.find_map(|directory| find_variant(&directory.join(BLOBS), image, skipped))
}

/// Searches the manifests below the image's id for the inspected variant.
fn find_variant(blobs: &Path, image: &Value, skipped: usize) -> Option<Export> {
    let mut digests = vec![image["Id"].clone()];
    while let Some(digest) = digests.pop() {
        let Some((_, document)) = read_json(blobs, &digest) else {
            continue;
        };
        if let Some(export) = open_variant(blobs, &document, image, skipped) {
            return Some(export);
        }
        let manifests = document["manifests"].items().iter().rev();
        digests.extend(manifests.map(|manifest| manifest["digest"].clone()));
    }
    None
}

/// Opens the layers of a manifest. Returns `None` unless the manifest describes the inspected
/// variant and the store has all its layers.
fn open_variant(blobs: &Path, manifest: &Value, image: &Value, skipped: usize) -> Option<Export> {
    let (config, settings) = read_json(blobs, &manifest["config"]["digest"])?;
    let ids = settings["rootfs"]["diff_ids"].items();
    let descriptors = manifest["layers"].items();
    if settings["architecture"] != image["Architecture"]
        || settings["variant"].text() != image["Variant"].text()
        || ids != image["RootFS"]["Layers"].items()
        || ids.len() != descriptors.len()
    {
        return None;
    }
    let (mut layers, mut sources) = (Vec::new(), BTreeMap::new());
    for (id, descriptor) in ids.iter().zip(descriptors) {
        let hash = sha256_of(descriptor["digest"].text())?;
        let (file, mut start) = (File::open(blobs.join(hash)).ok()?, Vec::new());
        (&file).take(4).read_to_end(&mut start).ok()?;
        if layers.len() >= skipped {
            sources.insert(hash.to_owned(), LayerSource::File(Arc::new(file)));
        }
        let range = 0..descriptor["size"].as_u64()?;
        layers.push(Layer::new(id.text(), hash, range, &start));
    }
    let archive = Archive::new(config.into(), layers);
    Some(Export { archive, sources })
}
