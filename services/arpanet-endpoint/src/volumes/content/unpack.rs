//! Reads a tar archive in the formats of POSIX and GNU, also with gzip.
//!
//! The reader of the crate `tar` is not used. It would split binary extended attributes at line
//! breaks, and does not support the holes of the POSIX format.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use flate2::bufread::MultiGzDecoder;
use rustix::fs::FileType;
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

use super::restore::Restorer;
use super::{
    ATTRIBUTE_PREFIX, CHUNK_BYTES, Entry, Kind, Properties, SELINUX_LABEL, TAR_BLOCK_BYTES, at,
};

const MAX_EXTENSION_BYTES: u64 = 1 << 20;

/// The values of the extended headers before an entry.
type Records = BTreeMap<Vec<u8>, Vec<u8>>;

fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn damaged() -> io::Error {
    invalid("the archive is damaged")
}

/// Creates the files in an existing directory.
///
/// # Errors
/// An error that the archive causes has the kind `InvalidData`, `InvalidInput` or `UnexpectedEof`.
pub(crate) fn unpack(root: &Path, mut input: impl BufRead) -> io::Result<()> {
    let mut start = Vec::new();
    input.by_ref().take(4).read_to_end(&mut start)?;
    let mut input = start.as_slice().chain(input);
    match start[..] {
        [] => Err(invalid("the input is empty")),
        [0x1f, 0x8b, ..] => {
            let decoder = MultiGzDecoder::new(input);
            unpack_plain(root, &mut BufReader::with_capacity(CHUNK_BYTES, decoder))
        }
        [0x28, 0xb5, 0x2f, 0xfd] | [0xfd, b'7', b'z', b'X'] | [b'B', b'Z', b'h', b'9'] => {
            Err(invalid("the input has another compression than gzip"))
        }
        _ => unpack_plain(root, &mut input),
    }
}

fn unpack_plain(root: &Path, input: &mut dyn BufRead) -> io::Result<()> {
    let (mut restorer, mut records, mut is_first) = (Restorer::new(root)?, Records::new(), true);
    loop {
        let header = match read_header(input) {
            Ok(Some(header)) => header,
            Ok(None) if is_first => return Err(invalid("the input has no files")),
            Ok(None) => break,
            Err(error) if is_first && error.kind() != io::ErrorKind::Other => {
                return Err(invalid("the input is no tar archive"));
            }
            Err(error) => return Err(error),
        };
        let kind = header.entry_type();
        let mut size = header.entry_size().map_err(|_| damaged())?;
        match kind {
            EntryType::XHeader => parse_records(&read_extension(input, size)?, &mut records)?,
            EntryType::XGlobalHeader => drop(read_extension(input, size)?),
            EntryType::GNULongName | EntryType::GNULongLink => {
                let mut text = read_extension(input, size)?;
                text.pop_if(|byte| *byte == 0);
                let is_name = kind.is_gnu_longname();
                let key = if is_name { "path" } else { "linkpath" };
                records.insert(key.into(), text);
            }
            _ => {
                let records = std::mem::take(&mut records);
                size = number(&records, "size")?.unwrap_or(size);
                let mut entry = parse_entry(&header, &records, size, input)?;
                let (path, mut content) = (entry.path.clone(), Read::take(&mut *input, size));
                read_map(&mut entry, &records, &mut content).map_err(at(&path))?;
                restorer.add(entry, &mut content).map_err(at(&path))?;
                let rest = content.limit();
                skip(input, rest)?;
            }
        }
        let padding = (TAR_BLOCK_BYTES - size % TAR_BLOCK_BYTES) % TAR_BLOCK_BYTES;
        skip(input, padding)?;
        is_first = false;
    }
    // Only zeros may follow the end marker. Reading to the end also verifies the checksum of gzip.
    while let rest @ [_, ..] = input.fill_buf()? {
        if rest.iter().any(|byte| *byte != 0) {
            return Err(invalid("the input continues after the end of the archive"));
        }
        let length = rest.len();
        input.consume(length);
    }
    restorer.finish()
}

