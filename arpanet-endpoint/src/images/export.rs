//! The files of an image that is sent. The output of `docker save` is shared by all targets, and kept briefly for further ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use bytes::Bytes;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::archive::Archive;
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::request::ApiRequest;
use crate::shared::SharedByName;

const CHUNK_BYTES: usize = 256 << 10;
/// Parts of the engine's response that wait for the disk. Each has about 32 KiB.
const QUEUED_FRAMES: usize = 32;
/// The time after a copy in which a further one uses the same export. Compose creates dependent services one after another.
const KEEP_TIMEOUT: Duration = Duration::from_secs(60);
/// With less free disk space, an export is deleted when its copies end.
const MIN_FREE_BYTES: u64 = 1 << 30;
const KEEP_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// An image, with open files for its layers.
#[derive(Debug)]
pub(super) struct Export {
    pub(super) archive: Archive,
    /// The files by the hashes of their layers. Layers that the target has can be missing.
    pub(super) files: BTreeMap<String, Arc<File>>,
}

impl Export {
    /// Stores the response to `docker save`. Its manifest comes last, so it cannot be filtered as a stream.
    ///
    /// The file has no name, so the kernel also deletes it after a crash.
    pub(super) async fn save(context: &Context, request: ApiRequest) -> ApiResult<Self> {
        let (local, directory) = (&context.local, &context.config.state_dir);
        let mut body = local.call(request).await?.into_body();
        let (sender, mut queue) = mpsc::channel::<io::Result<Bytes>>(QUEUED_FRAMES);
        let path = directory.clone();
        let write = spawn_blocking(move || {
            let (mut file, mut frames) = (tempfile::tempfile_in(path)?, Vec::new());
            while queue.blocking_recv_many(&mut frames, QUEUED_FRAMES) > 0 {
                frames.drain(..).try_for_each(|it| file.write_all(&it?))?;
            }
            let (archive, file) = (Archive::read(&file)?, Arc::new(file));
            let hashes = archive.layers.iter().map(|layer| layer.hash.clone());
            let files = hashes.map(|hash| (hash, Arc::clone(&file))).collect();
            Ok(Self { archive, files })
        });
        let stored = async move {
            while let Some(frame) = body.frame().await {
                let bytes = frame.map(|it| it.into_data().unwrap_or_default());
                if sender.send(bytes).await.is_err() {
                    break;
                }
            }
            drop(sender);
            write.await?
        };
        stored.await.map_err(|error: io::Error| {
            let message = format!("the export into {} failed: {error}", directory.display());
            ApiError::internal(message).on_node(&local.name)
        })
    }

    /// Removes the first bytes from a range of a layer's file, and returns them. Returns `None` if the range is empty.
    pub(super) async fn next_chunk(
        &self,
        hash: &str,
        range: &mut Range<u64>,
    ) -> io::Result<Option<Bytes>> {
        if range.is_empty() {
            return Ok(None);
        }
        let file = Arc::clone(self.files.get(hash).ok_or(io::ErrorKind::NotFound)?);
        let rest = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        let (offset, mut chunk) = (range.start, vec![0; rest.min(CHUNK_BYTES)]);
        range.start += chunk.len() as u64;
        let read = move || file.read_exact_at(&mut chunk, offset).map(|()| chunk);
        Ok(Some(spawn_blocking(read).await??.into()))
    }

    fn has_free_space(&self) -> bool {
        let file = self.files.values().next();
        let disk = file.and_then(|file| rustix::fs::fstatvfs(file).ok());
        disk.is_some_and(|it| it.f_bavail.saturating_mul(it.f_frsize) >= MIN_FREE_BYTES)
    }
}

/// The output of `docker save` for one variant of an image.
#[derive(Debug, Default)]
pub(super) struct SharedExport {
    pub(super) export: OnceCell<Export>,
    /// The nodes that have loaded the image.
    pub(super) receivers: Mutex<BTreeSet<NodeAddr>>,
}

impl SharedExport {
    /// Keeps the export after a copy, while one of the `other_nodes` can still need it.
    pub(super) async fn keep(self: Arc<Self>, other_nodes: impl Fn() -> BTreeSet<NodeAddr>) {
        let started = Instant::now();
        while started.elapsed() < KEEP_TIMEOUT
            && self.export.get().is_some_and(Export::has_free_space)
            && !other_nodes().is_subset(&self.receivers.lock())
        {
            sleep(KEEP_CHECK_INTERVAL).await;
        }
        // The deletion of a large file blocks.
        spawn_blocking(move || drop(self));
    }
}

/// The exports that are in use or kept.
#[derive(Debug, Default)]
pub(super) struct Exports(SharedByName<SharedExport>);

impl Exports {
    pub(super) fn get(&self, local_id: &str, architecture: &str) -> Arc<SharedExport> {
        self.0.get(&format!("{local_id} {architecture}"))
    }

    /// Whether a copy of this variant is running, or its export is kept.
    pub(super) fn contains(&self, local_id: &str, architecture: &str) -> bool {
        Arc::strong_count(&self.get(local_id, architecture)) > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_export_ends_after_a_minute_or_with_its_last_receiver() {
        let (exports, node) = (Exports::default(), "0.2".parse().unwrap());
        for (receivers, expected) in [(vec![], KEEP_TIMEOUT), (vec![node], Duration::ZERO)] {
            let (shared, started) = (exports.get("id", "amd64"), Instant::now());
            let export = Export {
                archive: Archive::new(Bytes::new(), Vec::new()),
                files: [(String::new(), tempfile::tempfile().unwrap().into())].into(),
            };
            shared.export.set(export).unwrap();
            shared.receivers.lock().extend(receivers);
            assert!(exports.contains("id", "amd64") && !exports.contains("id", "arm64"));
            shared.keep(|| [node].into()).await;
            assert_eq!(started.elapsed(), expected);
            // The paused clock waits for blocking tasks.
            sleep(KEEP_CHECK_INTERVAL).await;
            assert!(!exports.contains("id", "amd64"));
        }
    }
}
