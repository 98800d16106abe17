//! Merges the output of all containers of a service, also of those that a deploy, a move or a failover adds later.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arpanet_core::deployment::LogLine;
use arpanet_core::runtime::{LogOptions, OutputStream};
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{missing, state, stopped};
use crate::docker::{ContainerId, ContainerIdBuf};
use crate::error::Result;
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary, Place, ServiceId};
use crate::transport::logs::LogEntry;
use crate::transport::{Node, RETRY_INTERVAL};

/// The lines that wait for a slow reader.
const QUEUED_LINES: usize = 256;

pub(super) fn open(
    inventories: &Arc<Inventories>,
    service: ServiceId,
    options: LogOptions,
) -> arpanet_core::Result<BoxStream<'static, arpanet_core::Result<LogLine>>> {
    let (lines, mut receiver) = mpsc::channel(QUEUED_LINES);
    let follower = Follower {
        inventories: Arc::clone(inventories),
        service,
        lines,
    };
    if follower.containers().is_empty() && !inventories.desired(&follower.service).exists() {
        return Err(missing(&follower.service));
    }
    inventories.site.spawn(async move {
        tokio::select! {
            () = follower.read_all(options) => {}
            () = follower.lines.closed() => {}
        }
    });
    // The caller must be able to tell the end of its node from that of the output.
    let has_stopped = inventories.site.stopped.clone();
    let end = async move { has_stopped.is_cancelled().then(|| Err(stopped())) };
    let lines = stream::poll_fn(move |context| receiver.poll_recv(context));
    Ok(lines
        .map(Ok)
        .chain(end.map(stream::iter).flatten_stream())
        .boxed())
}

struct Follower {
    inventories: Arc<Inventories>,
    service: ServiceId,
    lines: mpsc::Sender<LogLine>,
}

impl Follower {
    /// Returns the ids of the service's containers.
    fn containers(&self) -> BTreeSet<ContainerIdBuf> {
        let (nodes, removals) = (self.inventories.site.nodes(), self.inventories.removals());
        let members = nodes.containers().filter(|known| {
            state::belongs_to(known, &self.service)
                && known.place() != Place::Temporary
                && !removals.covers(*known)
        });
        members.map(|known| known.id.clone()).collect()
    }

    /// Returns the last known state of a container, unless it counts as removed.
    fn find(&self, id: &ContainerId) -> Option<(Node, ContainerSummary)> {
        let nodes = self.inventories.site.nodes();
        let (node, known) = nodes.container(id)?;
        (!self.inventories.removals().covers(known)).then(|| (node.clone(), known.clone()))
    }

    async fn read_all(&self, mut options: LogOptions) {
        let mut changes = self.inventories.site.nodes.subscribe();
        let (mut known, mut readers) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            let earlier = std::mem::replace(&mut known, self.containers());
            readers.extend(
                (&known - &earlier)
                    .into_iter()
                    .map(|id| self.read(id, options.clone())),
            );
            if !options.follow || known.is_empty() {
                return readers.collect().await;
            }
            // A later container has no old lines to skip.
            options.tail = None;
            tokio::select! {
                _ = changes.changed() => {}
                Some(()) = readers.next() => {}
            }
        }
    }

    /// With `follow`, this continues after restarts of the container, of its engine and of its node.
    async fn read(&self, id: ContainerIdBuf, mut options: LogOptions) {
        let mut has_failed = false;
        while let Some((node, known)) = self.find(&id) {
            match self.read_run(&node, &known, &mut options).await {
                Ok(()) => has_failed = false,
                // An engine reports a conflict while it removes the container.
                Err(error) if has_failed || error.is_not_found() || error.is_conflict() => {}
                Err(error) => {
                    has_failed = true;
                    let stream = OutputStream::Stderr;
                    let time = Some(SystemTime::now());
                    let text = format!("arpanet2: {error}");
                    self.send(&node, &known, LogEntry { stream, time, text })
                        .await;
                }
            }
            if !options.follow {
                return;
            }
            let is_idle =
                |(_, current): (Node, ContainerSummary)| !current.is_running && current == known;
            sleep(RETRY_INTERVAL).await;
            while self.find(&id).is_some_and(is_idle) {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Sends the output up to the end of the container's current run, and makes the options continue after that.
    async fn read_run(
        &self,
        node: &Node,
        known: &ContainerSummary,
        options: &mut LogOptions,
    ) -> Result<()> {
        let unreachable = || node.unreachable(&format!("the log of {} is", known.replica()));
        let engine = node.engine.as_ref().ok_or_else(unreachable)?;
        let (opened, mut output) = (SystemTime::now(), engine.logs(&known.id, options).await?);
        if options.tail.take().is_some() {
            options.since = Some(opened);
        }
        while let Some(entry) = output.next().await? {
            options.since =
                (entry.time.map(|time| time + Duration::from_nanos(1))).or(options.since);
            self.send(node, known, entry).await;
        }
        Ok(())
    }

    async fn send(&self, node: &Node, known: &ContainerSummary, entry: LogEntry) {
        let line = entry.into_line(known.replica(), node.address);
        let _ = self.lines.send(line).await;
    }
}
