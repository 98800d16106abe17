//! Reads an image from the files of the engine's image store, so that a copy needs no `docker save`.
//!
//! These files are not an official interface. All content is therefore checked against the chain of
//! digests that starts at the image's id. After any failure, the engine exports the image instead.

mod containerd;
mod overlay2;

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;

use super::ImageCatalog;
use super::archive::{self, MAX_JSON_BYTES, sha256_of};
use super::export::Export;
use crate::docker::Json;

pub(super) use self::overlay2::UnpackedLayer;

/// The value of `driver-type` in the status of an engine with the containerd store.
const CONTAINERD_DRIVER_TYPE: &str = "io.containerd.snapshotter.v1";

/// Returns the layers of an inspected image, except for its lowest ones. Returns `None` if the engine must export it.
pub(super) async fn read(catalog: &ImageCatalog, image: &Value, skipped: usize) -> Option<Export> {
    let info = catalog.site.local.get("/info").await.ok()?;
    let found = read_below(catalog.site.host.root().await?, &info, image, skipped).await;
    let id = image["Id"].text();
    let log = |error: &io::Error| tracing::info!(%error, id, "a copy exports the whole image");
    found.inspect_err(log).ok()
}

/// Reads an image and verifies its layers. `root` is the path at which this process sees the
/// engine's `/`. `info` is the engine's response to `/info`.
async fn read_below(
    root: PathBuf,
    info: &Value,
    image: &Value,
    skipped: usize,
) -> io::Result<Export> {
    let is_containerd = is_containerd(info);
    let data_root = root.join(info["DockerRootDir"].text().trim_start_matches('/'));
    let image = image.clone();
    let find = move || match is_containerd {
        true => containerd::find(&root, &data_root, &image, skipped),
        false => overlay2::find(&data_root, &image),
    };
    let missing = || io::Error::other("no known directory of the engine has all its files");
    let export = spawn_blocking(find).await?.ok_or_else(missing)?;
    for layer in export.archive.layers.iter().skip(skipped) {
        let (mut hasher, mut chunks) = (Sha256::new(), export.chunks(layer));
        while let Some(chunk) = chunks.recv().await {
            hasher.update(chunk?);
        }
        if hex::encode(hasher.finalize()) != layer.hash {
            let message = format!("the files of the layer {} have another digest", layer.hash);
            return Err(io::Error::other(message));
        }
    }
    Ok(export)
}

/// Reads a file that is named by its digest. Returns `None` if it is missing or damaged.
fn read_json(directory: &Path, digest: &Value) -> Option<(Vec<u8>, Value)> {
    let (hash, mut bytes) = (sha256_of(digest.text())?, Vec::new());
    let file = File::open(directory.join(hash)).ok()?;
    file.take(MAX_JSON_BYTES).read_to_end(&mut bytes).ok()?;
    let value = serde_json::from_slice(&bytes).ok()?;
    (archive::hash(&bytes) == hash).then_some((bytes, value))
}

/// Whether an engine with this description has the containerd store.
pub(super) fn is_containerd(info: &Value) -> bool {
    let mut status = info["DriverStatus"].items().iter();
    status.any(|pair| pair[1] == CONTAINERD_DRIVER_TYPE)
}
#[cfg(test)]
mod tests;
