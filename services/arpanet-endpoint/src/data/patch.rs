//! Makes a file equal to another one, and writes only the blocks that differ. All functions block.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use crate::volumes::content::jobs::{JOB_BYTES, in_parallel, split};
use crate::volumes::content::{CHUNK_BYTES, extents};

/// The size of a page of PostgreSQL.
const BLOCK_BYTES: usize = 8 << 10;

/// Fails after a deadline.
pub(super) fn check_deadline(deadline: Option<Instant>) -> io::Result<()> {
    if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
        return Err(io::ErrorKind::TimedOut.into());
    }
    Ok(())
}

/// Gives `copy` the content of `source`. A new copy gets its holes, too.
pub(super) fn patch(source: &File, copy: &File, deadline: Option<Instant>) -> io::Result<()> {
    let metadata = source.metadata()?;
    copy.set_len(metadata.len())?;
    // On XFS and btrfs, both files can share their blocks.
    if rustix::fs::ioctl_ficlone(copy, source).is_ok() {
        return Ok(());
    }
    // The source can have got holes where the copy has data.
    let mut ranges = extents(source, metadata.len())?;
    ranges.extend(extents(copy, metadata.len())?);
    let work = |job| {
        check_deadline(deadline)?;
        patch_range(source, copy, job)
    };
    let mut jobs = split(ranges, JOB_BYTES);
    if metadata.len() <= JOB_BYTES {
        return jobs.try_for_each(work);
    }
    in_parallel(jobs, work)
}

/// Compares two blocks of the same length.
fn is_same_content(left: &[u8], right: &[u8]) -> bool {
    // The `memcmp` of musl compares single bytes.
    if !cfg!(target_env = "musl") {
        return left == right;
    }
    let ((left_words, left_rest), (right_words, right_rest)) =
        (left.as_chunks(), right.as_chunks());
    let pairs = left_words.iter().zip(right_words);
    let difference =
        |(a, b): (&[u8; 16], &[u8; 16])| u128::from_ne_bytes(*a) ^ u128::from_ne_bytes(*b);
    pairs.fold(0, |bits, pair| bits | difference(pair)) == 0 && left_rest == right_rest
}

fn patch_range(source: &File, copy: &File, range: Range<u64>) -> io::Result<()> {
    let buffer = || vec![0; CHUNK_BYTES.min((range.end - range.start) as usize)];
    let (mut wanted, mut present) = (buffer(), buffer());
    for offset in range.clone().step_by(CHUNK_BYTES) {
        let length = CHUNK_BYTES.min((range.end - offset) as usize);
        let (wanted, present) = (&mut wanted[..length], &mut present[..length]);
        match source.read_exact_at(wanted, offset) {
            // A file that shrinks meanwhile gets new times, so the next pass reads it again.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            result => result?,
        }
        copy.read_exact_at(present, offset)?;
        let differs = |start: usize| {
            let block = start..length.min(start + BLOCK_BYTES);
            !is_same_content(&wanted[block.clone()], &present[block])
        };
        let mut start = 0;
        while start < length {
            let mut end = start;
            while end < length && differs(end) {
                end = length.min(end + BLOCK_BYTES);
            }
            copy.write_all_at(&wanted[start..end], offset + start as u64)?;
            start = end + BLOCK_BYTES;
        }
    }
    Ok(())
}
