//! Compose keeps the data of a project, and `status` reports its failures. The simulation of `arpanet-endpoint` has further cases.

use std::ops::Deref;

use super::project::{Compose, Project, lines};
use super::{HOSTS, wait_for_all_engines};
use crate::test_lab::{BINARY, assert_contains};
use crate::waiting::{wait_for_eq, wait_for_success, wait_for_text};

/// Serves `/data/id`, which names the first container with this data.
const SERVER: &str = r#"image: arpanet2-lab, init: true, restart: unless-stopped,
    command: 'sh -c "mkdir -p /data; [ -e /data/id ] || hostname >/data/id; echo listening; exec httpd -f -h /data"'"#;

struct Application(Project);

impl Deref for Application {
    type Target = Project;

    fn deref(&self) -> &Project {
        &self.0
    }
}

impl Application {
    /// Starts the services on node2. `%` stands for the settings of a server.
    fn start(compose: Compose, services: &str) -> Self {
        let project = Project::new(compose);
        let file = format!(
            "name: shop\nservices: {{{}}}\nvolumes: {{data: {{}}}}",
            services.replace('%', SERVER)
        );
        std::fs::write(project.path("compose.yaml"), file).unwrap();
        let on_others = |command: &str| {
            ["node1", "node3"]
                .map(|node| project.lab.arpanet2("node2", &format!("{command} {node}")))
        };
        on_others("drain");
        project.run("node2", "docker compose up -d --wait");
        on_others("undrain");
        Self(project)
    }

    /// Returns the ids with which a service responds to a new container on a host.
    fn answers(&self, host: &str, service: &str) -> String {
        let script = format!(
            "for i in 1 2 3 4 5 6 7 8; do timeout 3 wget -qO- {service}/id; done | sort -u"
        );
        self.lab.shell(
            host,
            &format!("docker run --rm --network shop_default arpanet2-lab sh -c '{script}'"),
        )
    }

    #[track_caller]
    fn wait_for_problem(&self, host: &str, text: &str) {
        wait_for_text(text, || self.lab.arpanet2(host, "status"));
        assert_eq!(self.lab.try_arpanet2(host, "status --check").code, Some(1));
    }
}

