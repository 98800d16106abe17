//! Reads an image from the files of containerd's content store, so that a copy needs no `docker save`.
//!
//! The store has each index, manifest, configuration and layer in a file that is named by its digest. No API reports the store's directory,
//! so this tries the usual ones. All content is checked against the digests that lead from the image's id.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;

use super::archive::{self, Archive, BLOB_DIRECTORY, Layer, MAX_JSON_BYTES, sha256_of};
use super::export::Export;
use crate::context::Context;
use crate::json::Json;
use crate::request::ApiRequest;

/// The value of `driver-type` in the status of an engine with the containerd store.
const DRIVER_TYPE: &str = "io.containerd.snapshotter.v1";
/// The store, below containerd's root directory.
const STORE_DIRECTORY: &str = "io.containerd.content.v1.content";
const SYSTEM_CONFIG: &str = "etc/containerd/config.toml";
const SYSTEM_ROOT: &str = "/var/lib/containerd";

/// Opens the layers of an inspected image, except for its lowest ones. Returns `None` if the engine must export it.
pub(super) async fn read(context: &Context, image: &Value, skipped: usize) -> Option<Export> {
    let info = context.local.json(ApiRequest::get("/info")).await.ok()?;
    let status = info["DriverStatus"].items();
    status.iter().find(|it| it[1] == DRIVER_TYPE)?;
    let root = context.host.root().await?;
    let found = read_below(root, info["DockerRootDir"].text(), image, skipped).await;
    let id = image["Id"].text();
    let warn = |error: &io::Error| tracing::warn!(%error, id, "a copy exports the whole image");
    found.inspect_err(warn).ok()
}

/// `root` has the files that the engine has at `/`.
async fn read_below(
    root: PathBuf,
    data_root: &str,
    image: &Value,
    skipped: usize,
) -> io::Result<Export> {
    let (data_root, image) = (data_root.to_owned(), image.clone());
    let find = move || {
        let mut stores = stores(&root, &data_root).into_iter();
        stores.find_map(|store| store.find(&image, skipped))
    };
    let missing = || io::Error::other("no known directory of containerd has all its files");
    let export = spawn_blocking(find).await?.ok_or_else(missing)?;
    // The target also detects a damaged layer, but it would count as the failed node.
    for layer in export.archive.layers.iter().skip(skipped) {
        let (mut hasher, mut range) = (Sha256::new(), layer.range.clone());
        while let Some(chunk) = export.next_chunk(&layer.hash, &mut range).await? {
            hasher.update(chunk);
        }
        if hex::encode(hasher.finalize()) != layer.hash {
            let message = format!("containerd's file {} is damaged", layer.hash);
            return Err(io::Error::other(message));
        }
    }
    Ok(export)
}

/// Returns the stores of a containerd that the engine has started, and of the system's service.
fn stores(root: &Path, data_root: &str) -> [ContentStore; 2] {
    let config = fs::read_to_string(root.join(SYSTEM_CONFIG)).unwrap_or_default();
    let lines = config.lines().map(str::trim_start);
    let mut top_level = lines.take_while(|line| !line.starts_with('['));
    let configured = top_level.find_map(|line| {
        let (key, value) = line.split_once('=')?;
        let path = value.split(['"', '\'']).nth(1);
        path.filter(|_| key.trim_end() == "root")
    });
    let managed = format!("{data_root}/containerd/daemon");
    [&managed, configured.unwrap_or(SYSTEM_ROOT)].map(|directory| {
        let directory = root.join(directory.trim_start_matches('/'));
        ContentStore(directory.join(STORE_DIRECTORY).join(BLOB_DIRECTORY))
    })
}

/// The directory with the files of a store. Its methods block.
struct ContentStore(PathBuf);

impl ContentStore {
    /// Searches the manifests below the image's id for the inspected variant.
    fn find(&self, image: &Value, skipped: usize) -> Option<Export> {
        let mut digests = vec![image["Id"].clone()];
        while let Some(digest) = digests.pop() {
            let Some((_, document)) = self.read_json(&digest) else {
                continue;
            };
            if let Some(export) = self.open_variant(&document, image, skipped) {
                return Some(export);
            }
            let manifests = document["manifests"].items().iter().rev();
            digests.extend(manifests.map(|it| it["digest"].clone()));
        }
        None
    }

    /// Returns `None` unless the manifest is that of the inspected variant, and the store has all its layers.
    fn open_variant(&self, manifest: &Value, image: &Value, skipped: usize) -> Option<Export> {
        let (config, settings) = self.read_json(&manifest["config"]["digest"])?;
        let ids = settings["rootfs"]["diff_ids"].items();
        let descriptors = manifest["layers"].items();
        if settings["architecture"] != image["Architecture"]
            || settings["variant"].text() != image["Variant"].text()
            || ids != image["RootFS"]["Layers"].items()
            || ids.len() != descriptors.len()
        {
            return None;
        }
        let (mut layers, mut files) = (Vec::new(), BTreeMap::new());
        for (id, descriptor) in ids.iter().zip(descriptors) {
            let hash = sha256_of(descriptor["digest"].text())?;
            let (file, mut start) = (File::open(self.0.join(hash)).ok()?, Vec::new());
            (&file).take(4).read_to_end(&mut start).ok()?;
            if layers.len() >= skipped {
                files.insert(hash.to_owned(), Arc::new(file));
            }
            let range = 0..descriptor["size"].as_u64()?;
            layers.push(Layer::new(id.text(), hash, range, &start));
        }
        let archive = Archive::new(config.into(), layers);
        Some(Export { archive, files })
    }

    /// Returns `None` if the file is missing or damaged.
    fn read_json(&self, digest: &Value) -> Option<(Vec<u8>, Value)> {
        let (hash, mut bytes) = (sha256_of(digest.text())?, Vec::new());
        let file = File::open(self.0.join(hash)).ok()?;
        file.take(MAX_JSON_BYTES).read_to_end(&mut bytes).ok()?;
        let value = serde_json::from_slice(&bytes).ok()?;
        (archive::hash(&bytes) == hash).then_some((bytes, value))
    }
}

#[cfg(test)]
mod tests;
