//! The example of docs/guides/groups.md: three members of etcd, with a client that keeps writing.

use std::collections::BTreeSet;

use super::project::{Compose, Project, conda_program};
use super::{HOSTS, wait_for_all_engines};
use crate::test_lab::assert_contains;
use crate::waiting::{wait_for, wait_for_success};

const PAGE: &str = include_str!("../../../../../docs/guides/groups.md");
const MEMBERS: [&str; 3] = ["a", "b", "c"];
const CLIENT: &str =
    "etcdctl --endpoints a:2379,b:2379,c:2379 --dial-timeout 2s --command-timeout 2s";
/// Creates the guide's image on the engine. `$1` is the directory with the programs.
const CREATE_IMAGE: &str = r#"
unset DOCKER_HOST
mkdir root
docker export "$(docker create --name base arpanet2-lab true)" | tar -xC root
docker rm base
cp "$1/etcd" "$1/etcdctl" root/bin
tar -cC root . | docker import - etcd
docker save -o image.tar etcd
"#;

fn members_by_host(project: &Project) -> [usize; 3] {
    HOSTS.map(|host| {
        MEMBERS
            .map(|name| project.containers_on(host, name).len())
            .iter()
            .sum()
    })
}

/// Waits for further writes, and returns the line of each write so far.
fn writes(project: &Project) -> Vec<String> {
    let read = || {
        Vec::from_iter(
            project
                .lab
                .docker("node1", "logs writer")
                .lines()
                .map(str::to_owned),
        )
    };
    let earlier = read().len();
    wait_for("further writes", read, |lines| lines.len() > earlier + 1);
    read()
}

fn keeps_its_majority(compose: Compose, with_failures: bool) {
    let project = Project::new(compose);
    let (lab, file) = (&project.lab, crate::pages::block(PAGE, "yaml"));
    std::fs::write(project.path("compose.yaml"), file).unwrap();
    project.run(
        "node1",
        &format!("set -- {}; {CREATE_IMAGE}", conda_program("").display()),
    );
    // A copy over the overlay is slow without optimizations.
    for host in &HOSTS[1..] {
        project.run(host, "env -u DOCKER_HOST docker load -i image.tar");
    }
    project.run("node1", "docker compose up -d --wait");
    assert_eq!(members_by_host(&project), [1; 3]);

    // etcd drops a proposal while its leader changes, and expects its client to repeat that.
    let put = format!("{CLIENT} put key $i >/dev/null 2>&1");
    let script = format!(
        "i=0; while sleep 0.1; do i=$((i+1)); {put} || {put} || echo failed; echo $i; done"
    );
    lab.shell(
        "node1",
        &format!(
            "docker run -d --init --name writer --network store_default etcd sh -c '{script}'"
        ),
    );
    writes(&project);
    let all = || BTreeSet::from_iter(MEMBERS.iter().flat_map(|name| project.containers(name)));
    let earlier = all();
    std::fs::write(
        project.path("compose.yaml"),
        file.replace("  environment:\n", "  environment:\n    VERSION: 2\n"),
    )
    .unwrap();
    project.run("node2", "docker compose up -d");
    assert!(all().len() == 3 && all().is_disjoint(&earlier));
    assert!(!writes(&project).contains(&"failed".to_owned()));
    waits_for_a_label(&project);
    if with_failures {
        survives_each_host(&project);
    }

    // Without a free host, the other members can still be deployed.
    lab.cut("node3");
    wait_for_success(|| lab.try_arpanet2("node1", "forget node3 --yes"));
    let output = project.run("node1", "docker compose up -d 2>&1");
    assert_contains(&output, &["was not created, and stays missing"]);
    assert!(!output.contains("Started"), "{output}");
    assert_eq!(members_by_host(&project)[..2], [1; 2]);
}

/// `up --wait` returns only when the check of the label `arpanet.check` passes.
fn waits_for_a_label(project: &Project) {
    let file = r#"
name: checked
services:
  slow:
    image: arpanet2-lab
    init: true
    command: sh -c "sleep 5; touch /ready; sleep 600"
    labels: {arpanet.check: "cmd:test -e /ready", arpanet.check.interval: 500ms}
"#;
    std::fs::write(project.path("checked.yaml"), file).unwrap();
    for command in ["up -d --wait", "exec -T slow test -e /ready", "down"] {
        project.run(
            "node1",
            &format!("docker compose -f checked.yaml {command}"),
        );
    }
}

fn survives_each_host(project: &Project) {
    let lab = &project.lab;
    for (lost, other) in [("node1", "node2"), ("node2", "node3"), ("node3", "node1")] {
        lab.cut(lost);
        let member = MEMBERS
            .iter()
            .flat_map(|name| project.containers_on(other, name))
            .next()
            .unwrap();
        let put = |host| {
            lab.try_docker(
                host,
                &format!("exec {member} etcdctl --command-timeout 2s put other value"),
            )
        };
        wait_for_success(|| put(other));
        lab.heal();
        wait_for_all_engines(lab);
        wait_for_success(|| {
            lab.try_docker(other, &format!("exec {member} {CLIENT} endpoint health"))
        });
    }

    let count = writes(project).len();
    let drain = lab.arpanet2(
        "node1",
        "drain node3 --move --volumes --may-stay etcd,writer",
    );
    assert_contains(
        &drain,
        &["has another member of the group etcd", "is drained"],
    );
    assert!(!writes(project)[count..].contains(&"failed".to_owned()));
    assert_eq!(members_by_host(project), [1; 3]);
    lab.arpanet2("node1", "undrain node3");
}

#[arpanet_live::needs(docker, current-docker, conda)]
#[test]
fn etcd_takes_writes_through_a_deploy_a_drain_and_the_loss_of_each_host() {
    keeps_its_majority(Compose::V2, true);
}

#[arpanet_live::needs(docker, current-docker, conda)]
#[test]
fn with_compose_5_etcd_takes_writes_through_a_deploy() {
    keeps_its_majority(Compose::V5, false);
}
