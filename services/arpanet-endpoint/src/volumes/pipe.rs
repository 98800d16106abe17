//! Connects a body to a function that blocks, in a thread of its own.
//!
//! In a simulation, a blocking thread of the runtime stops the clock while it waits for the
//! network. With a separate thread, the runtime's threads wait only for the disk.
//! `SyncIoBridge` of `tokio-util` is not used, because the clock would then advance while the thread works.

use std::io::{self, BufRead, BufWriter, Read};
use std::sync::mpsc::{Receiver, TrySendError, sync_channel};
use std::thread::{Builder, JoinHandle};

use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use tokio::task::spawn_blocking;

use super::content::CHUNK_BYTES;
use crate::transport::{Body, BodySender, PartWriter};

/// Parts of a body that wait for the other thread.
const QUEUED_PARTS: usize = 4;

async fn join<T: Send + 'static>(thread: JoinHandle<io::Result<T>>) -> io::Result<T> {
    let result = spawn_blocking(move || thread.join()).await?;
    result.unwrap_or_else(|_| Err(io::Error::other("a thread has failed")))
}

/// Sends the output of `write` as a body. If this future is cancelled, the next write of that
/// function fails.
pub(crate) async fn send<T: Send + 'static>(
    sender: &BodySender,
    write: impl FnOnce(&mut BufWriter<PartWriter>) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (output, mut parts) = sync_channel(QUEUED_PARTS);
    let send = move |part| output.send(part).map_err(io::Error::other);
    let mut output = BufWriter::with_capacity(CHUNK_BYTES, PartWriter(Box::new(send)));
    let thread = Builder::new().spawn(move || write(&mut output))?;
    loop {
        let mut part = parts.try_recv().ok();
        if part.is_none() {
            (part, parts) = spawn_blocking(move || (parts.recv().ok(), parts)).await?;
        }
        let Some(part) = part else { break };
        sender.send(Ok(part)).await.map_err(io::Error::other)?;
    }
    join(thread).await
}

/// Passes a body to `read`, and the size of each part to `report`. If this future is cancelled, the
/// input of `read` ends.
pub(super) async fn receive(
    body: &mut Body,
    mut report: impl FnMut(usize),
    read: impl FnOnce(PartReader) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let (input, parts) = sync_channel(QUEUED_PARTS);
    let current = Bytes::new();
    let thread = Builder::new().spawn(move || read(PartReader { parts, current }))?;
    let mut rest = Bytes::new();
    loop {
        let part = next_part(body, &mut rest).await;
        report(part.as_ref().map_or(0, Bytes::len));
        let is_last = !part.as_ref().is_ok_and(|part| part.len() == CHUNK_BYTES);
        let input = input.clone();
        let is_sent = match input.try_send(part) {
            Err(TrySendError::Full(part)) => {
                spawn_blocking(move || input.send(part).is_ok()).await?
            }
            result => result.is_ok(),
        };
        if is_last || !is_sent {
            break;
        }
    }
    drop(input);
    join(thread).await
}

/// Joins the small frames of TLS into a part of [`CHUNK_BYTES`]. Only the last part is shorter.
/// `rest` has the bytes of the last frame that did not fit.
async fn next_part(body: &mut Body, rest: &mut Bytes) -> io::Result<Bytes> {
    let mut part = Vec::with_capacity(CHUNK_BYTES);
    loop {
        part.extend_from_slice(&rest.split_to(rest.len().min(CHUNK_BYTES - part.len())));
        if part.len() == CHUNK_BYTES {
            return Ok(part.into());
        }
        match body.frame().await {
            Some(frame) => *rest = frame?.into_data().unwrap_or_default(),
            None => return Ok(part.into()),
        }
    }
}

/// The reader of a body in the blocking thread.
pub(super) struct PartReader {
    parts: Receiver<io::Result<Bytes>>,
    /// The unread bytes of the current part.
    current: Bytes,
}

impl BufRead for PartReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.current.is_empty()
            && let Ok(part) = self.parts.recv()
        {
            self.current = part.map_err(|_| io::Error::other("its sender has failed"))?;
        }
        Ok(&self.current)
    }

    fn consume(&mut self, count: usize) {
        self.current.advance(count);
    }
}

impl Read for PartReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}
