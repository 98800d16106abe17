//! The paths in a backup. Users see them when they restore with plain restic, so they never change.

use arpanet_endpoint::data::{DataKind, Part, Stage};
use serde::{Deserialize, Serialize};

pub(crate) const ROOT: &str = "/data";
pub(crate) const MANIFEST: &str = "/data/manifest.json";
/// A backup by a command has only this file.
pub(crate) const DUMP: &str = "/data/dump";

/// What a restore needs to know beside the files.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) parts: Vec<Part>,
    /// The bytes that the files have used on their disk.
    pub(crate) used_bytes: u64,
    /// The files have the ids of the host's users, which differ from those of containers with `userns-remap`.
    pub(crate) user_mapping: String,
    /// Whether the files are those of one member of a group with a leader check.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_of_member: bool,
}

/// The start of the directories of named volumes.
pub(crate) const VOLUMES: &str = "/data/volumes/";

/// Returns the directory of a part. The names of anonymous volumes and the paths of hosts can change, so their targets identify them.
pub(crate) fn directory(part: &Part) -> String {
    match part.kind {
        DataKind::Volume => format!("{VOLUMES}{}", part.source),
        DataKind::Path => format!("{ROOT}/paths/{}", escape(&part.target)),
        _ => format!("{ROOT}/anonymous/{}", escape(&part.target)),
    }
}

/// Returns the path of a part's files.
pub(crate) fn content(part: &Part) -> String {
    match part.kind {
        DataKind::Path => format!("{}/{}", directory(part), Stage::PATH_ENTRY),
        _ => directory(part),
    }
}

/// Turns a path into a name that no other path gets, and that has no character of restic's patterns.
fn escape(path: &str) -> String {
    String::from_iter(path.trim_start_matches('/').bytes().map(|byte| match byte {
        b'/' => "_".to_owned(),
        _ if byte.is_ascii_alphanumeric() || b".-".contains(&byte) => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_targets_get_different_names() {
        let names = ["/var/lib/db", "/var/lib_db", "/a b*"].map(escape);
        assert_eq!(names, ["var_lib_db", "var_lib%5Fdb", "a%20b%2A"]);
    }
}
