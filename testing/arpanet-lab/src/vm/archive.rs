//! The initramfs of the virtual machine (Documentation/driver-api/early-userspace/buffer-format.rst).

use std::collections::BTreeMap;
use std::io::{self, Cursor, Write};
use std::path::{Component, Path, PathBuf};

use cpio::NewcBuilder;
use libc::{S_IFCHR, S_IFDIR, S_IFREG};

/// Permissions and content of files, by path.
pub(super) type Files = BTreeMap<PathBuf, (u32, Vec<u8>)>;

/// Writes a cpio archive with the files, their parent directories, `/tmp` and `/dev/console`.
pub(super) fn write_archive(files: &Files, out: impl Write) -> io::Result<()> {
    // Sorted by path, so that directories precede their content.
    let mut entries: BTreeMap<&Path, (u32, &[u8])> = BTreeMap::new();
    entries.insert(Path::new("/tmp"), (S_IFDIR | 0o1777, &[]));
    entries.insert(Path::new("/dev"), (S_IFDIR | 0o755, &[]));
    for (path, (mode, content)) in files {
        if path.file_name().is_none() || path.components().any(|part| part == Component::ParentDir)
        {
            let message = format!("the virtual machine cannot have a file at {path:?}");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        entries.insert(path, (S_IFREG | mode, content));
        for parent in path.ancestors().filter(|path| path.file_name().is_some()) {
            entries.entry(parent).or_insert((S_IFDIR | 0o755, &[]));
        }
    }
    let entries = entries.into_iter().map(|(path, (mode, content))| {
        let entry = NewcBuilder::new(path.to_string_lossy().trim_start_matches('/'));
        (entry.mode(mode), Cursor::new(content))
    });
    let console = NewcBuilder::new("dev/console").mode(S_IFCHR | 0o600);
    let console = (console.rdev_major(5).rdev_minor(1), Cursor::default());
    cpio::write_cpio(entries.chain([console]), out)?.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_parent_directories_and_the_console() {
        let mut archive = Vec::new();
        let files = Files::from([("/a/b".into(), (0o644, b"hello".to_vec()))]);
        write_archive(&files, &mut archive).unwrap();
        let mut rest = &archive[..];
        for expected in [
            ("a", 0o40755),
            ("a/b", 0o100644),
            ("dev", 0o40755),
            ("tmp", 0o41777),
            ("dev/console", 0o20600),
        ] {
            let reader = cpio::NewcReader::new(rest).unwrap();
            assert_eq!((reader.entry().name(), reader.entry().mode()), expected);
            rest = reader.finish().unwrap();
        }
    }

    #[test]
    fn rejects_paths_outside_of_the_archive() {
        for path in ["/", "/a/../b", ""] {
            let files = Files::from([(path.into(), (0o644, Vec::new()))]);
            assert!(write_archive(&files, Vec::new()).is_err(), "{path}");
        }
    }
}
