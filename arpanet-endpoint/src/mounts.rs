//! The volumes and bind mounts of a container.

use std::path::Path;

use serde_json::Value;

use crate::json::Json;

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
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the paths and volume names that a `HostConfig` mounts. Paths start with a slash.
pub(crate) fn sources(host_config: &Value) -> impl Iterator<Item = &str> {
    let binds = host_config.field("Binds").items().iter();
    let binds = binds.filter_map(|bind| Some(bind.text().split_once(':')?.0));
    let mounts = host_config.field("Mounts").items().iter();
    let mounts = mounts.filter(|mount| ["bind", "volume"].contains(&mount.field("Type").text()));
    binds
        .chain(mounts.map(|mount| mount.field("Source").text()))
        .filter(|source| !source.is_empty())
}

/// Replaces the source of all mounts of the `old` paths.
pub(crate) fn replace_source(host_config: &mut Value, old: &[&Path], new: &Path) {
    let (is_old, new) = (|path: &str| old.contains(&Path::new(path)), new.display());
    for (name, list) in host_config.object_mut() {
        for item in list.as_array_mut().into_iter().flatten() {
            if name.eq_ignore_ascii_case("Binds")
                && let Some((_, rest)) = item.text().split_once(':').filter(|it| is_old(it.0))
            {
                *item = format!("{new}:{rest}").into();
            } else if name.eq_ignore_ascii_case("Mounts") && is_old(item.field("Source").text()) {
                *item.field_mut("Source") = new.to_string().into();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
        replace_source(
            &mut config,
            &[Path::new("/run/docker.sock")],
            Path::new("/new"),
        );
        assert_eq!(Vec::from_iter(sources(&config)), ["data", "/new", "/new"]);
        assert_eq!(config["Binds"][2], "/new:/var/run/docker.sock:ro");
    }

    #[test]
    fn exempts_only_paths_that_every_host_has() {
        assert!(is_on_every_host("/sys/fs/cgroup") && is_on_every_host("/var/run/docker.sock"));
        for path in ["/system", "/proc/../home", "/etc", "/"] {
            assert!(!is_on_every_host(path), "{path}");
        }
    }
}
