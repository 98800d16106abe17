//! Volumes and directories of the host in a container.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Error, ErrorKind, Result};

/// A volume or a path of the host in a container, written as `VOLUME:/target[:ro]` or `/path:/target[:ro]`.
///
/// Both belong to the host of the container. A volume is created on first use, and stays when its container is removed. A path
/// must exist.
///
/// ```
/// use arpanet_core::runtime::Mount;
/// let mount: Mount = "data:/var/lib/postgresql".parse()?;
/// assert!(mount.is_volume() && !mount.is_read_only());
/// let mount: Mount = "/etc/ssl:/etc/ssl:ro".parse()?;
/// assert!(!mount.is_volume() && mount.is_read_only());
/// # Ok::<(), arpanet_core::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Mount {
    source: String,
    target: String,
    is_read_only: bool,
}

impl Mount {
    /// Returns the name of the volume, or the absolute path on the host.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Returns the absolute path in the container.
    #[must_use]
    pub fn target(&self) -> &str {
        &self.target
    }

    /// Whether the source is a volume, and not a path of the host.
    #[must_use]
    pub fn is_volume(&self) -> bool {
        !self.source.starts_with('/')
    }

    /// Whether the container cannot write to it.
    #[must_use]
    pub const fn is_read_only(&self) -> bool {
        self.is_read_only
    }
}

/// Whether Docker accepts a name for a volume.
fn is_volume_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    (2..=255).contains(&name.len())
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(is_allowed)
}

impl FromStr for Mount {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let invalid = |reason: &str| {
            let message = format!("{text:?} is not a mount: {reason}");
            Err(Error::new(ErrorKind::InvalidInput, message).with_hint(
                "write VOLUME:/target or /path:/target, and add :ro for read-only, as in data:/var/lib/data",
            ))
        };
        let (source, target, is_read_only) = match text.split(':').collect::<Vec<_>>()[..] {
            [source, target] | [source, target, "rw"] => (source, target, false),
            [source, target, "ro"] => (source, target, true),
            [_] => return invalid("it needs a source and a target"),
            _ => return invalid("the only options are ro and rw"),
        };
        if text.contains(char::is_control) {
            return invalid("it contains a control character");
        }
        if !source.starts_with('/') && !is_volume_name(source) {
            return invalid(
                "the source must be an absolute path, or a name of 2 to 255 letters, digits, _, . and -",
            );
        }
        if !target.starts_with('/') || target.trim_matches('/').is_empty() {
            return invalid("the target must be an absolute path other than /");
        }
        Ok(Self {
            source: source.to_owned(),
            target: target.to_owned(),
            is_read_only,
        })
    }
}

impl fmt::Display for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let option = if self.is_read_only { ":ro" } else { "" };
        write!(f, "{}:{}{option}", self.source, self.target)
    }
}

impl TryFrom<String> for Mount {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<Mount> for String {
    fn from(mount: Mount) -> Self {
        mount.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_syntax_of_docker() {
        for (text, expected) in [
            ("data:/data", "data:/data"),
            ("my_app.db-1:/data:rw", "my_app.db-1:/data"),
            ("/srv/my files:/data/:ro", "/srv/my files:/data/:ro"),
        ] {
            let json = serde_json::to_value(text.parse::<Mount>().unwrap()).unwrap();
            assert_eq!(json, expected);
        }
        for (text, reason) in [
            ("/data", "a source and a target"),
            ("data:/data:z", "only options"),
            ("./data:/data", "the source"),
            (":/data", "the source"),
            ("d:/data", "the source"),
            ("data:data", "the target"),
            ("data:/", "the target"),
            ("/a\0:/data", "control character"),
        ] {
            let error = text.parse::<Mount>().unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
    }
}
