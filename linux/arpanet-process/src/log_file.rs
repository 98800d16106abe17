//! The file with a container's output.
//!
//! The file consists of chunks with a header of 20 bytes: the stream (0 for stdout, 1 for stderr), seven zero bytes, the time in
//! nanoseconds since 1970 (8 bytes), and the length of the output (4 bytes).

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arpanet_core::runtime::{Output, OutputStream};
use bytes::{Buf, BufMut, Bytes};

use crate::state_dir::private_file;

const HEADER_BYTES: usize = 20;

/// Maximum length of a chunk's output. It reveals corrupt headers.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// A part of the output, with the time when it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogChunk {
    pub(crate) time: SystemTime,
    pub(crate) output: Output,
}

/// The path of the previous file after a rotation.
fn old_path(path: &Path) -> PathBuf {
    path.with_extension("old")
}

/// Appends output to the file. When the file is full, the writer starts a new one and keeps the previous one.
#[derive(Debug)]
pub(crate) struct LogFileWriter {
    path: PathBuf,
    file: File,
    /// Length of the file up to the last complete chunk.
    length: u64,
    /// Length at which the file is rotated.
    max_length: u64,
    /// Number of output bytes that could not be written.
    lost_bytes: u64,
}

impl LogFileWriter {
    /// Opens the file, and removes an incomplete chunk that a power failure left at its end. `limit` is the maximum size of both
    /// files together; each can exceed its half by one chunk.
    pub(crate) fn open(path: &Path, limit: u64) -> io::Result<Self> {
        let file = private_file().open(path)?;
        let mut reader = LogFileReader::from_file(path, file.try_clone()?);
        while reader.next_in_file()?.is_some() {}
        let end = reader.position;
        file.set_len(end)?;
        let mut writer = Self {
            path: path.to_owned(),
            file,
            length: end,
            max_length: limit / 2,
            lost_bytes: 0,
        };
        writer.file.seek(SeekFrom::Start(end))?;
        Ok(writer)
    }

    /// Replaces a full file by a new one. If this fails, the full file continues to grow.
    fn rotate(&mut self) -> io::Result<()> {
        let temporary = self.path.with_extension("new");
        let _ = fs::remove_file(&temporary);
        let file = private_file().open(&temporary)?;
        fs::rename(&self.path, old_path(&self.path))?;
        // Readers continue in the new file as soon as it has this path.
        fs::rename(&temporary, &self.path)?;
        self.file = file;
        self.length = 0;
        Ok(())
    }

    /// Appends output. If the disk is full, the output is lost, so that the command is not blocked. A notice in the log reports the
    /// loss as soon as there is space again.
    pub(crate) fn append(&mut self, stream: OutputStream, bytes: &[u8], now: SystemTime) {
        for chunk in bytes.chunks(MAX_CHUNK_BYTES) {
            let notice_written = self.lost_bytes == 0 || self.write_loss_notice(now).is_ok();
            if !notice_written || self.write(stream, chunk, now).is_err() {
                self.lost_bytes += chunk.len() as u64;
            }
        }
    }

    fn write_loss_notice(&mut self, now: SystemTime) -> io::Result<()> {
        let notice = format!(
            "[arpanet2: {} bytes of output were lost because the disk was full]\n",
            self.lost_bytes
        );
        self.write(OutputStream::Stderr, notice.as_bytes(), now)?;
        self.lost_bytes = 0;
        Ok(())
    }

    fn write(&mut self, stream: OutputStream, bytes: &[u8], now: SystemTime) -> io::Result<()> {
        if self.length >= self.max_length && self.length > 0 {
            let _ = self.rotate();
        }
        let mut chunk = Vec::with_capacity(HEADER_BYTES + bytes.len());
        chunk.put_u64_le(u64::from(stream == OutputStream::Stderr));
        let since_epoch = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        chunk.put_u64(u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX));
        chunk.put_u32(u32::try_from(bytes.len()).map_err(|_| ErrorKind::InvalidInput)?);
        chunk.extend_from_slice(bytes);
        if let Err(error) = self.file.write_all(&chunk) {
            // An incomplete chunk would make the rest of the file unreadable.
            self.file.set_len(self.length)?;
            self.file.seek(SeekFrom::Start(self.length))?;
            return Err(error);
        }
        self.length += chunk.len() as u64;
        Ok(())
    }
}

