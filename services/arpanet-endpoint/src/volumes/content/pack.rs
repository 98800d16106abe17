//! Writes a directory tree as a POSIX tar archive, with the extensions of GNU tar for extended attributes and holes.

use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::FileType;
use tar::{EntryType, Header};

use super::walk::entries;
use super::{ATTRIBUTE_PREFIX, Entry, Kind, TAR_BLOCK_BYTES};

/// Writes the tree at `root` as an archive. After an error, the archive lacks its end marker.
pub(crate) fn pack(root: &Path, output: &mut impl Write) -> io::Result<()> {
    pack_if(root, output, || Ok(()))
}

/// Same as [`pack`], and writes the end marker only if `check` succeeds after the last file.
pub(crate) fn pack_if(
    root: &Path,
    output: &mut impl Write,
    check: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    entries(root, |entry, content| {
        let size = write_head(entry, output)?;
        content.read(entry, |_, chunk| output.write_all(chunk))?;
        pad(size, output)
    })?;
    check()?;
    output.write_all(&[0; 1024])?;
    output.flush()
}

fn pad(size: u64, output: &mut impl Write) -> io::Result<()> {
    let missing = size.next_multiple_of(TAR_BLOCK_BYTES) - size;
    output.write_all(&[0; 512][..missing as usize])
}

/// Writes everything that precedes an entry's content, and returns the size of the content.
fn write_head(entry: &Entry, output: &mut impl Write) -> io::Result<u64> {
    let (mut header, mut records) = (Header::new_ustar(), Records::default());
    let mut name = [b"./", entry.path.as_os_str().as_bytes()].concat();
    let (mut link, mut map, mut stored) = (Vec::new(), Vec::new(), 0);
    header.set_entry_type(match &entry.kind {
        Kind::Directory => EntryType::Directory,
        Kind::File { .. } => EntryType::Regular,
        Kind::Symlink(_) => EntryType::Symlink,
        Kind::HardLink(_) => EntryType::Link,
        Kind::Special(FileType::CharacterDevice, _) => EntryType::Char,
        Kind::Special(FileType::BlockDevice, _) => EntryType::Block,
        Kind::Special(..) => EntryType::Fifo,
    });
    match &entry.kind {
        Kind::Directory => name.extend((name.len() > 2).then_some(b'/')),
        Kind::Symlink(target) => link = target.as_os_str().as_bytes().to_owned(),
        Kind::HardLink(first) => link = [b"./", first.as_os_str().as_bytes()].concat(),
        Kind::Special(_, [major, minor]) => {
            header.set_device_major(*major)?;
            header.set_device_minor(*minor)?;
        }
        Kind::File { size, extents } => {
            stored = extents.iter().map(|extent| extent.end - extent.start).sum();
            if stored != *size {
                records.add(b"GNU.sparse.major", b"1");
                records.add(b"GNU.sparse.minor", b"0");
                records.add(b"GNU.sparse.name", &name);
                records.add(b"GNU.sparse.realsize", size.to_string().as_bytes());
                // A program without the sparse extension would unpack wrong content. The header
                // therefore has another name, so that such a program does not create the real file.
                name.splice(..2, *b"./GNUSparseFile.0/");
                writeln!(map, "{}", extents.len() + 1)?;
                for extent in extents.iter().chain([&(*size..*size)]) {
                    writeln!(map, "{}\n{}", extent.start, extent.end - extent.start)?;
                }
                pad(map.len() as u64, &mut map)?;
            }
        }
    }
    let fields = header.as_old_mut();
    for (key, text, field) in [
        (&b"path"[..], name, &mut fields.name),
        (b"linkpath", link, &mut fields.linkname),
    ] {
        let length = text.len().min(field.len());
        field[..length].copy_from_slice(&text[..length]);
        if length < text.len() {
            records.add(key, &text);
        }
    }
    let properties = &entry.properties;
    let (seconds, nanoseconds) = properties.modified;
    match seconds < 0 {
        true => records.add(b"mtime", seconds.to_string().as_bytes()),
        false => records.add(b"mtime", format!("{seconds}.{nanoseconds:09}").as_bytes()),
    }
    for (name, value) in &properties.attributes {
        let escaped = name.iter().flat_map(|byte| match byte {
            b'%' => b"%25",
            b'=' => b"%3D",
            _ => std::slice::from_ref(byte),
        });
        let key = Vec::from_iter(ATTRIBUTE_PREFIX.iter().chain(escaped).copied());
        records.add(&key, value);
    }
    records.write(output)?;
    header.set_mode(properties.mode);
    header.set_uid(properties.uid.into());
    header.set_gid(properties.gid.into());
    header.set_mtime(seconds.try_into().unwrap_or_default());
    header.set_size(map.len() as u64 + stored);
    header.set_cksum();
    output.write_all(header.as_bytes())?;
    output.write_all(&map).map(|()| stored)
}

/// The content of an extended header. It is written here, because the crate `tar` allows only UTF-8
/// in keys.
#[derive(Default)]
struct Records(Vec<u8>);

impl Records {
    /// Appends a record. A record begins with its length, which also counts the digits of the
    /// length itself.
    fn add(&mut self, key: &[u8], value: &[u8]) {
        let digits = |number: usize| number.to_string().len();
        let unprefixed = key.len() + value.len() + 3;
        let length = unprefixed + digits(unprefixed + digits(unprefixed));
        let record = [format!("{length} ").as_bytes(), key, b"=", value, b"\n"].concat();
        self.0.extend(record);
    }

    fn write(self, output: &mut impl Write) -> io::Result<()> {
        let mut header = Header::new_ustar();
        header.set_path("PaxHeader")?;
        header.set_entry_type(EntryType::XHeader);
        header.set_mode(0o644);
        header.set_size(self.0.len() as u64);
        header.set_cksum();
        output.write_all(header.as_bytes())?;
        output.write_all(&self.0)?;
        pad(self.0.len() as u64, output)
    }
}
