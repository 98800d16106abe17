//! Atomic replacement of files, and changes of directories that survive a power failure.

use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use tempfile::NamedTempFile;

const TEMPORARY_PREFIX: &str = ".tmp";

/// Replaces a file atomically. After a power failure, it has the old or the new contents.
///
/// # Errors
/// The error of the system.
pub fn replace_file(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let file = write_temporary(path, contents, mode)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

/// Replaces a file atomically. The new contents survive a power failure.
///
/// # Errors
/// The error of the system.
pub fn replace_file_durably(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    replace_file(path, contents, mode)?;
    sync_parent(path)
}

/// Syncs the directory that contains `path`. An earlier creation, renaming or removal of `path` then survives a power failure.
///
/// # Errors
/// The error of the system.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(directory(path))?.sync_all()
}

/// Creates a directory and its missing parents. They survive a power failure. The umask reduces the mode.
///
/// # Errors
/// The error of the system.
pub fn create_dir_durably(path: &Path, mode: u32) -> io::Result<()> {
    let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
    let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    missing.into_iter().try_for_each(sync_parent)
}

/// Removes a file if it exists. The removal survives a power failure.
///
/// # Errors
/// The error of the system.
pub fn remove_file_durably(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Ok(()) => sync_parent(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Replaces a file atomically, without waiting for the disk. A power failure can damage the file.
///
/// # Errors
/// The error of the system.
pub fn replace_file_unsynced(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    write_temporary(path, contents, mode)?.persist(path)?;
    Ok(())
}

/// Removes the temporary files that killed processes have left in a directory. No replacement may be in progress there.
///
/// # Errors
/// The error of the system.
pub fn remove_temporary_files(directory: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry
            .file_name()
            .to_string_lossy()
            .starts_with(TEMPORARY_PREFIX)
        {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn write_temporary(path: &Path, contents: &[u8], mode: u32) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::with_prefix_in(TEMPORARY_PREFIX, directory(path))?;
    file.as_file_mut().write_all(contents)?;
    // Sets the mode regardless of the umask.
    file.as_file()
        .set_permissions(Permissions::from_mode(mode))?;
    Ok(file)
}

fn directory(path: &Path) -> &Path {
    let directory = path.parent().filter(|path| !path.as_os_str().is_empty());
    directory.unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn replaces_contents_and_mode_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        for (replace, mode) in [
            (replace_file as fn(&Path, &[u8], u32) -> _, 0o666),
            (replace_file_durably, 0o600),
            (replace_file_unsynced, 0o644),
        ] {
            replace(&path, &mode.to_string().into_bytes(), mode).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), mode.to_string());
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, mode);
            assert!(replace(directory.path(), b"", mode).is_err());
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