fn keeps_paths_and_anonymous_volumes(compose: Compose) {
    let app = Application::start(
        compose,
        "files: {%, volumes: ['/run/shop:/data']}, queue: {%, volumes: [/data]}, web: {%}",
    );
    let ids = || {
        ["files", "queue"].map(|service| {
            app.run(
                "node1",
                &format!("docker exec shop-{service}-1 cat /data/id"),
            )
        })
    };
    let first = ids();
    app.run(
        "node1",
        "docker compose up -d --force-recreate; docker compose rm -sf files",
    );
    app.run("node3", "docker compose up -d");
    assert_eq!(ids(), first);

    let containers = || lines(&app.run("node1", "docker ps -q"));
    let before = containers();

    app.lab.cut("node2");
    app.wait_for_problem("node1", "shop-queue-1 on node2 is lost");
    assert_eq!(app.run("node1", "docker ps -qf status=exited"), "");
    app.run("node1", "docker compose rm -fv");
    let output = app.try_run("node1", "docker compose up -d queue");
    assert_contains(
        &output.err,
        &["the anonymous volume at /data", "arpanet2 forget"],
    );
    app.lab.heal();
    wait_for_success(|| app.lab.try_arpanet2("node1", "status --check"));
    assert_eq!((&containers(), ids()), (&before, first));

    // A prune on an idle host keeps the network. Its removal there recreates nothing either.
    app.lab.docker("node3", "network prune -f");
    wait_for_text("shop_default", || app.lab.docker_networks("node3"));
    app.lab.docker("node3", "network rm shop_default");
    wait_for_text("(removed", || app.lab.arpanet2("node1", "networks"));
    wait_for_eq("", || app.lab.docker_networks("node1"));
    app.run("node1", "docker compose up -d");
    assert_eq!(containers(), before);
    // The next container returns it to all engines.
    app.run("node1", "docker compose up -d --scale web=3");
    assert_eq!(
        HOSTS.map(|host| app.containers_on(host, "web").len()),
        [1; 3]
    );
    assert!(containers().is_superset(&before));
    assert_eq!(app.answers("node3", "queue"), ids()[1]);

    app.lab
        .docker("node2", "network disconnect shop_default shop-queue-1");
    app.wait_for_problem("node1", "shop-queue-1 on node2 has lost its networks");
    app.run("node1", "docker compose up -d");
    wait_for_success(|| app.lab.try_arpanet2("node1", "status --check"));
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn compose_2_keeps_paths_and_anonymous_volumes() {
    keeps_paths_and_anonymous_volumes(Compose::V2);
}

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn compose_5_keeps_paths_and_anonymous_volumes() {
    keeps_paths_and_anonymous_volumes(Compose::V5);
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn clients_reach_only_the_established_database() {
    let app = Application::start(
        Compose::V2,
        "db: {%, volumes: ['data:/data'], ports: ['5432:80']}",
    );
    let lab = &app.lab;
    let first = app.answers("node1", "db");
    // Compose does not check the labels of an external network.
    let file = "networks: {default: {name: shop_default, external: true}}";
    let up = "DOCKER_HOST= docker compose -f compose.yaml -f external.yaml up -d";
    app.run("node3", &format!("echo '{file}' >external.yaml; {up}"));
    app.wait_for_problem("node1", "Clients reach only the one on node2");
    for host in ["node1", "node3"] {
        assert_eq!(app.answers(host, "db"), first);
    }
    // Neither its address nor the port that its engine binds leads to the duplicate, which can still connect to others.
    let ip = lab.container_ip("node3", "shop-db-1", "shop_default");
    assert_eq!(app.answers("node1", &ip), "");
    assert_eq!(
        lab.try_run("node1", "curl -sm 5 192.168.8.122:5432/id").out,
        ""
    );
    assert_eq!(lab.docker("node3", "exec shop-db-1 wget -qO- db/id"), first);
    assert_contains(
        &app.try_run("node1", "docker compose up -d").err,
        &["hint: "],
    );
    lab.expect_findings(
        "node1",
        1,
        &["FAIL cluster: container shop-db-1 exists with different data"],
    );
    lab.arpanet2("node1", "docker node3 rm -f shop-db-1");
    lab.arpanet2("node1", "docker node3 volume rm shop_data");
    wait_for_success(|| lab.try_arpanet2("node1", "status --check"));

    // The host of the database is only cut off in the first round, and off in the second.
    for (lost, entry, is_off) in [("node2", "node1", false), ("node1", "node3", true)] {
        let earlier = app.answers(entry, "db");
        lab.arpanet2(entry, "drain node2");
        match is_off {
            true => lab.power_off(lost),
            false => lab.cut(lost),
        }
        let server = if is_off { "node2" } else { "node1" };
        wait_for_success(|| lab.try_arpanet2(server, &format!("forget {lost} --yes")));
        app.wait_for_problem(entry, "was lost with the data of its node");
        let refused = app.try_run(entry, "docker compose up -d");
        assert_contains(&refused.err, &["arpanet2 backups decline shop/db"]);
        lab.arpanet2(entry, "backups decline shop/db");
        wait_for_success(|| app.try_run(entry, "docker compose up -d"));
        let current = app.answers(entry, "db");
        assert!(!current.is_empty() && current != earlier, "{current}");
        match is_off {
            true => lab.power_on(lost),
            false => lab.heal(),
        }
        app.run(lost, &format!("ARPANET2_PASSWORD=Apples {BINARY} rejoin"));
        assert_eq!(app.answers(entry, "db"), current);
        wait_for_all_engines(lab);
        app.wait_for_problem(lost, &format!("Clients reach only the one on {entry}"));
        assert_eq!(app.answers(lost, "db"), current);
        let by_port = |host: &str| lab.try_run(host, "curl -sm 5 127.0.0.1:5432/id").out;
        assert_eq!([by_port(entry), by_port(lost)], [&*current, ""]);
        lab.arpanet2(entry, &format!("docker {lost} rm -f shop-db-1"));
        lab.arpanet2(entry, &format!("docker {lost} volume rm shop_data"));
        wait_for_success(|| lab.try_arpanet2(entry, "status --check"));
    }
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn all_commands_show_the_services_of_compose() {
    let web = "scale: 2, labels: {arpanet.ingress: '8080:80'}, healthcheck: {test: 'test -e /data/id', interval: 200ms, retries: 1}";
    let app = Application::start(
        Compose::V2,
        &format!("web: {{%, {web}}}, db: {{%, volumes: ['data:/data']}}"),
    );
    let lab = &app.lab;
    wait_for_success(|| lab.try_arpanet2("node1", "status --check"));
    wait_for_text("2 running", || lab.arpanet2("node1", "status"));
    assert_contains(
        &lab.arpanet2("node1", "services"),
        &["shop/db", "1/1", "shop-web-2"],
    );
    for name in ["shop/web", "web"] {
        let logs = || lines(&lab.arpanet2("node3", &format!("logs --service {name}")));
        let expected = "node2/shop-web-1 v1 | listening\nnode2/shop-web-2 v1 | listening";
        wait_for_eq(lines(expected), logs);
    }
    assert_contains(
        &lab.try_arpanet2("node1", "drain node2").err,
        &["shop/db, shop/web"],
    );
    app.wait_for_problem("node3", "ingress has no healthy instance for 8080");
    lab.arpanet2("node1", "undrain node2");

    lab.shell(
        "node3",
        &format!("{BINARY} events --state >/run/events 2>&1 & {BINARY} logs -f --service web >/run/logs 2>&1 &"),
    );
    app.run("node1", "docker exec shop-web-1 rm /data/id");
    app.wait_for_problem(
        "node3",
        "service shop/web runs 1 of 2 containers. shop-web-1 on node2 fails its health check",
    );
    lab.expect_findings("node3", 0, &["service shop/web runs 1 of 2"]);
    wait_for_text("application shop/web: 1 of 2 running", || {
        lab.run("node3", "cat /run/events")
    });
    let metrics = lab.run(
        "node3",
        "curl -s --unix-socket /run/arpanet2/agent.sock http://agent/metrics",
    );
    assert_contains(
        &metrics,
        &[
            "arpanet2_degraded 1",
            r#"arpanet2_containers_running{project="shop",service="web"} 1"#,
        ],
    );

    app.run("node1", "docker compose up -d --force-recreate web");
    wait_for_eq(4, || {
        lab.run("node3", "cat /run/logs")
            .matches("| listening")
            .count()
    });
    app.run("node1", "docker compose stop");
    wait_for_text("2 stopped", || lab.arpanet2("node3", "status"));
    wait_for_success(|| lab.try_arpanet2("node3", "status --check"));
}
