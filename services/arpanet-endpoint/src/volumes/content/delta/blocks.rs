//! The hashes of the blocks of a regular file.

use std::fs::File;
use std::io;
use std::ops::Range;

use itertools::{EitherOrBoth, Itertools};
use serde::Serialize;

use crate::volumes::content::CHUNK_BYTES;
use crate::volumes::content::jobs::split;
use crate::volumes::content::walk::{BLOCK_BYTES, read_padded};

/// The size of a page of PostgreSQL.
const MIN_BLOCK_BYTES: u64 = 8 << 10;
const MAX_BLOCK_BYTES: u64 = 4 << 20;
/// Larger volumes get larger blocks, so that their hashes need at most 50 MB of memory.
const MAX_BLOCKS: u64 = 2 << 20;

/// The first half of a BLAKE3 hash.
type Hash = [u8; 16];
/// The offset of a block, and its hash. A block of zeros has none, so that it equals a hole.
pub(super) type Block = (u64, Option<Hash>);

pub(super) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    bytes
        .chunks(BLOCK_BYTES)
        .all(|page| *page == ZEROS[..page.len()])
}

/// The bytes of each block, which are a power of two.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlockSize(u64);

impl BlockSize {
    pub(crate) fn for_volumes(bytes: u64) -> Self {
        let size = (bytes / MAX_BLOCKS).next_power_of_two();
        Self(size.clamp(MIN_BLOCK_BYTES, MAX_BLOCK_BYTES))
    }

    /// Widens a range to whole blocks, and cuts it to the `bounds`. The result can be empty.
    pub(super) fn align(self, range: &Range<u64>, bounds: &Range<u64>) -> Range<u64> {
        let start = (range.start / self.0 * self.0).max(bounds.start);
        start
            ..range
                .end
                .next_multiple_of(self.0)
                .min(bounds.end)
                .max(start)
    }

    /// Reads [aligned](Self::align) ranges of a file in ascending chunks, and passes each with its offset.
    pub(super) fn read(
        self,
        file: &File,
        ranges: Vec<Range<u64>>,
        mut receive: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut buffer = Vec::new();
        for chunk in split(ranges, (CHUNK_BYTES as u64 / self.0).max(1) * self.0) {
            buffer.resize((chunk.end - chunk.start) as usize, 0);
            read_padded(file, chunk.start, &mut buffer)?;
            receive(chunk.start, &buffer)?;
        }
        Ok(())
    }

    /// Returns the blocks of a chunk.
    pub(super) fn hash(self, offset: u64, chunk: &[u8]) -> impl Iterator<Item = Block> {
        let hashes = chunk.chunks(self.0 as usize).map(|block| {
            if is_zero(block) {
                return None;
            }
            blake3::hash(block).as_bytes().first_chunk().copied()
        });
        (offset..).step_by(self.0 as usize).zip(hashes)
    }
}

/// The content of a file, as hashes.
#[derive(Debug, Default, Serialize)]
pub(super) struct Blocks {
    pub(super) size: u64,
    /// In the order of their offsets.
    hashes: Vec<(u64, Hash)>,
}

impl Blocks {
    /// Returns the number of bytes that a new size keeps. The rest becomes a hole, including the block in which the shorter size ends.
    pub(super) fn resize(&mut self, size: u64, block: BlockSize) -> u64 {
        if size == self.size {
            return size;
        }
        let kept = size.min(self.size) / block.0 * block.0;
        self.hashes
            .truncate(self.hashes.partition_point(|(offset, _)| *offset < kept));
        self.size = size;
        kept
    }

    /// Returns the offsets of the blocks that are not zero.
    pub(super) fn offsets(&self) -> impl Iterator<Item = u64> {
        self.hashes.iter().map(|(offset, _)| *offset)
    }

    pub(super) fn contains(&self, (offset, hash): Block) -> bool {
        let index = self.hashes.binary_search_by_key(&offset, |(own, _)| *own);
        index.ok().map(|index| self.hashes[index].1) == hash
    }

    /// Replaces some blocks, which are in the order of their offsets.
    pub(super) fn update(&mut self, blocks: Vec<Block>) {
        let earlier = std::mem::take(&mut self.hashes).into_iter();
        let pairs = earlier.merge_join_by(blocks, |old, new| old.0.cmp(&new.0));
        self.hashes.extend(pairs.filter_map(|pair| match pair {
            EitherOrBoth::Left(old) => Some(old),
            EitherOrBoth::Right((offset, hash)) | EitherOrBoth::Both(_, (offset, hash)) => {
                Some((offset, hash?))
            }
        }));
        self.hashes.shrink_to_fit();
    }
}
