//! Provides the files of an image that is being sent. All targets share one output of `docker
//! save`, which is kept briefly for further targets.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufWriter, Write};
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

use super::ImageCatalog;
use super::archive::{Archive, Layer};
use super::store::UnpackedLayer;
use crate::error::{Error, Result};
use crate::transport::{PartWriter, Request, SharedByName};

const CHUNK_BYTES: usize = 256 << 10;
/// The maximum number of frames of the engine's response that wait to be written to disk. A frame
/// has about 32 KiB.
const QUEUED_FRAMES: usize = 32;
/// The time for which an export is kept after a copy. Compose creates dependent services one after
/// another, so further copies often follow.
const KEEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The free disk space that is required to keep an export. With less space, the export is deleted
/// as soon as its copies end.
const MIN_FREE_BYTES: u64 = 1 << 30;
const KEEP_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The location of a layer's bytes.
#[derive(Debug, Clone)]
pub(super) enum LayerSource {
    /// A file that contains the bytes at [`Layer::range`].
    File(Arc<File>),
    Unpacked(UnpackedLayer),
}

impl LayerSource {
    fn write(&self, mut range: Range<u64>, output: &mut impl Write) -> io::Result<()> {
        match self {
            Self::Unpacked(layer) => layer.write(output)?,
            Self::File(file) => {
                let mut buffer = vec![0; CHUNK_BYTES];
                while !range.is_empty() {
                    let rest = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
                    let chunk = &mut buffer[..rest.min(CHUNK_BYTES)];
                    file.read_exact_at(chunk, range.start)?;
                    output.write_all(chunk)?;
                    range.start += chunk.len() as u64;
                }
            }
        }
        output.flush()
    }
}

/// An image that can be sent.
#[derive(Debug)]
pub(super) struct Export {
    pub(super) archive: Archive,
    /// The sources by the hashes of their layers. Layers that the target has can be missing.
    pub(super) sources: BTreeMap<String, LayerSource>,
}

impl Export {
    /// Stores the output of `docker save` in a temporary file. The manifest comes last in that
    /// output, so layers cannot be filtered while streaming.
    ///
    /// The file has no name, so the kernel also deletes it after a crash.
    pub(super) async fn save(catalog: &ImageCatalog, request: Request) -> Result<Self> {
        let (local, directory) = (&catalog.site.local, &catalog.site.config.state_dir);
        let mut body = local.call(request).await?.into_body();
        let (sender, mut queue) = mpsc::channel::<io::Result<Bytes>>(QUEUED_FRAMES);
        let path = directory.clone();
        let write = spawn_blocking(move || {
            let (mut file, mut frames) = (tempfile::tempfile_in(path)?, Vec::new());
            while queue.blocking_recv_many(&mut frames, QUEUED_FRAMES) > 0 {
                for frame in frames.drain(..) {
                    file.write_all(&frame?)?;
                }
            }
            let (archive, file) = (Archive::read(&file)?, LayerSource::File(Arc::new(file)));
            let hashes = archive.layers.iter().map(|layer| layer.hash.clone());
            let sources = hashes.map(|hash| (hash, file.clone())).collect();
            Ok(Self { archive, sources })
        });
        let stored = async move {
            while let Some(frame) = body.frame().await {
                let bytes = frame.map(|frame| frame.into_data().unwrap_or_default());
                if sender.send(bytes).await.is_err() {
                    break;
                }
            }
            drop(sender);
            write.await?
        };
        stored.await.map_err(|error: io::Error| {
            let message = format!("the export into {} failed: {error}", directory.display());
            Error::internal(message).on_node(&local.name)
        })
    }

    /// Reads a layer in a thread, which ends when the receiver is dropped.
    pub(super) fn chunks(&self, layer: &Layer) -> mpsc::Receiver<io::Result<Bytes>> {
        let (sender, chunks) = mpsc::channel(1);
        let (source, range) = (self.sources.get(&layer.hash).cloned(), layer.range.clone());
        spawn_blocking(move || {
            let parts = sender.clone();
            let send = move |part| parts.blocking_send(Ok(part)).map_err(io::Error::other);
            let mut output = BufWriter::with_capacity(CHUNK_BYTES, PartWriter(Box::new(send)));
            let source = source.ok_or_else(|| io::ErrorKind::NotFound.into());
            if let Err(error) = source.and_then(|source| source.write(range, &mut output)) {
                let _ = sender.blocking_send(Err(error));
            }
        });
        chunks
    }

    fn has_free_space(&self) -> bool {
        let Some(LayerSource::File(file)) = self.sources.values().next() else {
            return false;
        };
        let disk = rustix::fs::fstatvfs(file);
        disk.is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= MIN_FREE_BYTES)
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
            let file = LayerSource::File(tempfile::tempfile().unwrap().into());
            let export = Export {
                archive: Archive::new(Bytes::new(), Vec::new()),
                sources: [(String::new(), file)].into(),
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
