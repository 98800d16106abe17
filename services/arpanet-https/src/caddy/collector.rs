//! Moves the requests from the access logs of this node's replicas to the node's disk.
//!
//! Caddy never waits for the agent. The agent turns the lines that it has stored into a hole of the file.
//! That frees their memory, and shows the next agent where to continue.

use std::collections::btree_map::{BTreeMap, Entry};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arpanet_core::blocking::run_blocking;
use arpanet_core::{Error, ErrorKind, Result};
use rustix::fs::{FallocateFlags, Mode, OFlags, SeekFrom, fallocate, openat, seek};
use rustix::io::Errno;
use tokio::time::sleep;

use super::log::{self, FILE, FULL_FILE_PREFIX, FULL_FILES};
use super::shared_memory::SharedMemory;
use crate::changes::Changes;
use crate::context::Context;

const INTERVAL: Duration = Duration::from_secs(1);
const BATCH_BYTES: usize = 256 << 10;

/// Runs until it is cancelled.
pub(crate) async fn run(context: Arc<Context>) {
    let (mut directories, mut was_failing) = (BTreeMap::new(), false);
    let mut changes = Changes::new(&context);
    loop {
        if directories.is_empty() {
            let has_replica = || !context.local_replicas().is_empty();
            changes.wait_until(INTERVAL, has_replica).await;
        }
        let mut failure = None;
        for name in context.local_replicas() {
            if let Entry::Vacant(entry) = directories.entry(name) {
                match SharedMemory::open(&context, entry.key()).await {
                    Ok(directory) => _ = entry.insert(directory),
                    // A deploy has just renamed it.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(error) => failure = Some(error),
                }
            }
        }
        // A replica that has ended still has its last requests.
        for (name, directory) in std::mem::take(&mut directories) {
            let is_current = directory.is_current();
            let result = collect(&context, &directory).await;
            if is_current || matches!(result, Ok(false)) {
                directories.insert(name, directory);
            }
            failure = result.err().or(failure);
        }
        if let Some(error) = failure.as_ref().filter(|_| !was_failing) {
            let error = error.message_with_causes();
            tracing::warn!(error, "could not read the requests of the proxy");
        }
        was_failing = failure.is_some();
        sleep(INTERVAL).await;
    }
}

/// Stores the new requests of a replica. Returns false if some must wait, because the node has just started.
async fn collect(context: &Context, directory: &SharedMemory) -> Result<bool> {
    let files = open_files(directory).map_err(failed)?;
    if let Some(until) = dropped_until(&files).map_err(failed)?
        && context.services.note_dropped_requests(until).await.is_err()
    {
        return Ok(false);
    }
    for file in files {
        let file = Arc::new(file);
        let mut has_more = first_unread(&file).map_err(failed)?.is_some();
        while has_more {
            let (applications, node) =
                (context.cluster.applications(), context.cluster.local_node());
            let (knows_all_urls, source) = (applications.proxy_nodes.is_some(), Arc::clone(&file));
            let (end, is_full, (requests, has_unknown_url)) = run_blocking(move || {
                let (lines, end) = read_batch(&source).map_err(failed)?;
                let parsed = log::parse(&lines, &applications.urls, node);
                Ok((end, lines.len() >= BATCH_BYTES, parsed))
            })
            .await?;
            if (has_unknown_url && !knows_all_urls)
                || context.services.store_requests(requests).await.is_err()
            {
                return Ok(false);
            }
            discard(&file, end).map_err(failed)?;
            has_more = is_full;
        }
    }
    Ok(true)
}

fn failed(source: io::Error) -> Error {
    Error::new(ErrorKind::Internal, "could not read Caddy's log").with_source(source)
}

/// Returns the files of the log, with the oldest one first. One that Caddy renames meanwhile comes twice.
fn open_files(directory: &SharedMemory) -> io::Result<Vec<File>> {
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let open = |name: &str| match openat(&directory.handle, name, flags, Mode::empty()) {
        Err(Errno::NOENT) => Ok(None),
        result => result.map(|handle| Some(File::from(handle))),
    };
    let (current, mut files) = (open(FILE)?, Vec::new());
    for name in directory.list(FULL_FILE_PREFIX)? {
        files.extend(open(&name)?);
    }
    files.extend(current);
    Ok(files)
}

