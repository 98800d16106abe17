//! A cluster, and a Compose project whose directory is the same on all hosts.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use arpanet_testkit::prerequisites;
use tempfile::TempDir;

use super::{ENDPOINT, HOSTS, start_cluster};
use crate::test_lab::{ProcessOutput, TestLab};

/// A major version of Compose.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Compose {
    V2,
    V5,
}

/// Returns a program that `.ci/conda` has installed.
pub(crate) fn conda_program(name: &str) -> PathBuf {
    let directory = std::env::var("ARPANET_CONDA").expect("ARPANET_CONDA; see .ci/conda");
    Path::new(&directory).join("bin").join(name)
}

#[derive(Debug)]
pub(crate) struct Project {
    pub(crate) lab: TestLab,
    directory: TempDir,
}

impl Project {
    /// Starts a cluster. The project's directory is empty.
    pub(super) fn new(compose: Compose) -> Self {
        Self::with_cluster(compose, start_cluster())
    }

    /// Uses a running cluster. The project's directory is empty.
    pub(crate) fn with_cluster(compose: Compose, lab: TestLab) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let packages = prerequisites::current_docker().unwrap();
        let packaged = packages.join("usr/libexec/docker/cli-plugins");
        let compose = match compose {
            Compose::V2 => packaged.join("docker-compose"),
            Compose::V5 => conda_program("docker-compose"),
        };
        let plugins = directory.path().join(".docker/cli-plugins");
        std::fs::create_dir_all(&plugins).unwrap();
        for program in [compose, packaged.join("docker-buildx")] {
            assert!(program.exists(), "{} is missing", program.display());
            symlink(&program, plugins.join(program.file_name().unwrap())).unwrap();
        }
        Self { lab, directory }
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.directory.path().join(file)
    }

    /// Runs a script in the project's directory, with `DOCKER_HOST` set to the endpoint of the host.
    pub(crate) fn try_run(&self, host: &str, script: &str) -> ProcessOutput {
        let directory = self.directory.path().display();
        let script = format!(
            "cd {directory}; export DOCKER_HOST={ENDPOINT} DOCKER_CONFIG={directory}/.docker; {script}"
        );
        self.lab
            .try_run_args(host, &["timeout", "240", "sh", "-ec", &script])
    }

    #[track_caller]
    pub(crate) fn run(&self, host: &str, script: &str) -> String {
        let output = self.try_run(host, script);
        let (out, err) = (&output.out, &output.err);
        let log = || self.lab.log(host);
        assert!(
            output.is_success(),
            "{host}: {script}: {:?}\n{out}\n{err}\n{}",
            output.code,
            log()
        );
        output.out
    }

    /// Returns the short ids of the running containers of a service, according to the engine of a host.
    #[track_caller]
    pub(super) fn containers_on(&self, host: &str, service: &str) -> BTreeSet<String> {
        let line = format!("ps -q --filter label=com.docker.compose.service={service}");
        lines(&self.lab.docker(host, &line))
    }

    /// Returns the same for all engines.
    #[track_caller]
    pub(super) fn containers(&self, service: &str) -> BTreeSet<String> {
        let engines = HOSTS.iter();
        engines
            .flat_map(|host| self.containers_on(host, service))
            .collect()
    }

    /// Returns the different responses of a URL to many connections from a host. A failure ends the requests, and counts as a response.
    pub(super) fn responses(&self, host: &str, url: &str) -> BTreeSet<String> {
        let script = format!(
            "curl -fsS -m 5 --fail-early --http1.1 -H 'Connection: close' {url}'#[1-48]' 2>&1 || true"
        );
        lines(&self.lab.shell(host, &script))
    }
}

pub(super) fn lines(text: &str) -> BTreeSet<String> {
    text.lines().map(str::to_owned).collect()
}
