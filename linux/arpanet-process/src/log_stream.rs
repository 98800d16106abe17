//! Streams a container's output to a caller, while the shim writes it.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use arpanet_core::runtime::{LogOptions, Output};
use arpanet_core::task::spawn_boxed;
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::container::ManagedContainer;
use crate::log_file::{LogChunk, LogFileReader};
use crate::shim_client;
use crate::wire::{Frame, ShimRequest, receive};

/// Maximum number of queued chunks for a slow reader.
const QUEUE_LENGTH: usize = 64;

/// Starts a task that sends the output to the returned receiver.
pub(crate) fn stream_log(
    container: Arc<ManagedContainer>,
    options: LogOptions,
) -> mpsc::Receiver<Output> {
    let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
    spawn_boxed(async move {
        let result = if options.follow {
            follow_log(&container, &options, &sender).await
        } else {
            LogPosition::Start(options)
                .send_new_output(&container, &sender)
                .await
                .map(drop)
        };
        if let Err(error) = result {
            tracing::warn!(container = %container.name, %error, "cannot read the log of a container");
        }
    });
    receiver
}

/// Sends new output until the container is removed or the receiver is dropped.
async fn follow_log(
    container: &Arc<ManagedContainer>,
    options: &LogOptions,
    sender: &mpsc::Sender<Output>,
) -> io::Result<()> {
    let mut removal = container.subscribe_removal();
    let mut statuses = container.subscribe_status();
    let mut position = LogPosition::Start(options.clone());
    loop {
        statuses.borrow_and_update();
        // Subscribe before reading, so that no output is missed in between.
        let appends = shim_client::subscribe(&container.state_dir, &ShimRequest::WatchLog).await;
        position = position.send_new_output(container, sender).await?;
        if let Ok(Some(mut appends)) = appends {
            loop {
                let has_more = tokio::select! {
                    frame = receive(&mut appends) => matches!(frame, Ok(Some(Frame::LogAppended))),
                    _ = removal.wait_for(|removed| *removed) => false,
                    () = sender.closed() => return Ok(()),
                };
                position = position.send_new_output(container, sender).await?;
                if !has_more {
                    break;
                }
            }
        }
        if *removal.borrow() {
            return Ok(());
        }
        tokio::select! {
            changed = statuses.changed() => if changed.is_err() {
                return Ok(());
            },
            _ = removal.wait_for(|removed| *removed) => return Ok(()),
            () = sender.closed() => return Ok(()),
        }
    }
}

/// Position of a reader in the log.
enum LogPosition {
    Start(LogOptions),
    Reading(LogFileReader),
}

impl LogPosition {
    /// Sends all output that was written since the last call.
    async fn send_new_output(
        self,
        container: &Arc<ManagedContainer>,
        sender: &mpsc::Sender<Output>,
    ) -> io::Result<Self> {
        let (path, sender) = (container.state_dir.log_path(), sender.clone());
        let read = move || {
            let mut reader = match self {
                Self::Reading(reader) => reader,
                Self::Start(options) => {
                    let Some((reader, first)) = seek_to_start(&path, &options)? else {
                        return Ok(Self::Start(options));
                    };
                    if let Some(first) = first {
                        // If the receiver was dropped, the next call returns an error.
                        let _ = sender.blocking_send(first);
                    }
                    reader
                }
            };
            while let Some(chunk) = reader.next()? {
                if sender.blocking_send(chunk.output).is_err() {
                    break;
                }
            }
            Ok(Self::Reading(reader))
        };
        spawn_blocking(read).await.map_err(io::Error::other)?
    }
}

