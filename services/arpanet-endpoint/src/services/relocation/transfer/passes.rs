//! The source's part of the copy: passes while the containers run, and a last one after their stop.

use std::collections::BTreeMap;
use std::future::pending;

use super::ReceivePasses;
use crate::error::Result;
use crate::model::{Capability, Transfer};
use crate::transport::{BodySender, Engine, Reporter, Reports, Site, response};
use crate::volumes::content::delta::{BlockSize, Sender};
use crate::volumes::disk::LocalVolume;
use crate::volumes::{Usage, pipe};

/// A pass of at most this size is so short that a further one would not shorten the stop.
const SHORT_PASS_BYTES: u64 = 16 << 20;

/// The memory that each node needs for each file, with a margin.
const MEMORY_BYTES_PER_FILE: u64 = 1 << 10;
/// The passes may use an eighth of a host's memory.
const MEMORY_DIVISOR: u64 = 8;

/// Whether the target knows passes, and both hosts have the memory for the state of this number of files.
async fn are_possible(site: &Site, target: &Engine, files: u64) -> Result<bool> {
    for engine in [&site.local, target] {
        let memory = engine.get("/info").await?["MemTotal"].as_u64();
        if memory.is_some_and(|bytes| files * MEMORY_BYTES_PER_FILE > bytes / MEMORY_DIVISOR) {
            return Ok(false);
        }
    }
    Ok(target.capability >= Capability::OPERATIONS)
}

/// The open request for the copies of a transfer. If it is dropped before [its end](Self::finish), the target removes them.
pub(super) struct Passes<'a> {
    site: &'a Site,
    client: &'a Reporter,
    body: BodySender,
    reports: Reports,
    senders: BTreeMap<String, Sender>,
    usages: BTreeMap<String, Usage>,
}

impl<'a> Passes<'a> {
    /// Copies the volumes while their containers run, until the passes are short or no longer shrink.
    ///
    /// Returns `None` if the transfer needs a [whole copy](super::whole_copy).
    pub(super) async fn catch_up(
        site: &'a Site,
        target: &Engine,
        transfer: &Transfer,
        usages: &BTreeMap<String, Usage>,
        client: &'a Reporter,
    ) -> Result<Option<Self>> {
        let total = |field: fn(&Usage) -> u64| usages.values().map(field).sum::<u64>();
        let (bytes, files) = (total(|usage| usage.bytes), total(|usage| usage.files));
        if !are_possible(site, target, files).await? {
            return Ok(None);
        }
        let (names, (body, stream)) = (transfer.volumes.iter().cloned(), response::streamed_body());
        let call = ReceivePasses::with(
            &transfer.id,
            transfer.from,
            Vec::from_iter(names.clone()),
            bytes,
            stream,
        );
        let block = BlockSize::for_volumes(bytes);
        let mut passes = Self {
            site,
            client,
            body,
            reports: target.reports(call).await?,
            senders: names.map(|name| (name, Sender::new(block))).collect(),
            usages: BTreeMap::new(),
        };
        let mut previous = u64::MAX;
        loop {
            let sent = passes.send(false).await?;
            if sent <= SHORT_PASS_BYTES || sent > previous / 4 * 3 {
                return Ok(Some(passes));
            }
            previous = sent;
        }
    }

    /// Sends the last pass. Returns the state of each volume that its verified copy has.
    pub(super) async fn finish(mut self) -> Result<BTreeMap<String, Usage>> {
        self.send(true).await?;
        Ok(self.usages)
    }

    /// Sends a pass of each volume, and returns their bytes when the target has verified and synced them.
    async fn send(&mut self, is_last: bool) -> Result<u64> {
        let mut total = 0;
        for (name, mut sender) in std::mem::take(&mut self.senders) {
            let volume = LocalVolume::open(self.site, &name).await?;
            let (path, body, client) = (volume.path.clone(), &self.body, self.client);
            let send = async {
                let sent = pipe::send(body, move |output| {
                    let summary = sender.pass(&path, is_last, output)?;
                    Ok((sender, summary))
                });
                match sent.await {
                    // The reply has the cause.
                    Err(_) if body.is_closed() => pending().await,
                    sent => sent.map_err(|error| volume.failed("read", &error)),
                }
            };
            let confirm = self.reports.result::<()>(|bytes| client.progress(bytes));
            let ((sender, (usage, bytes)), ()) = tokio::try_join!(send, confirm)?;
            tracing::debug!(volume = name, bytes, is_last, "has sent a pass");
            total += bytes;
            self.usages.insert(name.clone(), usage);
            self.senders.insert(name, sender);
        }
        Ok(total)
    }
}
