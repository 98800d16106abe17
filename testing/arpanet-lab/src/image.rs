//! The container image of the lab's engines, made of Debian's busybox. No registry is needed.

use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

use arpanet_core::{Error, ErrorKind, Result};
use tar::{Builder, EntryType, Header};

/// The program of Debian's package `busybox-static`.
pub(crate) const BUSYBOX: &str = "/bin/busybox";
/// The content of `/etc/passwd`.
pub(crate) const USERS: &str =
    "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n";
/// The content of `/etc/group`.
pub(crate) const GROUPS: &str = "root:x:0:\nnogroup:x:65534:\n";

/// Name of the image in the lab's engines.
pub const IMAGE: &str = "arpanet2-lab";

/// Writes the image's file system as a tar archive for `docker import`. It contains busybox with all its commands.
///
/// # Errors
/// [`ErrorKind::NotFound`] if Debian's package `busybox-static` is not installed.
pub(crate) fn write_image(out: impl Write) -> Result<()> {
    if !Path::new(BUSYBOX).exists() {
        return Err(
            Error::new(ErrorKind::NotFound, format!("there is no {BUSYBOX}"))
                .with_hint("install Debian's package busybox-static"),
        );
    }
    write_files(out).map_err(|source| {
        Error::new(ErrorKind::Internal, "cannot create the image of the lab").with_source(source)
    })
}

fn write_files(out: impl Write) -> io::Result<()> {
    let mut image = Builder::new(out);
    for directory in ["bin/", "etc/", "root/", "tmp/", "var/"] {
        let mode = if directory == "tmp/" { 0o1777 } else { 0o755 };
        let mut header = header(EntryType::Directory, mode, 0);
        image.append_data(&mut header, directory, io::empty())?;
    }
    for (path, mode, content) in [
        ("bin/busybox", 0o755, &std::fs::read(BUSYBOX)?[..]),
        ("etc/passwd", 0o644, USERS.as_bytes()),
        ("etc/group", 0o644, GROUPS.as_bytes()),
    ] {
        let mut header = header(EntryType::Regular, mode, content.len() as u64);
        image.append_data(&mut header, path, content)?;
    }
    let output = Command::new(BUSYBOX).arg("--list").output()?;
    for applet in String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter(|applet| *applet != "busybox")
    {
        let mut header = header(EntryType::Symlink, 0o777, 0);
        image.append_link(&mut header, format!("bin/{applet}"), "busybox")?;
    }
    image.finish()
}

fn header(kind: EntryType, mode: u32, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size);
    header
}
