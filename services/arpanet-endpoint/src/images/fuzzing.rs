//! The code of the fuzz target, which is also run by a test. Compiled with `--cfg fuzzing` or `test` only.
#![allow(
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "for fuzz targets only"
)]

use std::io::Cursor;

use super::archive::{Archive, Layer, Part};

/// Reads the bytes as an archive, and as lines of the form `PATH CONTENT`. A complete copy must describe the same image.
pub fn image_archives(bytes: &[u8]) {
    for bytes in [bytes.to_vec(), pack(bytes)] {
        if let Ok(archive) = Archive::read(Cursor::new(&bytes)) {
            let copy = Archive::read(Cursor::new(compose(&archive, &bytes, 0))).unwrap();
            assert_eq!(copy.ids()[1], archive.ids()[1]);
            assert_eq!(copy.layer_ids(), archive.layer_ids());
            assert_eq!(compose(&archive, &bytes, 1).len() % 512, 0);
        }
    }
}

fn pack(lines: &[u8]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for line in String::from_utf8_lossy(lines).lines() {
        let (path, content) = line.split_once(' ').unwrap_or((line, ""));
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        let _ = builder.append_data(&mut header, path, content.as_bytes());
    }
    builder.into_inner().unwrap()
}

fn compose(archive: &Archive, source: &[u8], skipped_layers: usize) -> Vec<u8> {
    let offset = |value: u64| usize::try_from(value).unwrap();
    let parts = archive.parts(skipped_layers).into_iter();
    let parts = parts.flat_map(|part| match part {
        Part::Bytes(bytes) => bytes.to_vec(),
        Part::Stored(Layer { range, .. }) => {
            source[offset(range.start)..offset(range.end)].to_vec()
        }
    });
    parts.collect()
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::corpus::{check_inputs, seed_directory};

    use super::*;

    #[test]
    fn handles_arbitrary_archives() {
        check_inputs(seed_directory("image_archives"), 2_000, image_archives);
    }

    #[test]
    fn omits_a_layer_unless_a_higher_one_repeats_it() {
        for layout in ["docker-20", "oci"] {
            let source =
                pack(&std::fs::read(seed_directory("image_archives").join(layout)).unwrap());
            let archive = Archive::read(Cursor::new(&source)).unwrap();
            let layers = [0, 1, 2, 3].map(|skipped| {
                let copy = String::from_utf8(compose(&archive, &source, skipped)).unwrap();
                ["base\0", "top\0"].map(|content| copy.matches(content).count())
            });
            assert_eq!(layers, [[1, 1], [0, 1], [0, 1], [0, 0]], "{layout}");
            assert!(Archive::read(Cursor::new(&source[..source.len() - 1500])).is_err());
        }
    }
}
