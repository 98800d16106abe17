//! The one rule for data: a container has data if it has a named volume of any driver, a writable bind mount, or an anonymous volume.

use std::fmt;

use arpanet_core::label;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::json::Json;
use crate::mounts::{self, Mount};

/// The end of a hint for a refusal that an anonymous volume has caused.
pub(crate) const DISPOSABLE_HINT: &str = "if its anonymous volumes are only a cache, give the container the label arpanet.disposable=true";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum DataKind {
    Volume,
    Path,
    Anonymous,
    /// A kind of a later version.
    #[serde(other)]
    Other,
}

/// Something that a container stores outside of its own file system.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Data {
    pub(crate) kind: DataKind,
    /// The volume's name or the host's path. For an anonymous volume, the path in the container.
    pub(crate) name: String,
}

impl fmt::Display for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = match self.kind {
            DataKind::Volume => "the volume",
            DataKind::Path => "the path",
            DataKind::Anonymous => "the anonymous volume at",
            DataKind::Other => "the data at",
        };
        write!(f, "{noun} {}", self.name)
    }
}

/// Returns the data of a container with these mounts and labels. Anonymous volumes are last.
pub(crate) fn data_of(mounts: &[Mount], labels: &Value) -> Vec<Data> {
    let is_disposable = is_disposable(labels) == Some(true);
    let data = mounts.iter().filter_map(|mount| {
        let (kind, name) = match mount {
            _ if mount.is_anonymous() && is_disposable => return None,
            _ if mount.is_anonymous() => (DataKind::Anonymous, &mount.target),
            _ if !mount.is_bind() => (DataKind::Volume, &mount.source),
            _ if !mount.is_writable || mounts::is_on_every_host(&mount.source) => return None,
            _ => (DataKind::Path, &mount.source),
        };
        let name = name.clone();
        Some(Data { kind, name })
    });
    let mut data = Vec::from_iter(data);
    data.sort();
    data.dedup();
    data
}

/// Reads the label `arpanet.disposable`. Returns `None` for an invalid value.
pub(crate) fn is_disposable(labels: &Value) -> Option<bool> {
    crate::labels::parse_flag(labels[label::DISPOSABLE].text())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn finds_the_same_data_in_a_request_and_in_a_list() {
        let anonymous = "a".repeat(64);
        let request = json!({
            "Volumes": {"/cache": {}, "/d": {}},
            "HostConfig": {
                "Binds": ["nfs:/n:ro", "/srv//db/./:/d:z", "/srv/a.conf:/a:z,ro", "/run/docker.sock:/s"],
                "Mounts": [{"Type": "bind", "Source": "/r", "Target": "/r", "ReadOnly": true}, {"Type": "tmpfs", "Target": "/t"}],
            },
        });
        let listed = json!({"Mounts": [
            {"Type": "volume", "Name": anonymous, "Source": "/var/lib/docker/a", "Destination": "/cache", "RW": true},
            {"Type": "volume", "Name": "nfs", "Destination": "/n", "RW": false},
            {"Type": "bind", "Source": "/srv/db", "Destination": "/d", "RW": true},
            {"Type": "bind", "Source": "/srv/a.conf", "Destination": "/a", "RW": false},
            {"Type": "bind", "Source": "/run/docker.sock", "Destination": "/s", "RW": true},
            {"Type": "tmpfs", "Destination": "/t", "RW": true},
        ]});
        let all = [
            "the volume nfs",
            "the path /srv/db",
            "the anonymous volume at /cache",
        ];
        for mounts in [mounts::requested(&request), mounts::listed(&listed)] {
            for (value, count) in [("", 3), ("'True'", 2), ("maybe", 3)] {
                let data = data_of(&mounts, &json!({label::DISPOSABLE: value}));
                assert_eq!(
                    Vec::from_iter(data.iter().map(Data::to_string)),
                    all[..count]
                );
            }
        }
    }
}