/// Returns the time of the first line if Caddy has all the files that it keeps, and no agent has read any. It has probably deleted earlier ones.
fn dropped_until(files: &[File]) -> io::Result<Option<SystemTime>> {
    if files.len() <= usize::from(FULL_FILES) {
        return Ok(None);
    }
    let mut start = [0; 32];
    files[0].read_at(&mut start, 0)?;
    Ok(log::time_of(&start))
}

/// Returns a reader at the first byte after the hole, or `None` if the file ends there.
fn first_unread(file: &File) -> io::Result<Option<BufReader<&File>>> {
    match seek(file, SeekFrom::Data(0)) {
        Err(Errno::NXIO) => return Ok(None),
        result => result?,
    };
    // The part of a hole that fills no whole page consists of zeros.
    let mut reader = BufReader::new(file);
    loop {
        let buffer = reader.fill_buf()?;
        let (zeros, length) = (
            buffer.iter().take_while(|byte| **byte == 0).count(),
            buffer.len(),
        );
        reader.consume(zeros);
        if length == 0 || zeros < length {
            return Ok((length > 0).then_some(reader));
        }
    }
}

/// Returns the next whole lines, and the position of their end.
fn read_batch(file: &File) -> io::Result<(Vec<u8>, u64)> {
    let mut lines = Vec::new();
    let Some(mut reader) = first_unread(file)? else {
        return Ok((lines, 0));
    };
    let start = reader.stream_position()?;
    while lines.len() < BATCH_BYTES {
        let length = lines.len();
        if reader.read_until(b'\n', &mut lines)? == 0 || !lines.ends_with(b"\n") {
            lines.truncate(length);
            break;
        }
    }
    let end = start + lines.len() as u64;
    Ok((lines, end))
}

fn discard(file: &File, end: u64) -> io::Result<()> {
    if end > 0 {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(file, flags, 0, end)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;

    #[test]
    fn a_full_set_of_unread_files_means_dropped_requests() {
        let create = |_| {
            let file = File::from(memfd_create("log", MemfdFlags::CLOEXEC).unwrap());
            file.write_all_at(b"{\"ts\":7000000000,\"request\":{}}\n", 0)
                .unwrap();
            file
        };
        let files = Vec::from_iter((0..=FULL_FILES).map(create));
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(7);
        assert_eq!(dropped_until(&files).unwrap(), Some(time));
        assert_eq!(dropped_until(&files[1..]).unwrap(), None);
        discard(&files[0], read_batch(&files[0]).unwrap().1).unwrap();
        assert_eq!(dropped_until(&files).unwrap(), None);
    }

    #[test]
    fn each_whole_line_is_read_until_it_is_discarded_and_then_takes_no_memory() {
        let file = File::from(memfd_create("log", MemfdFlags::CLOEXEC).unwrap());
        let text = String::from_iter((0..100_000).map(|number| format!("{number}\n")));
        file.write_all_at(format!("{text}ha").as_bytes(), 0)
            .unwrap();
        let mut all = Vec::new();
        while let (lines, end) = read_batch(&file).unwrap()
            && !lines.is_empty()
        {
            assert!(lines.len() < BATCH_BYTES + 10 && read_batch(&file).unwrap().0 == lines);
            all.extend(lines);
            discard(&file, end).unwrap();
        }
        assert!(all == text.as_bytes() && file.metadata().unwrap().blocks() <= 256);
        file.write_all_at(b"lf\n", text.len() as u64 + 2).unwrap();
        let (lines, end) = read_batch(&file).unwrap();
        assert_eq!(lines, b"half\n");
        discard(&file, end).unwrap();
        assert!(first_unread(&file).unwrap().is_none());
    }
}
