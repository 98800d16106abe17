//! Writes the agent's entry into `resolv.conf`, and changes nothing else about the file. All functions block.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use arpanet_core::Result;
use arpanet_util::input::{self, MAX_SETTINGS_BYTES};
use arpanet_util::sandbox::with_host_mounts;
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr, listxattr};
use rustix::io::Errno;
use tempfile::NamedTempFile;

use crate::host::resolv_conf::{NETBIRD_BACKUP, RESOLV_CONF, TAILSCALE_BACKUP, with_entry};
use crate::state::files::{file_error, if_exists};

/// The kernel's limit for an extended attribute, and for the list of their names (xattr(7)).
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;
/// Extended attributes that depend on the contents. The kernel computes them.
const CHECKSUM_ATTRIBUTES: [&[u8]; 2] = [b"security.ima", b"security.evm"];

/// Adds the entry, unless `resolv.conf` no longer contains `text`.
pub(super) fn add_entry(text: &[u8]) -> Result<()> {
    let path = Path::new(RESOLV_CONF);
    rewrite(path, text, &with_entry(text, true)).map_err(file_error("update", path))
}

/// Removes the entry from `resolv.conf`, and from the copies that other programs would restore. A second call does nothing.
pub(crate) fn remove_entry() -> Result<()> {
    let results = [RESOLV_CONF, TAILSCALE_BACKUP, NETBIRD_BACKUP]
        .map(Path::new)
        .map(|path| {
            let removed = input::read(path, MAX_SETTINGS_BYTES)
                .and_then(|text| rewrite(path, &text, &with_entry(&text, false)));
            if_exists(removed)
                .map(drop)
                .map_err(file_error("update", path))
        });
    results.into_iter().collect()
}

/// Replaces a file atomically, with the same owner, mode and extended attributes. Does nothing if it no longer contains `old`.
fn rewrite(path: &Path, old: &[u8], new: &[u8]) -> io::Result<()> {
    if old == new {
        return Ok(());
    }
    with_host_mounts(|| {
        let path = fs::canonicalize(path)?;
        let metadata = fs::metadata(&path)?;
        let mut temporary = NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
        temporary.write_all(new)?;
        let file = temporary.as_file();
        fchown(file, Some(metadata.uid()), Some(metadata.gid()))?;
        file.set_permissions(metadata.permissions())?;
        copy_attributes(&path, file)?;
        file.sync_all()?;
        // Another program can have written the file during the sync.
        if input::read(&path, MAX_SETTINGS_BYTES)? == old {
            temporary.persist(&path)?;
        }
        Ok(())
    })
}

/// Copies the extended attributes, which include the ACL and the label of SELinux. A new file has those of its directory.
fn copy_attributes(from: &Path, to: &File) -> io::Result<()> {
    // Fails if the file has inherited no ACL.
    let _ = fremovexattr(to, "system.posix_acl_access");
    let mut names = vec![0; MAX_ATTRIBUTE_BYTES];
    let length = match listxattr(from, &mut names[..]) {
        Err(Errno::NOTSUP) => 0,
        length => length?,
    };
    let mut value = vec![0; MAX_ATTRIBUTE_BYTES];
    for name in names[..length].split(|byte| *byte == 0) {
        if name.is_empty() || CHECKSUM_ATTRIBUTES.contains(&name) {
            continue;
        }
        let length = getxattr(from, name, &mut value[..])?;
        match fsetxattr(to, name, &value[..length], XattrFlags::empty()) {
            // All files of this mount have the same label.
            Err(Errno::NOTSUP) => {}
            result => result?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_a_link_and_the_changes_of_other_programs() {
        let directory = tempfile::tempdir().unwrap();
        let [file, link] = ["file", "link"].map(|name| directory.path().join(name));
        fs::write(&file, "one").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        rewrite(&link, b"one", b"two").unwrap();
        rewrite(&link, b"one", b"three").unwrap();
        assert_eq!(fs::read_to_string(file).unwrap(), "two");
        assert!(link.is_symlink());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
    }
}