/// Reads the previous and the current file. At the end, it can continue when more output was written.
#[derive(Debug)]
pub(crate) struct LogFileReader {
    path: PathBuf,
    file: BufReader<File>,
    position: u64,
    /// Files to read after the current one, which is complete.
    next_files: VecDeque<File>,
}

impl LogFileReader {
    /// Opens the files. Returns `None` if no output was ever written.
    pub(crate) fn open(path: &Path) -> io::Result<Option<Self>> {
        let mut files = VecDeque::new();
        for path in [old_path(path), path.to_owned()] {
            if let Some(file) = open_existing(&path)?
                && !files.back().is_some_and(|last| is_same_file(last, &file))
            {
                files.push_back(file);
            }
        }
        let first = files.pop_front();
        Ok(first.map(|file| Self {
            next_files: files,
            ..Self::from_file(path, file)
        }))
    }

    fn from_file(path: &Path, file: File) -> Self {
        Self {
            path: path.to_owned(),
            file: BufReader::with_capacity(64 << 10, file),
            position: 0,
            next_files: VecDeque::new(),
        }
    }

    /// Reads the next chunk. Returns `None` if all output was read.
    pub(crate) fn next(&mut self) -> io::Result<Option<LogChunk>> {
        loop {
            if let Some(chunk) = self.next_in_file()? {
                return Ok(Some(chunk));
            }
            if let Some(file) = self.next_files.pop_front() {
                self.file = BufReader::with_capacity(64 << 10, file);
                self.position = 0;
                continue;
            }
            self.find_newer_files()?;
            if self.next_files.is_empty() {
                return Ok(None);
            }
            // Read the current file once more, because output may have been written before the rotation.
        }
    }

    /// Reads the next complete chunk of the current file.
    fn next_in_file(&mut self) -> io::Result<Option<LogChunk>> {
        match self.read_chunk() {
            Ok(chunk) => Ok(Some(chunk)),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                self.file.seek(SeekFrom::Start(self.position))?;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Finds files that were created since this one was opened. A reader that is two rotations behind misses a file.
    fn find_newer_files(&mut self) -> io::Result<()> {
        let current = self.file.get_ref();
        let Some(newest) = open_existing(&self.path)?.filter(|file| !is_same_file(file, current))
        else {
            return Ok(());
        };
        let previous = open_existing(&old_path(&self.path))?;
        let previous =
            previous.filter(|file| !is_same_file(file, current) && !is_same_file(file, &newest));
        self.next_files.extend(previous.into_iter().chain([newest]));
        Ok(())
    }

    fn read_chunk(&mut self) -> io::Result<LogChunk> {
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact(&mut header)?;
        let mut header = &header[..];
        let (stream, nanos) = (header.get_u64_le(), header.get_u64());
        let length = header.get_u32() as usize;
        if length > MAX_CHUNK_BYTES || stream > 1 {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                format!("the log is corrupt at byte {}", self.position),
            ));
        }
        let mut bytes = vec![0; length];
        self.file.read_exact(&mut bytes)?;
        self.position += (HEADER_BYTES + length) as u64;
        let stream = if stream == 1 {
            OutputStream::Stderr
        } else {
            OutputStream::Stdout
        };
        Ok(LogChunk {
            time: UNIX_EPOCH + Duration::from_nanos(nanos),
            output: Output::new(stream, Bytes::from(bytes)),
        })
    }
}

