//! An application on three hosts, of which node1 and node3 have no direct path.

use super::load::{Load, repeat};
use super::project::{Compose, Project};
use crate::deputies::wait_for_deputies;
use crate::test_lab::assert_contains;
use crate::waiting::{check_for, wait_for_eq, wait_for_text};

const FILE: &str = r#"
name: shop
x-base: &base {stop_signal: SIGKILL, restart: unless-stopped}
services:
  web:
    <<: *base
    build: {dockerfile_inline: "FROM arpanet2-lab\nRUN mkdir /www && echo version $VERSION >/www/index.html"}
    command: httpd -f -h /www
    deploy: {replicas: 3}
    labels: {arpanet.ingress: "8080:80"}
  db: {<<: *base, image: arpanet2-lab, command: sleep 3600, volumes: ["data:/data"], labels: {arpanet.node: "!node2"}}
volumes: {data: {}}
"#;

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn a_cut_replaces_nothing_and_deploys_and_moves_work_over_the_relay() {
    let project = Project::new(Compose::V2);
    let lab = &project.lab;
    std::fs::write(project.path("compose.yaml"), FILE).unwrap();
    lab.arpanet2("node1", "failover on --grace 5s");
    project.run("node1", "export VERSION=1; docker compose up -d; docker compose exec -T db dd if=/dev/urandom of=/data/file bs=1M count=3");
    wait_for_deputies(lab, "node3", "-f name=shop-web", &["node1", "node2"]);
    let (before, digest) = (project.containers("web"), || {
        project.run("node1", "docker exec shop-db-1 md5sum /data/file")
    });
    let (first_digest, load) = (
        digest(),
        Load::start(
            &project,
            &[("node2", repeat("", "http://192.168.8.120:8080/"))],
        ),
    );

    lab.cut_between("node1", "node3");
    wait_for_text("via node2", || lab.arpanet2("node1", "nodes"));
    check_for(std::time::Duration::from_secs(8), || {
        assert_eq!(project.containers("web"), before)
    });
    project.run("node1", "VERSION=1 docker compose up -d --no-build");
    assert_eq!(project.containers("web"), before);
    assert_contains(&lab.arpanet2("node3", "status --check"), &["via node2"]);

    project.run("node1", "VERSION=2 docker compose up -d --build web");
    assert_eq!(project.containers_on("node3", "web").len(), 1);
    wait_for_eq(super::project::lines("version 2"), || {
        project.responses("node2", "http://192.168.8.122:8080/")
    });
    let target = if project.containers_on("node3", "db").is_empty() {
        "node3"
    } else {
        "node1"
    };
    lab.arpanet2("node1", &format!("move shop-db-1 --volumes --to {target}"));
    assert_eq!(digest(), first_digest);
    load.expect_no_failure("the cut, a deploy and a move");
}
