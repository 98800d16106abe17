//! `docker system prune` runs on the own socket of each engine, in the middle of a move, of a deploy and of a rollback.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use super::project::{Compose, Project, lines};
use super::{HOSTS, wait_for_all_engines};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_eq, wait_for_success};

/// `db` names its directory by its host name. `gate` shares its volume, stops after it, and can delay that.
///
/// A replica of `web` serves when it has `/tmp/go`, and exits when it has `/tmp/fail`. The first version needs no permission.
const FILE: &str = r#"
name: shop
services:
  gate:
    image: app
    command: [sh, -c, "trap 'touch /stopping; while [ -e /hold ]; do sleep 0.1; done; exit' TERM; sleep 3600 & wait"]
    stop_grace_period: 120s
    volumes: ["data:/data"]
  db:
    image: app
    restart: unless-stopped
    stop_signal: SIGKILL
    depends_on: [gate]
    command: [sh, -c, "mkdir -p /anonymous/$$HOSTNAME; exec sleep 3600"]
    configs: [{source: version, target: /version}]
    volumes: ["data:/data", "/anonymous"]
  web:
    image: app
    profiles: [web]
    stop_signal: SIGKILL
    deploy: {replicas: 3}
    configs: [{source: version, target: /www/index.html}]
    labels: {arpanet.ingress: "8080:80", version: "${VERSION:-1}"}
    command: [sh, -c, "until [ -e /tmp/go ] || [ ${VERSION:-1} = 1 ]; do [ ! -e /tmp/fail ] || exit 1; sleep 0.1; done; exec httpd -f -h /www"]
configs: {version: {content: "version ${VERSION:-1}\n"}}
volumes: {data: {}}
"#;
/// Builds the image `app`, whose `/link` leads to `/data`.
pub(super) const IMAGE_WITH_LINK: &str =
    "printf 'FROM arpanet2-lab\nRUN ln -s /data /link' | docker build -t app -";

pub(super) fn prune_all(lab: &TestLab) {
    for host in HOSTS {
        // The agent's own probe is a prune, too, and the engine refuses a second one.
        wait_for_success(|| lab.try_docker(host, "system prune -af --volumes"));
        if !lab
            .docker(host, "version -f {{.Server.Version}}")
            .starts_with("20.")
        {
            wait_for_success(|| lab.try_docker(host, "volume prune -af"));
        }
    }
}

fn expect_no_keepers(lab: &TestLab) {
    for host in HOSTS {
        wait_for_eq("", || lab.docker(host, "ps -aq -f name=arpanet2-keeper"));
    }
}

fn a_database_moves_with_its_latest_data(project: &Project) {
    let (lab, in_database) = (&project.lab, |script: &str| {
        project.run("node3", &format!("docker exec shop-db-1 sh -c '{script}'"))
    });
    project.run(
        "node1",
        "docker compose up -d; docker compose stop db; echo backup >table
        docker compose cp table db:/data/table; docker compose cp table db:/link/other; docker compose start db",
    );
    in_database("echo orders | tee /data/table /data/other /anonymous/$HOSTNAME/queue");
    let (source, target) = match project.containers_on("node1", "db").len() {
        1 => ("node1", "node2"),
        _ => ("node2", "node1"),
    };
    lab.docker(source, "exec shop-gate-1 touch /hold");
    thread::scope(|scope| {
        let moving = scope
            .spawn(|| lab.arpanet2("node3", &format!("move shop-db-1 --volumes --to {target}")));
        wait_for_success(|| lab.try_docker(source, "exec shop-gate-1 ls /stopping"));
        assert_eq!(project.run("node3", "docker ps -aq").lines().count(), 2);
        let stopped = lab.docker(source, "ps -aq -f status=exited");
        prune_all(lab);
        assert!(
            !lab.try_docker(source, &format!("inspect {stopped}"))
                .is_success()
        );
        lab.try_docker(source, "exec shop-gate-1 rm /hold");
        moving.join().unwrap();
    });
    assert_eq!(project.containers_on(target, "db").len(), 1);
    assert_eq!(
        in_database("cat /data/table /data/other /anonymous/$HOSTNAME/queue /version"),
        "orders\norders\norders\nversion 1"
    );
    in_database("timeout 5 wget -q $HOSTNAME:9 2>&1 | grep -q refused");
    assert_eq!(lab.docker(source, "volume ls -q"), "");
    expect_no_keepers(lab);
}

fn a_rollback_restores_the_pruned_predecessor(project: &Project) {
    let lab = &project.lab;
    project.run("node1", "docker compose up -d web");
    let find = |filters: &str| {
        let on = |host| {
            let ids = lab.docker(host, &format!("ps -aq {filters}"));
            Some((host, ids.lines().next()?.to_owned()))
        };
        let mut found = None;
        wait_for_eq(true, || {
            found = HOSTS.into_iter().find_map(on);
            found.is_some()
        });
        found.unwrap()
    };
    let starting = "-f name=next- -f status=running";
    thread::scope(|scope| {
        let deploy = scope.spawn(|| project.try_run("node1", "VERSION=2 docker compose up -d web"));
        let (host, id) = find(starting);
        lab.docker(host, &format!("exec {id} touch /tmp/go"));
        find("-f name=old- -f status=exited");
        let (host, id) = find(starting);
        prune_all(lab);
        lab.docker(host, &format!("exec {id} touch /tmp/fail"));
        assert_contains(&deploy.join().unwrap().err, &["was rolled back: "]);
    });
    wait_for_eq(3, || project.containers("web").len());
    assert_eq!(
        project.responses("node2", "http://192.168.8.120:8080/"),
        lines("version 1")
    );
    wait_for_success(|| lab.try_arpanet2("node2", "status --check"));
}