/// Opens a reader after the first requested output, and returns it with that output. Returns `None` if no output was ever written.
fn seek_to_start(
    path: &Path,
    options: &LogOptions,
) -> io::Result<Option<(LogFileReader, Option<Output>)>> {
    let (Some(mut reader), Some(mut scanner)) =
        (LogFileReader::open(path)?, LogFileReader::open(path)?)
    else {
        return Ok(None);
    };
    // Chunks are ordered by time.
    let since = options.since.unwrap_or(SystemTime::UNIX_EPOCH);
    let is_recent = |chunk: &LogChunk| chunk.time >= since;
    let Some(tail) = options.tail else {
        let mut first = reader.next()?;
        while first.as_ref().is_some_and(|chunk| !is_recent(chunk)) {
            first = reader.next()?;
        }
        return Ok(Some((reader, first.map(|chunk| chunk.output))));
    };
    // Count chunks and lines first, to know how many of them to skip.
    let mut old_chunks = 0;
    let mut recent_chunks = 0;
    let mut lines = 0;
    let mut ends_within_line = false;
    while let Some(chunk) = scanner.next()? {
        if recent_chunks == 0 && !is_recent(&chunk) {
            old_chunks += 1;
            continue;
        }
        recent_chunks += 1;
        lines += newline_positions(&chunk.output.bytes).count();
        ends_within_line = chunk.output.bytes.last().is_some_and(|byte| *byte != b'\n');
    }
    let skipped_chunks = if tail == 0 {
        old_chunks + recent_chunks
    } else {
        old_chunks
    };
    for _ in 0..skipped_chunks {
        reader.next()?;
    }
    let mut skipped_lines = match tail {
        0 => 0,
        tail => (lines + usize::from(ends_within_line)).saturating_sub(tail),
    };
    while skipped_lines > 0 {
        let Some(chunk) = reader.next()? else {
            break;
        };
        let Some(newline) = newline_positions(&chunk.output.bytes).nth(skipped_lines - 1) else {
            skipped_lines -= newline_positions(&chunk.output.bytes).count();
            continue;
        };
        let rest: Bytes = chunk.output.bytes.slice(newline + 1..);
        let first = (!rest.is_empty()).then(|| Output::new(chunk.output.stream, rest));
        return Ok(Some((reader, first)));
    }
    Ok(Some((reader, None)))
}

fn newline_positions(bytes: &Bytes) -> impl Iterator<Item = usize> {
    let positions = bytes.iter().enumerate();
    positions.filter_map(|(position, byte)| (*byte == b'\n').then_some(position))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use arpanet_core::runtime::OutputStream;

    use super::*;
    use crate::log_file::LogFileWriter;

    /// Writes one chunk per second, and returns the output that the options select.
    fn read(chunks: &[&str], options: &LogOptions) -> String {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let mut writer = LogFileWriter::open(&path, 1 << 20).unwrap();
        for (second, chunk) in (0..).zip(chunks) {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            writer.append(OutputStream::Stdout, chunk.as_bytes(), time);
        }
        let (mut reader, first) = seek_to_start(&path, options).unwrap().unwrap();
        let rest = std::iter::from_fn(|| reader.next().unwrap()).map(|chunk| chunk.output);
        let outputs = first.into_iter().chain(rest);
        outputs
            .map(|output| String::from_utf8(output.bytes.to_vec()).unwrap())
            .collect()
    }

    #[test]
    fn returns_the_last_lines_across_chunks() {
        let tail = |chunks: &[&str], lines| read(chunks, &LogOptions::all().tail(lines));
        assert_eq!(tail(&["1\n2\n3\n"], 2), "2\n3\n");
        assert_eq!(tail(&["1\n", "2\n", "3\n"], 2), "2\n3\n");
        assert_eq!(tail(&["1\n2", "2\n3"], 2), "22\n3");
        assert_eq!(tail(&["1\n2\n", "3"], 1), "3");
        assert_eq!(tail(&["1\n2"], 9), "1\n2");
        assert_eq!(tail(&["1\n2\n3"], 0), "");
        assert_eq!(tail(&[], 3), "");
    }

    #[test]
    fn returns_output_since_a_time() {
        let since =
            |second| LogOptions::all().since(SystemTime::UNIX_EPOCH + Duration::from_secs(second));
        let chunks = ["0\n", "1\n", "2\n"];
        assert_eq!(read(&chunks, &since(0)), "0\n1\n2\n");
        assert_eq!(read(&chunks, &since(1)), "1\n2\n");
        assert_eq!(read(&chunks, &since(3)), "");
        assert_eq!(read(&chunks, &since(1).tail(1)), "2\n");
        assert_eq!(read(&chunks, &since(1).tail(5)), "1\n2\n");
    }
}
