//! `examples/postgres` and docs/guides/postgres.md: Patroni and etcd on three hosts.

mod members;
mod migration;
mod restore;
mod sequences;
mod valkey;
mod writers;

use std::path::Path;
use std::time::Duration;

use super::HOSTS;
use super::project::{Compose, Project};
use crate::pages::block;
use crate::test_lab::{BINARY, ProcessOutput, SEED, TestLab};
use crate::waiting::{wait_for_success, wait_for_within};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// Has the characters that a shell, YAML, SQL, a connection string or a password file treats specially.
const PASSWORD: &str = "a$$b 'c\"d:e\\f#ü\n%s@/";
/// Time limit for an election, or for a member to catch up, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Returns a code block of the guide.
fn guide(kind: &str) -> String {
    let page = std::fs::read_to_string(format!("{REPOSITORY}/docs/guides/postgres.md"));
    block(&page.unwrap(), kind).to_owned()
}

/// Returns the name of the image on which the example builds.
fn base_image() -> String {
    let file =
        std::fs::read_to_string(format!("{REPOSITORY}/examples/postgres/Dockerfile")).unwrap();
    let name = file.lines().find_map(|line| line.strip_prefix("FROM "));
    name.unwrap().to_owned()
}

/// The project `shop`, which includes the example.
pub(super) struct Database {
    pub(super) project: Project,
    /// The hosts that belong to the cluster. All are servers.
    pub(super) hosts: Vec<&'static str>,
}

impl Database {
    /// Creates a cluster of the first three hosts, and the project's files. No container runs yet.
    pub(super) fn prepare(compose: Compose, hosts: u8) -> Self {
        let lab = TestLab::start_with_current_docker(hosts);
        lab.arpanet2("node1", "boot 0.1 Apples");
        lab.arpanet2("node2", &format!("server 0.2 Apples 0.1 {SEED}"));
        lab.arpanet2("node3", &format!("server 0.3 Apples 0.1 {SEED}"));
        super::wait_for_all_engines(&lab);
        let project = Project::with_cluster(compose, lab);
        std::fs::write(project.path("compose.yaml"), guide("yaml include")).unwrap();
        std::fs::write(project.path("password"), PASSWORD).unwrap();
        // A scheduled backup that meets a failure would remain a problem until its next attempt.
        std::fs::write(project.path(".env"), "DB_BACKUP=off\n").unwrap();

        let image = base_image();
        let [python, etcd] = ["ARPANET_PYTHON", "ARPANET_ETCD"].map(|name| {
            std::env::var(name).unwrap_or_else(|_| panic!("{name}; see .ci/downloads"))
        });
        let import = format!(
            "unset DOCKER_HOST; cp -r {REPOSITORY}/examples/postgres .
            {REPOSITORY}/fixtures/postgres/import-image {image} {python} {etcd}
            docker save -o image.tar {image}"
        );
        project.run("node1", &import);
        // Any node can build, and none can pull.
        for number in 2..=hosts {
            let load = "env -u DOCKER_HOST docker load -i image.tar";
            project.run(&format!("node{number}"), load);
        }
        super::backups::import_restic(&project.lab, "node1");
        let hosts = HOSTS.to_vec();
        Self { project, hosts }
    }

    /// Starts the members, and waits until they are healthy.
    pub(super) fn start(compose: Compose, hosts: u8) -> Self {
        let database = Self::prepare(compose, hosts);
        database.run("node1", &guide("sh start"));
        database
    }

    /// Runs a script in the project's directory, with the password and `arpanet2`.
    pub(super) fn try_run(&self, host: &str, script: &str) -> ProcessOutput {
        let programs = Path::new(BINARY).parent().unwrap().display();
        let script = script.replace(" --context arpanet2", "");
        let script =
            format!("PATH=$PATH:{programs}; export DB_PASSWORD=\"$(cat password)\"\n{script}");
        self.project.try_run(host, &script)
    }

    #[track_caller]
    pub(super) fn run(&self, host: &str, script: &str) -> String {
        let output = self.try_run(host, script);
        assert!(output.is_success(), "{host}: {script}: {output:?}");
        output.out
    }

    /// Returns the name of the member that runs on a host.
    fn member_on(&self, host: &str) -> Option<String> {
        let list = "ps --filter label=arpanet.group=db --format {{.Names}}";
        let names = self.project.lab.docker(host, list);
        assert!(names.lines().count() <= 1, "{host} runs {names}");
        names.lines().next().map(str::to_owned)
    }

    /// Runs a statement through `db`, from the member on a host.
    pub(super) fn try_sql(&self, host: &str, statement: &str) -> ProcessOutput {
        let member = self.member_on(host).unwrap_or_default();
        let psql = ["psql", "-qAt", "host=db connect_timeout=5", "-c", statement];
        let command = [&["timeout", "60", "docker", "exec", &member], &psql[..]].concat();
        self.project.lab.try_run_args(host, &command)
    }

    #[track_caller]
    pub(super) fn sql(&self, statement: &str) -> String {
        let output = self.try_sql(self.hosts[0], statement);
        assert!(output.is_success(), "{statement}: {output:?}");
        output.out
    }

    /// Returns the host of the primary, according to PostgreSQL. All hosts must be up.
    #[track_caller]
    pub(super) fn leader_host(&self) -> &'static str {
        let is_primary = |host: &&str| {
            self.member_on(host).is_some_and(|member| {
                let query = [
                    "docker",
                    "exec",
                    &member,
                    "psql",
                    "-Atc",
                    "select pg_is_in_recovery()",
                ];
                self.project.lab.try_run_args(host, &query).out == "f"
            })
        };
        let primaries = Vec::from_iter(self.hosts.iter().copied().filter(is_primary));
        assert_eq!(primaries.len(), 1, "{primaries:?}");
        primaries[0]
    }

    /// Returns a host of the cluster other than this one.
    fn other_than(&self, host: &str) -> &'static str {
        self.hosts.iter().find(|other| **other != host).unwrap()
    }

    /// Returns PostgreSQL's timeline, which grows with each change of the leader.
    fn timeline(&self) -> u32 {
        let name = self.sql("select left(pg_walfile_name(pg_current_wal_lsn()), 8)");
        u32::from_str_radix(&name, 16).unwrap()
    }

    /// Waits until both standbys stream from the primary, and no node reports a problem.
    #[track_caller]
    pub(super) fn wait_until_whole(&self) {
        let states = "select string_agg(sync_state, ' ' order by sync_state) from pg_stat_replication \
            where state = 'streaming'";
        let standbys = || self.try_sql(self.hosts[0], states);
        wait_for_within("two standbys", TIMEOUT, standbys, |states| {
            states.out == "async sync"
        });
        for host in &self.hosts {
            let status = || self.project.lab.try_arpanet2(host, "status --check");
            wait_for_within("no problem", TIMEOUT, status, ProcessOutput::is_success);
        }
        wait_for_success(|| self.try_sql(self.hosts[0], "select 1"));
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let logs = "for name in $(docker ps -a --format {{.Names}} | grep -E 'shop-db|writer'); do \
            docker ps -a --filter name=$name --format '{{.Names}}: {{.Status}}'; \
            docker logs --tail 400 $name 2>&1 | grep -v '^ ' | cut -c-200 | tail -n 60; done";
        for host in &self.hosts {
            // Fails for a host that is powered off.
            if let Ok(output) = self.project.lab.hosts.output(host, &["sh", "-c", logs]) {
                eprintln!("{host}:\n{}", String::from_utf8_lossy(&output.stdout));
            }
        }
    }
}