fn down_settles_a_vanished_database(project: &Project) {
    let lab = &project.lab;
    let host = HOSTS
        .into_iter()
        .find(|it| project.containers_on(it, "db").len() == 1)
        .unwrap();
    lab.docker(host, "update --restart no shop-db-1");
    lab.shell(
        host,
        "kill -9 $(docker inspect -f {{.State.Pid}} shop-db-1)",
    );
    let status = || lab.try_arpanet2("node3", "status").out;
    wait_for("the crash", status, |it| {
        it.contains("has exited with code 137")
    });
    prune_all(lab);
    wait_for("the problem", status, |it| {
        it.contains("has vanished without a command")
    });
    project.run(
        "node3",
        "docker compose --profile web down --volumes --rmi all",
    );
    wait_for_success(|| lab.try_arpanet2("node3", "status --check"));
    expect_no_keepers(lab);
}

fn survives_prunes(project: &Project) {
    std::fs::write(project.path("compose.yaml"), FILE).unwrap();
    project.run("node1", IMAGE_WITH_LINK);
    a_database_moves_with_its_latest_data(project);
    a_rollback_restores_the_pruned_predecessor(project);
    down_settles_a_vanished_database(project);
}

fn start(compose: Compose, lab: TestLab) -> Project {
    lab.create_cluster();
    wait_for_all_engines(&lab);
    Project::with_cluster(compose, lab)
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn an_application_survives_on_old_and_new_engines() {
    survives_prunes(&start(Compose::V2, TestLab::start_with_mixed_docker()));
}

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn with_compose_5_and_the_containerd_store_it_survives_too() {
    survives_prunes(&start(Compose::V5, TestLab::start_with_current_docker(3)));
}

/// `web` starts first, and `worker` stops first. Each version has an image of its own.
const RELEASES: &str = r#"
name: shop
x-service: &service
  image: app:${VERSION}
  restart: unless-stopped
  stop_signal: SIGKILL
services:
  web: {<<: *service, deploy: {replicas: 2}, labels: {arpanet.ingress: "8080:80"}}
  worker: {<<: *service, entrypoint: ["${PROGRAM:-env}"], command: [sleep, "3600"]}
"#;

/// Calls a function while each engine and the endpoint get one prune after the other.
fn with_prune_loops(project: &Project, action: impl FnOnce() + Send) {
    let (lab, is_over) = (&project.lab, &AtomicBool::new(false));
    let repeat = |prune: &dyn Fn()| {
        while !is_over.load(Ordering::Relaxed) {
            prune();
            // On a busy machine, no container could start between two prunes otherwise.
            thread::sleep(std::time::Duration::from_secs(1));
        }
    };
    thread::scope(|scope| {
        for host in HOSTS {
            scope.spawn(move || repeat(&|| drop(lab.try_docker(host, "system prune -af"))));
        }
        scope.spawn(|| repeat(&|| drop(project.try_run("node3", "docker system prune -af"))));
        let result = scope.spawn(action).join();
        is_over.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn rollbacks_and_the_undo_of_an_up_succeed_during_prunes_in_a_loop() {
    let project = &start(Compose::V2, TestLab::start_with_mixed_docker());
    let lab = &project.lab;
    std::fs::write(project.path("compose.yaml"), RELEASES).unwrap();
    for version in [1, 2] {
        let file = format!(
            "FROM arpanet2-lab\nRUN mkdir /www; echo {version} >/www/index.html\nCMD httpd -f -h /www"
        );
        std::fs::write(project.path("Dockerfile"), file).unwrap();
        let build = format!("docker build -t app:{version} .");
        project.run(
            "node1",
            &format!("{build}; VERSION={version} docker compose up -d"),
        );
    }
    let expect_version = |version: &str| {
        for name in ["web-1", "web-2", "worker-1"] {
            let read = format!("docker exec shop-{name} cat /www/index.html");
            wait_for_eq(version, || {
                project.try_run("node2", &read).out.trim().to_owned()
            });
        }
    };
    with_prune_loops(project, || {
        for (release, version) in [(1, "1"), (2, "2"), (3, "1"), (4, "2")] {
            lab.arpanet2("node2", &format!("rollback shop --to {release}"));
            expect_version(version);
        }
        let up = "VERSION=2 PROGRAM=missing docker compose up -d worker";
        assert_contains(
            &project.try_run("node1", up).err,
            &["executable file not found"],
        );
        expect_version("2");
    });
    wait_for_eq(3, || project.run("node1", "docker ps -aq").lines().count());
}