fn skip(input: &mut dyn BufRead, bytes: u64) -> io::Result<()> {
    match io::copy(&mut input.take(bytes), &mut io::sink())? == bytes {
        true => Ok(()),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Returns `None` for the end marker.
fn read_header(input: &mut dyn BufRead) -> io::Result<Option<Header>> {
    let mut header = Header::new_old();
    input.read_exact(header.as_mut_bytes())?;
    if *header.as_bytes() == [0; 512] {
        return Ok(None);
    }
    let stated = header.cksum().ok();
    header.set_cksum();
    let is_intact = header.cksum().ok() == stated;
    is_intact.then_some(Some(header)).ok_or_else(damaged)
}

fn read_extension(input: &mut dyn BufRead, size: u64) -> io::Result<Vec<u8>> {
    if size > MAX_EXTENSION_BYTES {
        return Err(invalid("the archive has a header of more than 1 MiB"));
    }
    let mut bytes = vec![0; size as usize];
    input.read_exact(&mut bytes).map(|()| bytes)
}

fn parse<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.trim().parse().ok()
}

fn split_once(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let index = bytes.iter().position(|byte| *byte == separator)?;
    Some((&bytes[..index], &bytes[index + 1..]))
}

/// Each record is `LENGTH KEY=VALUE` and a line break.
fn parse_records(mut bytes: &[u8], records: &mut Records) -> io::Result<()> {
    while !bytes.is_empty() {
        let length = split_once(bytes, b' ').and_then(|(length, _)| parse(length));
        let parts = length.and_then(|length| bytes.split_at_checked(length));
        let (record, remaining) = parts.ok_or_else(damaged)?;
        let pair = split_once(record, b' ').and_then(|(_, line)| line.strip_suffix(b"\n"));
        let pair = pair.and_then(|pair| split_once(pair, b'='));
        let (key, value) = pair.ok_or_else(damaged)?;
        records.insert(key.to_owned(), value.to_owned());
        bytes = remaining;
    }
    Ok(())
}

fn number(records: &Records, key: &str) -> io::Result<Option<u64>> {
    let text = records.get(key.as_bytes());
    text.map(|text| parse(text).ok_or_else(damaged)).transpose()
}

/// Returns a path relative to the volume, and rejects `..`. As in tar, an absolute path counts as
/// relative.
fn relative(path: &[u8]) -> io::Result<PathBuf> {
    let path = Path::new(OsStr::from_bytes(path));
    let is_name = |part: &Component<'_>| matches!(part, Component::Normal(_));
    match path.components().any(|part| part == Component::ParentDir) {
        true => Err(invalid(&format!("{path:?} leads out of the volume"))),
        false => Ok(path.components().filter(is_name).collect()),
    }
}

fn parse_entry(
    header: &Header,
    records: &Records,
    size: u64,
    input: &mut dyn BufRead,
) -> io::Result<Entry> {
    let text = |key: &str| records.get(key.as_bytes()).map(Vec::as_slice);
    let name = header.path_bytes();
    let link = header.link_name_bytes().unwrap_or_default();
    let name = text("GNU.sparse.name").or(text("path")).unwrap_or(&name);
    let (path, link) = (relative(name)?, text("linkpath").unwrap_or(&link));
    let device = [header.device_major(), header.device_minor()]
        .map(|number| number.ok().flatten().unwrap_or_default());
    let kind = match header.entry_type() {
        EntryType::Directory => Kind::Directory,
        EntryType::Regular if name.ends_with(b"/") => Kind::Directory,
        EntryType::Regular | EntryType::Continuous => Kind::File {
            size,
            extents: std::iter::once(0..size).collect(),
        },
        EntryType::GNUSparse => read_gnu_map(header, input)?,
        EntryType::Symlink => Kind::Symlink(OsStr::from_bytes(link).into()),
        EntryType::Link => Kind::HardLink(relative(link)?),
        EntryType::Char => Kind::Special(FileType::CharacterDevice, device),
        EntryType::Block => Kind::Special(FileType::BlockDevice, device),
        EntryType::Fifo => Kind::Special(FileType::Fifo, [0; 2]),
        _ => return Err(invalid(&format!("{path:?} has an unknown type"))),
    };
    let attributes = records.iter().filter_map(|(key, value)| {
        let name = percent_encoding::percent_decode(key.strip_prefix(ATTRIBUTE_PREFIX)?);
        Some((Vec::from_iter(name), value.clone())).filter(|(name, _)| name != SELINUX_LABEL)
    });
    let attributes = BTreeMap::from_iter(attributes);
    let acls = ["SCHILY.acl.access", "SCHILY.acl.default"].map(text);
    let has_text_acl = acls.iter().flatten().any(|acl| !acl.is_empty());
    let mut names = attributes.keys();
    if has_text_acl && !names.any(|name| name.starts_with(b"system.posix_acl_")) {
        let message = format!("{path:?} has an ACL as text; tar needs --xattrs, and not --acls");
        return Err(invalid(&message));
    }
    let id = |key: &str, field: io::Result<u64>| {
        let id = number(records, key)?.or(field.ok());
        id.and_then(|id| u32::try_from(id).ok()).ok_or_else(damaged)
    };
    let seconds = header.mtime().unwrap_or_default().cast_signed();
    let properties = Properties {
        mode: header.mode().map_err(|_| damaged())? & 0o7777,
        uid: id("uid", header.uid())?,
        gid: id("gid", header.gid())?,
        modified: text("mtime").and_then(parse_time).unwrap_or((seconds, 0)),
        attributes,
    };
    Ok(Entry {
        path,
        kind,
        properties,
    })
}

fn parse_time(text: &[u8]) -> Option<(i64, u32)> {
    let (seconds, fraction) = split_once(text, b'.').unwrap_or((text, b""));
    let digits = [fraction, b"000000000"].concat();
    Some((parse(seconds)?, parse(&digits[..9])?))
}

fn extent(start: u64, length: u64) -> io::Result<Range<u64>> {
    Ok(start..start.checked_add(length).ok_or_else(damaged)?)
}

/// Reads the extents of a file with holes in the GNU format. They are in the header, and in further
/// blocks before the content.
fn read_gnu_map(header: &Header, input: &mut dyn BufRead) -> io::Result<Kind> {
    let (header, mut extents) = (header.as_gnu().ok_or_else(damaged)?, Vec::new());
    let mut add = |all: &[GnuSparseHeader]| {
        for item in all.iter().filter(|item| !item.is_empty()) {
            extents.push(extent(item.offset()?, item.length()?)?);
        }
        io::Result::Ok(())
    };
    add(&header.sparse)?;
    let (mut block, mut has_more) = (GnuExtSparseHeader::new(), header.is_extended());
    while has_more {
        input.read_exact(block.as_mut_bytes())?;
        add(block.sparse())?;
        has_more = block.is_extended();
    }
    let size = header.real_size()?;
    Ok(Kind::File { size, extents })
}

/// Reads the extents of a file with holes in the POSIX format.
///
/// They are at the start of the content, with one number per line: their count, and then the offset
/// and the length of each extent.
fn read_map(
    entry: &mut Entry,
    records: &Records,
    content: &mut io::Take<impl BufRead>,
) -> io::Result<()> {
    if !records.keys().any(|key| key.starts_with(b"GNU.sparse.")) {
        return Ok(());
    }
    let major_version = number(records, "GNU.sparse.major")?;
    let size = number(records, "GNU.sparse.realsize")?;
    let (Some(1), Some(size)) = (major_version, size) else {
        return Err(invalid("its holes have an earlier format than 1.0"));
    };
    let (before, mut extents) = (content.limit(), Vec::new());
    let mut next = || {
        let mut line = Vec::new();
        content.take(21).read_until(b'\n', &mut line)?;
        parse::<u64>(&line).ok_or_else(damaged)
    };
    for _ in 0..next()? {
        extents.push(extent(next()?, next()?)?);
    }
    let read = before - content.limit();
    entry.kind = Kind::File { size, extents };
    skip(content, read.next_multiple_of(TAR_BLOCK_BYTES) - read)
}