fn open_existing(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn is_same_file(first: &File, second: &File) -> bool {
    let id = |file: &File| file.metadata().map(|file| (file.dev(), file.ino())).ok();
    id(first) == id(second)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(path: &Path) -> Vec<(OutputStream, String)> {
        let mut reader = LogFileReader::open(path).unwrap().unwrap();
        std::iter::from_fn(|| reader.next().unwrap())
            .map(|chunk| {
                let text = String::from_utf8(chunk.output.bytes.to_vec()).unwrap();
                (chunk.output.stream, text)
            })
            .collect()
    }

    #[test]
    fn keeps_stream_order_and_time_of_output() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        assert!(LogFileReader::open(&path).unwrap().is_none());
        let now = SystemTime::now();
        let mut writer = LogFileWriter::open(&path, 1 << 20).unwrap();
        writer.append(OutputStream::Stdout, b"one\n", now);
        let mut reader = LogFileReader::open(&path).unwrap().unwrap();
        let first = reader.next().unwrap().unwrap();
        assert_eq!(first.time, now);
        assert_eq!(reader.next().unwrap(), None);
        writer.append(OutputStream::Stderr, b"two\n", now);
        let second = reader.next().unwrap().unwrap();
        assert_eq!(&second.output.bytes[..], b"two\n");
        assert_eq!(second.output.stream, OutputStream::Stderr);
    }

    #[test]
    fn removes_an_incomplete_chunk_at_the_end() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let now = SystemTime::now();
        let mut writer = LogFileWriter::open(&path, 1 << 20).unwrap();
        writer.append(OutputStream::Stdout, b"whole", now);
        writer.append(OutputStream::Stdout, b"torn", now);
        let length = std::fs::metadata(&path).unwrap().len();
        writer.file.set_len(length - 2).unwrap();
        assert_eq!(read_all(&path).len(), 1);
        let mut writer = LogFileWriter::open(&path, 1 << 20).unwrap();
        writer.append(OutputStream::Stdout, b"after", now);
        let texts: Vec<String> = read_all(&path).into_iter().map(|(_, text)| text).collect();
        assert_eq!(texts, ["whole", "after"]);
    }

    #[test]
    fn rotates_full_files_without_losing_output_of_current_readers() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let mut writer = LogFileWriter::open(&path, 2_000).unwrap();
        writer.append(OutputStream::Stdout, b"first", SystemTime::now());
        let mut reader = LogFileReader::open(&path).unwrap().unwrap();
        let mut received = Vec::new();
        for number in 0..200 {
            let text = format!("{number}");
            writer.append(OutputStream::Stdout, text.as_bytes(), SystemTime::now());
            if number % 7 == 0 {
                while let Some(chunk) = reader.next().unwrap() {
                    received.push(String::from_utf8(chunk.output.bytes.to_vec()).unwrap());
                }
            }
        }
        let length = |path: &Path| std::fs::metadata(path).unwrap().len();
        assert!(length(&path) + length(&old_path(&path)) < 2_100);
        // The current reader has received all output. A new one starts with the previous file.
        let expected: Vec<String> = (0..197).map(|number| format!("{number}")).collect();
        assert_eq!(received[0], "first");
        assert_eq!(received[1..], expected);
        let remaining: Vec<String> = read_all(&path).into_iter().map(|(_, text)| text).collect();
        assert!((40..100).contains(&remaining.len()), "{}", remaining.len());
        assert_eq!(remaining.last().unwrap(), "199");
        // A new writer continues the file.
        drop(writer);
        let mut writer = LogFileWriter::open(&path, 2_000).unwrap();
        writer.append(OutputStream::Stdout, b"last", SystemTime::now());
        assert_eq!(read_all(&path).len(), remaining.len() + 1);
    }

    #[test]
    fn rejects_damaged_files() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        std::fs::write(&path, [7; 40]).unwrap();
        assert!(LogFileReader::open(&path).unwrap().unwrap().next().is_err());
        assert!(LogFileWriter::open(&path, 1 << 20).is_err());
    }

    #[test]
    fn reports_output_that_was_lost_on_a_full_disk() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let mut writer = LogFileWriter::open(&path, 1 << 20).unwrap();
        writer.append(OutputStream::Stdout, b"kept", SystemTime::now());
        let file = std::mem::replace(&mut writer.file, File::open("/dev/full").unwrap());
        writer.append(OutputStream::Stdout, b"lost!", SystemTime::now());
        writer.file = file;
        writer.append(OutputStream::Stdout, b"again", SystemTime::now());
        let chunks = read_all(&path);
        assert_eq!(chunks.len(), 3);
        assert!(chunks[1].1.contains("5 bytes"), "{:?}", chunks[1]);
        assert_eq!(chunks[2].1, "again");
    }
}
