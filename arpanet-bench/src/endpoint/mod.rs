//! Measures the cluster endpoint of three engines, and compares it with one engine and with Docker Swarm.

mod application;
mod containers;
mod http;
mod images;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use indicatif::ProgressBar;

use crate::arpanet2::Arpanet2;
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{HOST_COUNT, LabHosts};
use crate::report::{Machine, format_value, median};
use crate::system::{System, SystemKind};

const ENDPOINT_SOCKET: &str = "run/arpanet2/docker.sock";
const ENGINE_SOCKET: &str = "run/docker.sock";

/// A line of the table: a median of the endpoint, and the value to compare it with.
#[derive(Debug)]
struct Row {
    title: String,
    value: f64,
    reference: Option<(&'static str, f64)>,
}

impl Row {
    fn new(title: impl Into<String>, samples: &[f64]) -> Self {
        Self {
            title: title.into(),
            value: median(samples),
            reference: None,
        }
    }

    const fn compared_with(mut self, name: &'static str, value: f64) -> Self {
        self.reference = Some((name, value));
        self
    }

    fn format(&self) -> String {
        let comparison = match self.reference {
            Some((name, reference)) => format!(
                "{name} | {} | {:+.1} | {:.2}",
                format_value(reference),
                self.value - reference,
                self.value / reference
            ),
            None => "| | |".to_owned(),
        };
        format!(
            "| {} | {} | {comparison} |\n",
            self.title,
            format_value(self.value)
        )
    }
}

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

    let rows: String = rows.iter().map(Row::format).collect();
    Ok(format!(
        "| | endpoint | compared with | its value | difference | ratio |\n| --- | ---: | --- | ---: | ---: | ---: |\n{rows}\n\
         Machine: {machine}. {rounds} rounds.\n\nVersions: arpanet2 {}, Docker {}, Compose {}.\n",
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

#[cfg(test)]
mod tests {
    use super::Row;

    #[test]
    fn a_row_has_the_median_and_its_comparison() {
        let row = Row::new("ps, ms", &[90.0, 30.0, 20.0]);
        assert_eq!(row.format(), "| ps, ms | 30.0 | | | | |\n");
        let row = row.compared_with("engine", 20.0);
        assert_eq!(
            row.format(),
            "| ps, ms | 30.0 | engine | 20.0 | +10.0 | 1.50 |\n"
        );
    }
}
