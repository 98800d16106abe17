//! The target's part of the copy. A staging volume counts as a copy only after its last pass.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use http_body_util::BodyExt;
use rustix::fs::syncfs;
use tokio::io::AsyncRead;
use tokio::time::{sleep, timeout};
use tokio_util::io::StreamReader;

use super::{ReceivePasses, mismatch, target};
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::transport::{LocalLock, Reporter, Streamed};
use crate::volumes::archive::LINGER_TIME;
use crate::volumes::content::delta::{BlockSize, Outcome, Receiver, read_batch};
use crate::volumes::disk::{self, LocalVolume, Staging};

/// The reports also reveal a connection that the source has lost.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Handles [`ReceivePasses`].
pub(crate) fn receive(inventories: &Arc<Inventories>, request: ReceivePasses) -> Streamed {
    let ((client, reply), shared) = (Reporter::new(), Arc::clone(inventories));
    inventories.site.spawn(async move {
        let ReceivePasses { id, node, volume, bytes, passes } = request;
        let (site, received) = (&shared.site, AtomicU64::new(0));
        let mut input = StreamReader::new(passes.into_data_stream());
        let mut incomplete = BTreeSet::from_iter(volume.iter().cloned());
        let lock = site.lock_locally(LocalLock::Transfer(&id)).await;
        let stage = async {
            let (mut turns, block) = (VecDeque::new(), BlockSize::for_volumes(bytes));
            for name in &volume {
                let staging = Staging::new(node, &id, name).open(&shared).await?;
                // A sync reports each failed write since its descriptor was opened. A later one misses those that other programs have seen.
                let descriptor = staging.access("store", |path| File::open(path)).await?;
                turns.push_back((name, staging, descriptor, Receiver::new(block)));
            }
            while let Some((name, staging, descriptor, receiver)) = turns.pop_front() {
                let pass = receive_pass(&staging, receiver, &mut input, &received);
                let (receiver, outcome) = staging.write_back_during(pass).await?;
                let sync = move |_: &Path| Ok(syncfs(&descriptor).map(|()| descriptor)?);
                let descriptor = staging.access("store", sync).await?;
                match outcome {
                    Outcome::Different => return Err(mismatch(name, &site.local.name)),
                    Outcome::Equal => turns.push_back((name, staging, descriptor, receiver)),
                    Outcome::Complete => {
                        target::mark_verified(&staging, &id).await?;
                        incomplete.remove(name);
                    }
                }
                client.end(Ok(())).await;
            }
            Ok(())
        };
        let watch_source = async {
            let down = site.nodes().live_engine(node)?.down.clone();
            loop {
                tokio::select! {
                    () = down.cancelled() => return Err(interrupted()),
                    () = client.closed() => return Err(interrupted()),
                    () = sleep(PROGRESS_INTERVAL) => client.progress(received.load(Ordering::Relaxed)),
                }
            }
        };
        let result = tokio::select! {
            result = stage => result,
            result = watch_source => result,
        };
        if result.is_err() {
            let _ = disk::discard_staged(&shared, &incomplete, node, &id).await;
            let _ = timeout(LINGER_TIME, client.end(result)).await;
        }
        drop(lock);
        let _ = timeout(LINGER_TIME, input.into_inner().count()).await;
    });
    reply
}

fn interrupted() -> Error {
    Error::unavailable("the connection between both nodes was interrupted")
}

async fn receive_pass(
    staging: &LocalVolume<'_>,
    mut receiver: Receiver,
    input: &mut (impl AsyncRead + Unpin),
    received: &AtomicU64,
) -> Result<(Receiver, Outcome)> {
    loop {
        let batch = read_batch(input).await.map_err(|_| interrupted())?;
        received.fetch_add(batch.len() as u64, Ordering::Relaxed);
        let apply = move |path: &Path| Ok((receiver.apply(path, &batch)?, receiver));
        match staging.access("fill", apply).await? {
            (Some(outcome), receiver) => return Ok((receiver, outcome)),
            (None, returned) => receiver = returned,
        }
    }
}
