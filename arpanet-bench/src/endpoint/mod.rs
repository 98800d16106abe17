//! Measures the cluster endpoint of three engines, and compares it with one engine and with Docker Swarm.

mod application;
mod containers;
mod http;
mod images;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use indicatif::ProgressBar;

use crate::arpanet2::Arpanet2;
use crate::comparison::{Row, format_table};
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{HOST_COUNT, LabHosts};
use crate::report::Machine;
use crate::system::{System, SystemKind};

const ENDPOINT_SOCKET: &str = "run/arpanet2/docker.sock";
const ENGINE_SOCKET: &str = "run/docker.sock";

/// Creates a cluster on the hosts, measures, and returns the table. `packages` is the directory that `.ci/docker` prints.
pub(crate) fn measure(
    hosts: &Arc<LabHosts>,
    packages: &Path,
    machine: &Machine,
    rounds: u16,
    progress: &ProgressBar,
) -> Outcome<String> {
    let cluster = Arpanet2 {
        hosts: Arc::clone(hosts),
        kind: SystemKind::Arpanet2,
        backend: PathBuf::new(),
    };
    cluster.create_cluster()?;
    (2..=HOST_COUNT).try_for_each(|host| cluster.join(host))?;
    let plugins = packages.join("usr/libexec/docker/cli-plugins");
    let script = format!(
        "mkdir /run/client && ln -s '{}' /run/client",
        plugins.display()
    );
    hosts.shell(1, &script)?;

    progress.set_message("copying an image");
    let mut rows = images::measure(hosts, rounds)?;
    progress.set_message("starting the application");
    rows.extend(application::measure(hosts, rounds)?);
    progress.set_message("creating and listing containers");
    rows.extend(containers::measure(hosts, rounds)?);

    Ok(format!(
        "{}\nVersions: arpanet2 {}, Docker {}, Compose {}.\n",
        format_table("endpoint", &rows, machine, rounds),
        cluster.version()?,
        hosts.docker(1, "version --format {{.Server.Version}}")?,
        run_client(hosts, "docker compose version --short")?,
    ))
}

/// Runs a script on the first host, whose Docker client uses the endpoint and has Compose and buildx.
fn run_client(hosts: &LabHosts, script: &str) -> Outcome<String> {
    let settings =
        format!("export DOCKER_HOST=unix:///{ENDPOINT_SOCKET} DOCKER_CONFIG=/run/client");
    hosts.shell(1, &format!("set -e; {settings}; {script}"))
}

/// Returns the directory in `/proc` of a host's Docker engine.
fn engine_process(hosts: &LabHosts, host: u8) -> Outcome<PathBuf> {
    let process = hosts.processes(host, &["dockerd "])?.pop();
    process.ok_or_else(|| Failure::new(format!("node{host} runs no Docker engine")))
}
