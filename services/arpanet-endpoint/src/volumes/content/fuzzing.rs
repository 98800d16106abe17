//! The code of the fuzz target for archives of volumes, which is also run by a test. Compiled with `--cfg fuzzing` or `test` only.
#![allow(
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "for fuzz targets only"
)]

use std::fs;
use std::os::unix::fs::MetadataExt;

use tar::{Builder, EntryType, Header};

use super::{digest, pack, unpack};
use crate::files::fuzzing::{Line, check_confinement};

/// Unpacks the bytes as an archive, and as lines. The kind `x` is a record of the next file's extended header, with its key and its value.
///
/// Nothing outside of the volume may change, and the copy of an accepted volume must be equal to it.
pub fn volume_archives(bytes: &[u8]) {
    check_confinement(bytes, |volume, lines| {
        fs::create_dir(volume).unwrap();
        let own = volume.metadata().unwrap();
        let mut builder = Builder::new(Vec::new());
        for Line { kind, path, text } in lines {
            let (mut header, mut content) = (Header::new_ustar(), &b""[..]);
            let mut records = vec![("path", path.as_bytes()), ("linkpath", text.as_bytes())];
            header.set_entry_type(match kind {
                'd' => EntryType::Directory,
                'l' => EntryType::Symlink,
                'h' => EntryType::Link,
                _ => EntryType::Regular,
            });
            match kind {
                'x' => records = vec![(path, text.as_bytes())],
                'f' => content = text.as_bytes(),
                _ => {}
            }
            builder.append_pax_extensions(records).unwrap();
            if *kind != 'x' {
                header.set_mode(0o751);
                header.set_uid(own.uid().into());
                header.set_gid(own.gid().into());
                header.set_size(content.len() as u64);
                builder.append_data(&mut header, "file", content).unwrap();
            }
        }
        let _ = unpack(volume, bytes);
        if unpack(volume, &builder.into_inner().unwrap()[..]).is_ok() {
            let (mut archive, copy) = (Vec::new(), volume.with_extension("new"));
            fs::create_dir(&copy).unwrap();
            pack(volume, &mut archive).unwrap();
            unpack(&copy, &archive[..]).unwrap();
            assert_eq!(digest(&copy).unwrap(), digest(volume).unwrap());
        }
    });
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::corpus::{check_inputs, seed_directory};

    #[test]
    fn no_archive_writes_outside_of_its_volume() {
        check_inputs(
            seed_directory("volume_archives"),
            2_000,
            super::volume_archives,
        );
    }
}
