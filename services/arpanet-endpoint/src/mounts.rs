//! The volumes and bind mounts of a container.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::json::Json;
use crate::labels;

/// Paths that have the same purpose on every host, with everything below them.
const ON_EVERY_HOST: [&str; 9] = [
    "/etc/localtime",
    "/etc/timezone",
    "/usr/share/zoneinfo",
    "/etc/ssl/certs",
    "/lib/modules",
    "/proc",
    "/sys",
    "/dev/null",
    "/dev/urandom",
];

/// Whether a path is the socket of an engine or an endpoint.
pub(crate) fn is_docker_socket(path: &str) -> bool {
    Path::new(path).ends_with("docker.sock")
}

/// Whether a bind mount of this path works on any node.
pub(crate) fn is_on_every_host(path: &str) -> bool {
    let is_below = |parent: &&str| Path::new(path).starts_with(parent);
    is_docker_socket(path) || (ON_EVERY_HOST.iter().any(is_below) && !path.contains(".."))
}

/// Whether an engine has generated the name of a volume.
pub(crate) fn is_anonymous(name: &str) -> bool {
    labels::is_container_id(name)
}

/// A volume or bind mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mount {
    /// A clean path, which starts with a slash, or the name of a volume. Empty for a new anonymous volume.
    pub(crate) source: String,
    pub(crate) target: String,
    pub(crate) is_writable: bool,
}

impl Mount {
    fn new(source: &str, target: &str, is_writable: bool) -> Self {
        Self {
            source: clean(source),
            target: clean(target),
            is_writable,
        }
    }

    pub(crate) fn is_bind(&self) -> bool {
        self.source.starts_with('/')
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        self.source.is_empty() || is_anonymous(&self.source)
    }
}

