//! Divides the reading of large files among the cores. All functions block.

use std::io;
use std::ops::Range;

use itertools::Itertools;
use parking_lot::Mutex;

/// The part of a file that one thread takes at a time.
pub(crate) const JOB_BYTES: u64 = 8 << 20;
const MAX_THREADS: usize = 8;

/// Returns the union of some ranges, in ascending pieces of at most `limit` bytes.
pub(crate) fn split(mut ranges: Vec<Range<u64>>, limit: u64) -> impl Iterator<Item = Range<u64>> {
    ranges.sort_by_key(|range| range.start);
    let union = ranges.into_iter().coalesce(|left, right| {
        if right.start > left.end {
            return Err((left, right));
        }
        Ok(left.start..left.end.max(right.end))
    });
    union.flat_map(move |range| {
        let end = range.end;
        range
            .step_by(limit as usize)
            .map(move |start| start..end.min(start + limit))
    })
}

/// Runs the jobs in several threads, and fails if any job does.
pub(crate) fn in_parallel<T>(
    jobs: impl Iterator<Item = T> + Send,
    work: impl Fn(T) -> io::Result<()> + Sync,
) -> io::Result<()> {
    let jobs = Mutex::new(jobs.fuse());
    let run = || std::iter::from_fn(|| jobs.lock().next()).try_for_each(&work);
    let count = std::thread::available_parallelism()?.get().min(MAX_THREADS);
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..count).map(|_| scope.spawn(run)));
        threads.into_iter().try_for_each(|thread| {
            let panicked = |_| io::Error::other("a thread has panicked");
            thread.join().map_err(panicked)?
        })
    })
}
