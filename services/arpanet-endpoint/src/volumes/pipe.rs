//! Connects a body to a function that blocks, in a thread of its own.
//!
//! The runtime's threads then wait only for the disk. Waiting for the network there would stop the clock of a simulation.

use std::io::{self, BufRead, BufWriter, Read, Write};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::{Builder, JoinHandle};

use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use tokio::task::spawn_blocking;

use super::content::CHUNK_BYTES;
use crate::response::{Body, BodySender};

/// Parts of a body that wait for the other thread.
const QUEUED_PARTS: usize = 4;

async fn join(thread: JoinHandle<io::Result<()>>) -> io::Result<()> {
    let result = spawn_blocking(move || thread.join()).await?;
    result.unwrap_or_else(|_| Err(io::Error::other("a thread has failed")))
}

/// Sends the output of a function. After a cancellation, its next write fails.
pub(super) async fn send(
    sender: &BodySender,
    write: impl FnOnce(&mut BufWriter<PartWriter>) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let (output, mut parts) = sync_channel(QUEUED_PARTS);
    let thread = Builder::new().spawn(move || {
        write(&mut BufWriter::with_capacity(
            CHUNK_BYTES,
            PartWriter(output),
        ))
    })?;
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

/// Passes a body to a function, and the size of each part to `report`. After a cancellation, its input ends.
pub(super) async fn receive(
    body: &mut Body,
    mut report: impl FnMut(usize),
    read: impl FnOnce(PartReader) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let (input, parts) = sync_channel(QUEUED_PARTS);
    let thread = Builder::new().spawn(move || read(PartReader(parts, Bytes::new())))?;
    let mut rest = Bytes::new();
    loop {
        let part = next_part(body, &mut rest).await;
        report(part.as_ref().map_or(0, Bytes::len));
        let (is_last, input) = (
            !part.as_ref().is_ok_and(|it| it.len() == CHUNK_BYTES),
            input.clone(),
        );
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

/// Joins the small frames of TLS. `rest` has the bytes of the last frame that did not fit. Only the last part is shorter.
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

pub(super) struct PartWriter(SyncSender<Bytes>);

impl Write for PartWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.send(Bytes::copy_from_slice(bytes));
        sent.map(|()| bytes.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The parts of a body, and the rest of the current one.
pub(super) struct PartReader(Receiver<io::Result<Bytes>>, Bytes);

impl BufRead for PartReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.1.is_empty()
            && let Ok(part) = self.0.recv()
        {
            self.1 = part.map_err(|_| io::Error::other("its sender has failed"))?;
        }
        Ok(&self.1)
    }

    fn consume(&mut self, count: usize) {
        self.1.advance(count);
    }
}

impl Read for PartReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}
