//! Starts Podman's service with Docker's API in separate namespaces.

use std::io;
use std::path::Path;

use crate::docker::{PID_FILE, SEARCH_PATH, SOCKET};

/// Settings that work without systemd. They also replace those of this machine.
const CONTAINERS_CONF: &str = r#"[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
"#;

/// Allows plain HTTP for registries on the loopback interface, which is the default of Docker.
const REGISTRIES_CONF: &str = r#"[[registry]]
location = "127.0.0.1"
insecure = true
"#;

/// Writes the process id to a file, because Podman does not do so.
const START_SCRIPT: &str = r#"echo $$ >"$0"; mkdir -p /run/lock; exec "$@""#;

/// Directory of Podman's containers, with one subdirectory for each id.
const CONTAINERS: &str = "overlay-containers";

/// The command line of the service. Also writes its settings next to its data.
pub(crate) fn command_line(data_dir: &Path) -> io::Result<Vec<String>> {
    std::fs::create_dir_all(data_dir)?;
    let containers_conf = data_dir.with_extension("conf");
    std::fs::write(&containers_conf, CONTAINERS_CONF)?;
    let registries_conf = data_dir.with_extension("registries");
    std::fs::write(&registries_conf, REGISTRIES_CONF)?;
    let mut arguments = vec![
        "env".to_owned(),
        format!("PATH={SEARCH_PATH}"),
        format!("CONTAINERS_CONF={}", containers_conf.display()),
        format!("CONTAINERS_REGISTRIES_CONF={}", registries_conf.display()),
    ];
    arguments.extend(["sh", "-c", START_SCRIPT, PID_FILE, "podman"].map(String::from));
    arguments.push(format!("--root={}", data_dir.display()));
    // The lab accesses these files from outside of the engine's namespaces.
    arguments.push(format!("--runroot={}.run", data_dir.display()));
    // Podman's default depends on the file system of the temporary directory.
    arguments.push("--storage-driver=overlay".to_owned());
    arguments.extend(["system", "service", "--time=0"].map(String::from));
    arguments.push(format!("unix://{SOCKET}"));
    Ok(arguments)
}

/// The control groups of all containers that exist.
pub(crate) fn container_cgroups(data_dir: &Path) -> Vec<String> {
    let Ok(containers) = std::fs::read_dir(data_dir.join(CONTAINERS)) else {
        return Vec::new();
    };
    let ids = containers.flatten();
    let ids = ids.filter(|entry| entry.path().is_dir());
    ids.map(|entry| format!("libpod_parent/libpod-{}", entry.file_name().display()))
        .collect()
}
