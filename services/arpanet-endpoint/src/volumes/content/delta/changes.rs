//! The messages of a pass. They travel in *batches*, each of which begins with its length as four bytes in big-endian order.

use std::ffi::OsString;
use std::io::{self, Write};

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::tree::{Digest, Kind};
use crate::volumes::content::{CHUNK_BYTES, Properties};

const LENGTH_BYTES: usize = size_of::<u32>();
const MAX_BATCH_BYTES: u32 = 64 << 20;

/// A step for the receiver, in the encoding of postcard. Paths are relative to the volume.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Change {
    /// Removes a file or an empty directory.
    Remove(OsString),
    /// Moves a file out of the tree, and gives it a number. Its new directory might not exist yet.
    Hold(OsString, usize),
    /// Returns a held file to the tree.
    Release(OsString, usize),
    Create(OsString, Kind),
    /// Gives the file at the second path a further name.
    Link(OsString, OsString),
    /// Selects a regular file, and [resizes](super::blocks::Blocks::resize) it. In a sparse file, zeros become holes.
    Open {
        path: OsString,
        size: u64,
        is_sparse: bool,
    },
    /// Replaces whole blocks of the selected file. Their bytes follow this message.
    Write {
        offset: u64,
        length: usize,
    },
    /// Sets the properties of the selected file.
    Close(Properties),
    /// Sets the properties of a file of another type.
    Describe(OsString, Properties),
    /// Ends the pass, and its batch.
    End {
        digest: Digest,
        is_last: bool,
    },
}

/// Collects changes in batches.
pub(super) struct Output<'a> {
    writer: &'a mut dyn Write,
    /// Begins with room for its length.
    batch: Vec<u8>,
    bytes: u64,
}

impl<'a> Output<'a> {
    pub(super) fn new(writer: &'a mut dyn Write) -> Self {
        Self {
            writer,
            batch: vec![0; LENGTH_BYTES],
            bytes: 0,
        }
    }

    pub(super) fn send(&mut self, change: &Change) -> io::Result<()> {
        self.send_with(change, &[])
    }

    pub(super) fn send_with(&mut self, change: &Change, data: &[u8]) -> io::Result<()> {
        if self.batch.len() + data.len() > CHUNK_BYTES {
            self.send_batch()?;
        }
        let message = postcard::to_vec(change).map_err(io::Error::other)?;
        self.batch.extend_from_slice(&message);
        self.batch.extend_from_slice(data);
        Ok(())
    }

    fn send_batch(&mut self) -> io::Result<()> {
        let length = u32::try_from(self.batch.len() - LENGTH_BYTES).map_err(io::Error::other)?;
        self.batch[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
        self.writer.write_all(&self.batch)?;
        self.bytes += u64::from(length);
        self.batch.truncate(LENGTH_BYTES);
        Ok(())
    }

    /// Returns the number of bytes in all batches.
    pub(super) fn finish(mut self) -> io::Result<u64> {
        self.send_batch()?;
        self.writer.flush().map(|()| self.bytes)
    }
}

pub(super) fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "its changes are damaged")
}

/// Returns the next batch of a stream, without its length.
pub(crate) async fn read_batch(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = input.read_u32().await?;
    if length > MAX_BATCH_BYTES {
        return Err(damaged());
    }
    let mut batch = vec![0; length as usize];
    input.read_exact(&mut batch).await?;
    Ok(batch)
}
