//! The application in `fixtures/shop`: nginx, a web service that is built, Redis and PostgreSQL.

use std::collections::BTreeSet;
use std::ops::Deref;

use super::HOSTS;
use super::project::{Compose, Project};
use crate::waiting::{TIMEOUT, wait_for_eq, wait_for_within};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fixtures/shop");
pub(super) const UP: &str = "docker compose up -d --build --scale web=6";
/// The published port of nginx on `node1`.
pub(super) const URL: &str = "http://192.168.8.120:8080";

#[derive(Debug)]
pub(super) struct Shop(Project);

impl Deref for Shop {
    type Target = Project;

    fn deref(&self) -> &Project {
        &self.0
    }
}

impl Shop {
    /// Starts a cluster, and copies the application. Only the engine of `node1` has its images.
    pub(super) fn new(compose: Compose) -> Self {
        let project = Project::new(compose);
        let script = format!("cp -r {FIXTURE}/. .; env -u DOCKER_HOST ./import-images");
        project.run("node1", &script);
        Self(project)
    }

    /// Inserts a row into the database.
    #[track_caller]
    pub(super) fn order(&self, host: &str, item: &str) {
        let insert = format!("echo \"insert into orders values ('{item}')\"");
        let output = self.run(
            host,
            &format!("{insert} | docker compose exec -T db psql -U postgres"),
        );
        assert_eq!(output, "INSERT 0 1");
    }

    /// Waits until exactly these web containers respond through a URL of nginx.
    #[track_caller]
    pub(super) fn expect_pages(
        &self,
        url: &str,
        containers: &BTreeSet<String>,
        greeting: &str,
        orders: &str,
    ) {
        let page = |id| format!("{greeting} {id} [{orders}]");
        let expected: BTreeSet<String> = containers.iter().map(page).collect();
        wait_for_within(
            &format!("expected {expected:?}"),
            TIMEOUT * 2,
            || self.responses("node2", url),
            |pages| *pages == expected,
        );
    }

    /// Checks that each engine runs two web containers, and returns all six.
    #[track_caller]
    pub(super) fn expect_even_spread(&self) -> BTreeSet<String> {
        let counts = HOSTS.map(|host| self.containers_on(host, "web").len());
        assert_eq!(counts, [2; 3], "{}", self.run("node1", "docker ps -a"));
        self.containers("web")
    }

    /// Returns the volumes of an engine.
    #[track_caller]
    pub(super) fn volumes_on(&self, host: &str) -> String {
        self.lab.docker(host, "volume ls -q")
    }

    /// Returns the id and the start time of each container of each engine. Keepers are left out, because deputies change them at any time.
    #[track_caller]
    pub(super) fn start_times(&self) -> [String; 3] {
        let script = "docker ps -aq -f name=shop | xargs -r docker inspect -f '{{.Name}} {{.Id}} {{.State.StartedAt}}' | sort";
        HOSTS.map(|host| self.lab.shell(host, script))
    }

    /// Runs `down -v`, and checks that no engine has a container, a volume or a network of the application.
    #[track_caller]
    pub(super) fn remove(&self, host: &str) {
        self.run(host, "docker compose down -v");
        for host in HOSTS {
            assert_eq!(
                self.lab.docker(host, "ps -a --format {{.Names}}"),
                "",
                "{host}"
            );
            assert_eq!(self.volumes_on(host), "", "{host}");
            let networks = "network ls --filter name=shop --format {{.Name}}";
            wait_for_eq("", || self.lab.docker(host, networks));
            let listed =
                "docker ps -aq; docker volume ls -q; docker network ls -q --filter name=shop";
            wait_for_eq("", || self.run(host, listed));
        }
    }
}
