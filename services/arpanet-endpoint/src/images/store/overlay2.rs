//! The classic image store with its default driver, which has only the unpacked files of each layer.
//!
//! The engine stores the remaining bytes of a layer's archive, such as the headers, in the format
//! of tar-split. This module rebuilds the archive from both parts, as `docker save` does.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flate2::read::MultiGzDecoder;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, openat2, statat};
use serde::Deserialize;
use serde_json::Value;

use super::read_json;
use crate::docker::Json;
use crate::images::archive::{Archive, Layer, hash, sha256_of};
use crate::images::export::{Export, LayerSource};

pub(super) const CONFIGS: &str = "image/overlay2/imagedb/content/sha256";
/// The directory with one subdirectory per layer. Each is named by the digest of the chain up to
/// that layer.
pub(super) const LAYERS: &str = "image/overlay2/layerdb/sha256";
/// The type of an [`Entry`] that contains raw bytes of the archive. Entries of the other type name
/// a file.
const SEGMENT: u8 = 2;

pub(super) fn find(data_root: &Path, image: &Value) -> Option<Export> {
    let (config, settings) = read_json(&data_root.join(CONFIGS), &image["Id"])?;
    let (mut layers, mut sources, mut chain) = (Vec::new(), BTreeMap::new(), String::new());
    for id in settings["rootfs"]["diff_ids"].items() {
        let (id, own_hash) = (id.text(), sha256_of(id.text())?);
        chain = match layers.is_empty() {
            true => own_hash.to_owned(),
            false => hash(format!("sha256:{chain} {id}").as_bytes()),
        };
        let metadata = data_root.join(LAYERS).join(&chain);
        let name = fs::read_to_string(metadata.join("cache-id")).ok()?;
        let layer = UnpackedLayer {
            entries: metadata.join("tar-split.json.gz"),
            files: data_root.join("overlay2").join(name.trim()).join("diff"),
        };
        layers.push(Layer::new(id, own_hash, 0..layer.size().ok()?, &[]));
        sources.insert(own_hash.to_owned(), LayerSource::Unpacked(layer));
    }
    let archive = Archive::new(config.into(), layers);
    Some(Export { archive, sources })
}

/// A line of tar-split. `payload` and `name_raw` are in Base64.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Entry {
    r#type: u8,
    payload: Option<String>,
    name: String,
    /// The replacement for `name` if the name is not UTF-8.
    name_raw: Option<String>,
    size: u64,
}

/// The paths of a layer. Its methods block.
#[derive(Debug, Clone)]
pub(in crate::images) struct UnpackedLayer {
    entries: PathBuf,
    files: PathBuf,
}

impl UnpackedLayer {
    fn entries(&self) -> io::Result<impl Iterator<Item = io::Result<Entry>>> {
        let lines = BufReader::new(MultiGzDecoder::new(File::open(&self.entries)?)).lines();
        Ok(lines.map(|line| Ok(serde_json::from_str(&line?)?)))
    }

    /// Returns the size of the archive, without opening the layer's files.
    fn size(&self) -> io::Result<u64> {
        self.entries()?.try_fold(0, |sum: u64, entry| {
            let entry = entry?;
            Ok(sum.saturating_add(match entry.r#type {
                SEGMENT => decode(entry.payload)?.len() as u64,
                _ => entry.size,
            }))
        })
    }

    /// Writes the archive.
    pub(in crate::images) fn write(&self, output: &mut impl Write) -> io::Result<()> {
        let directory = File::open(&self.files)?;
        for entry in self.entries()? {
            let entry = entry?;
            if entry.r#type == SEGMENT {
                output.write_all(&decode(entry.payload)?)?;
            } else if entry.size > 0 {
                let name = [entry.name.into_bytes(), decode(entry.name_raw)?].concat();
                io::copy(&mut open_file(&directory, &name)?.take(entry.size), output)?;
            }
        }
        Ok(())
    }
}

fn decode(text: Option<String>) -> io::Result<Vec<u8>> {
    let bytes = BASE64_STANDARD.decode(text.unwrap_or_default());
    bytes.map_err(io::Error::other)
}

/// Opens a file of a layer. The image's author chose the name, so only regular files inside the
/// directory are accepted.
fn open_file(directory: &File, name: &[u8]) -> io::Result<File> {
    let name = name.strip_prefix(b"/").unwrap_or(name);
    let mode = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode;
    if FileType::from_raw_mode(mode) != FileType::RegularFile {
        return Err(io::Error::other("a file of a layer has another type"));
    }
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    Ok(openat2(directory, name, OFlags::CLOEXEC, Mode::empty(), resolve)?.into())
}