/// Resolves dots and repeated slashes in an absolute path, as engines do.
pub(crate) fn clean(path: &str) -> String {
    if !path.starts_with('/') {
        return path.to_owned();
    }
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

/// Returns the mounts of a request that creates a container, without those of its image.
pub(crate) fn requested(body: &Value) -> Vec<Mount> {
    let (host, mut mounts) = (body.field("HostConfig"), Vec::new());
    for bind in host.field("Binds").items() {
        mounts.push(match Vec::from_iter(bind.text().splitn(3, ':'))[..] {
            [source, target, options] => {
                Mount::new(source, target, !options.split(',').any(|it| it == "ro"))
            }
            [source, target] => Mount::new(source, target, true),
            _ => Mount::new("", bind.text(), true),
        });
    }
    for mount in host.field("Mounts").items() {
        if ["bind", "volume"].contains(&mount.field("Type").text()) {
            let [source, target] = ["Source", "Target"].map(|it| mount.field(it).text());
            mounts.push(Mount::new(source, target, mount.field("ReadOnly") != true));
        }
    }
    add_anonymous(&mut mounts, body.field("Volumes"));
    mounts
}

/// Adds the `Volumes` of a container or an image, unless another mount has their target.
pub(crate) fn add_anonymous(mounts: &mut Vec<Mount>, volumes: &Value) {
    for (target, _) in volumes.entries() {
        let mount = Mount::new("", target, true);
        if mounts.iter().all(|other| other.target != mount.target) {
            mounts.push(mount);
        }
    }
}

/// Returns the mounts of a listed or inspected container.
pub(crate) fn listed(container: &Value) -> Vec<Mount> {
    let mounts = container["Mounts"].items().iter().filter_map(|mount| {
        let source = match mount["Type"].text() {
            "volume" => &mount["Name"],
            "bind" => &mount["Source"],
            _ => return None,
        };
        Some(Mount::new(
            source.text(),
            mount["Destination"].text(),
            mount["RW"] == true,
        ))
    });
    mounts.collect()
}

/// Replaces a volume by a new anonymous one.
pub(crate) fn renew_volume(host_config: &mut Value, volume: &str) {
    for (name, list) in host_config.object_mut() {
        for item in list.as_array_mut().into_iter().flatten() {
            if name.eq_ignore_ascii_case("Binds")
                && let [source, target, ..] = Vec::from_iter(item.text().split(':'))[..]
                && source == volume
            {
                *item = target.into();
            } else if name.eq_ignore_ascii_case("Mounts") && item.field("Source") == volume {
                *item.field_mut("Source") = "".into();
            }
        }
    }
}

/// Makes an inspected `HostConfig` name the volume of a mount, also an anonymous one. With `no_copy`, the image does not fill it.
pub(crate) fn pin_volume(host_config: &mut Value, mount: &Mount, no_copy: bool) {
    if let Some(binds) = host_config["Binds"].as_array_mut() {
        binds.retain(|it| clean(it.text()) != mount.target);
        let has_target = |bind: &&mut Value| {
            bind.text().split(':').nth(1).map(clean).as_ref() == Some(&mount.target)
        };
        if let Some(bind) = binds.iter_mut().find(has_target) {
            if no_copy
                && !bind
                    .text()
                    .split([':', ','])
                    .skip(2)
                    .any(|it| it == "nocopy")
            {
                let separator = if bind.text().matches(':').count() > 1 {
                    ','
                } else {
                    ':'
                };
                *bind = format!("{}{separator}nocopy", bind.text()).into();
            }
            return;
        }
    }
    let mut all = host_config["Mounts"].take().into_items();
    let index = all
        .iter()
        .position(|it| clean(it["Target"].text()) == mount.target);
    let index = index.unwrap_or_else(|| {
        all.push(json!({"Type": "volume", "Target": mount.target, "ReadOnly": !mount.is_writable}));
        all.len() - 1
    });
    all[index]["Source"] = mount.source.as_str().into();
    if no_copy {
        all[index]["VolumeOptions"]["NoCopy"] = true.into();
    }
    host_config["Mounts"] = all.into();
}

/// Replaces the sources of bind mounts, given their clean source and target. Returns the old sources by these targets.
pub(crate) fn replace_sources(
    host_config: &mut Value,
    replacement: impl Fn(&str, &str) -> Option<String>,
) -> BTreeMap<String, String> {
    let mut replaced = BTreeMap::new();
    let mut replace = |source: &str, target: &str| {
        let new = replacement(&clean(source), &clean(target));
        let new = new.filter(|new| source.starts_with('/') && new != source)?;
        replaced.insert(clean(target), source.to_owned());
        Some(new)
    };
    for (name, list) in host_config.object_mut() {
        for item in list.as_array_mut().into_iter().flatten() {
            if name.eq_ignore_ascii_case("Binds")
                && let Some((source, rest)) = item.text().split_once(':')
                && let Some(new) = replace(source, rest.split(':').next().unwrap_or(rest))
            {
                *item = format!("{new}:{rest}").into();
            } else if name.eq_ignore_ascii_case("Mounts")
                && let Some(new) = replace(item.field("Source").text(), item.field("Target").text())
            {
                *item.field_mut("Source") = new.into();
            }
        }
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pins_named_and_anonymous_volumes() {
        let mut config = json!({"Binds": ["/a", "b:/b/:ro", "c:/c"], "Mounts": [{"Type": "volume", "Target": "/d"}]});
        for (name, no_copy) in [
            ("a", false),
            ("b", true),
            ("b", true),
            ("c", true),
            ("d", true),
        ] {
            pin_volume(
                &mut config,
                &Mount::new(name, &format!("/{name}"), true),
                no_copy,
            );
        }
        let mounts = json!([
            {"Type": "volume", "Target": "/d", "Source": "d", "VolumeOptions": {"NoCopy": true}},
            {"Type": "volume", "Target": "/a", "Source": "a", "ReadOnly": false},
        ]);
        assert_eq!(
            config,
            json!({"Binds": ["b:/b/:ro,nocopy", "c:/c:nocopy"], "Mounts": mounts})
        );
    }

    #[test]
    fn reads_and_changes_binds_and_mounts() {
        let mut config = json!({
            "Binds": ["/anonymous", "data:/data:ro", "/run/docker.sock:/var/run/docker.sock:ro"],
            "mounts": [
                {"Type": "tmpfs", "Source": "x"},
                {"Type": "volume", "Target": "/anonymous"},
                {"type": "bind", "source": "/run/docker.sock"},
            ],
        });
        let new = |source: &str, _: &str| is_docker_socket(source).then(|| "/new".to_owned());
        let old = replace_sources(&mut config, new);
        assert_eq!(old["/var/run/docker.sock"], "/run/docker.sock");
        assert_eq!(config["Binds"][2], "/new:/var/run/docker.sock:ro");
        let sources = |config: &Value| {
            Vec::from_iter(
                requested(&json!({"HostConfig": config}))
                    .into_iter()
                    .map(|it| it.source),
            )
        };
        assert_eq!(sources(&config), ["", "data", "/new", "", "/new"]);
        renew_volume(&mut config, "data");
        assert_eq!(config["Binds"][1], "/data");
    }

    #[test]
    fn exempts_only_paths_that_every_host_has() {
        assert!(is_on_every_host("/sys/fs/cgroup") && is_on_every_host("/var/run/docker.sock"));
        for path in ["/system", "/proc/../home", "/etc", "/"] {
            assert!(!is_on_every_host(path), "{path}");
        }
    }
}
