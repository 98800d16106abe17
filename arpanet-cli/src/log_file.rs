//! The log of an agent in the background: a file of limited size.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// A larger file is renamed, and replaces the previous one.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// Opens a log that only root can read, for appending.
pub(crate) fn open_log(path: &Path) -> std::io::Result<File> {
    let mut options = OpenOptions::new();
    options.create(true).append(true).mode(0o600).open(path)
}

/// A log file and its predecessor, with the extension `log.1`.
#[derive(Debug)]
pub(crate) struct BoundedLog {
    path: PathBuf,
    file: Option<File>,
}

impl BoundedLog {
    /// The first write opens the file.
    pub(crate) const fn new(path: PathBuf) -> Self {
        Self { path, file: None }
    }

    fn file(&mut self) -> std::io::Result<&mut File> {
        if let Some(file) = &self.file
            && file.metadata()?.len() > MAX_FILE_BYTES
        {
            std::fs::rename(&self.path, self.path.with_extension("log.1"))?;
            self.file = None;
        }
        let file = match self.file.take() {
            Some(file) => file,
            None => open_log(&self.path)?,
        };
        Ok(self.file.insert(file))
    }
}

impl Write for BoundedLog {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.file()?.write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_the_size_of_the_log() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("agent.log");
        let mut log = BoundedLog::new(path.clone());
        let line = vec![b'x'; 1 << 20];
        for _ in 0..20 {
            log.write_all(&line).unwrap();
        }
        let size: u64 = std::fs::read_dir(directory.path())
            .unwrap()
            .map(|file| file.unwrap().metadata().unwrap().len())
            .sum();
        assert!(path.exists() && size <= 2 * (MAX_FILE_BYTES + (1 << 20)));
    }
}
