//! The guides on small clusters, secrets and metrics.

use super::{README, Reader, SERVER};
use crate::deputies::count_deputies;
use crate::endpoint_clients::project::{Compose, Project, lines};
use crate::pages::block;
use crate::test_lab::{SEED, assert_contains};
use crate::waiting::{TIMEOUT, wait_for, wait_for_eq, wait_for_success, wait_for_within};

const SMALL_CLUSTERS: &str = include_str!("../../../../../../docs/guides/small-clusters.md");
const SECRETS: &str = include_str!("../../../../../../docs/guides/secrets.md");
const METRICS: &str = include_str!("../../../../../../docs/guides/metrics.md");

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn a_cluster_grows_from_one_host_to_two_and_a_small_third_one() {
    let reader = Reader::new();
    let (project, lab) = (&reader.0, &reader.0.lab);
    lab.docker("node1", "tag arpanet2-lab busybox");
    reader.write("compose.yaml", block(README, "yaml"));
    reader.follow(SMALL_CLUSTERS, "one");
    reader.run(
        "node1",
        "VERSION=2 docker compose up -d; arpanet2 rollback shop/web",
    );
    assert_contains(
        &lab.run("node2", &format!("curl -sS {SEED}:8080")),
        &["version 1"],
    );

    reader.follow(SMALL_CLUSTERS, "two");
    reader.run("node1", "docker context use default");
    wait_for_eq([2, 1], || reader.replicas(["node1", "node2"]));
    let count_responses = || {
        project
            .responses("node3", "http://192.168.8.121:8080")
            .iter()
            .filter(|it| it.starts_with("version 1"))
            .count()
    };
    lab.power_off("node1");
    wait_for(
        "the loss",
        || reader.run("node2", "docker --context arpanet2 ps -a"),
        |it| it.contains("Lost on node1"),
    );
    wait_for_eq(1, count_responses);
    reader.follow(SMALL_CLUSTERS, "repair");
    wait_for_eq(3, count_responses);

    lab.reboot("node1");
    lab.stop_docker("node3");
    lab.arpanet2(
        "node3",
        &format!("client 0.3 Apples 0.1 {SEED} --runtime process"),
    );
    wait_for_eq([0], || reader.replicas(["node1"]));
    wait_for_success(|| lab.try_arpanet2("node2", "status --check"));
    reader.run("node2", "arpanet2 rebalance");
    reader.run("node1", "arpanet2 failover on --grace 10s");
    wait_for_eq([1], || reader.replicas(["node1"]));
    let replica = project.containers_on("node1", "web").pop_first().unwrap();
    wait_for_eq(1, || count_deputies(lab, "node2", &replica));
    lab.power_off("node1");
    wait_for_eq([3], || reader.replicas(["node2"]));
}

fn write(project: &Project, file: &str, text: &str) {
    std::fs::write(project.path(file), text).unwrap();
}

fn passes_secrets(compose: Compose) {
    let project = Project::new(compose);
    let image = r"printf 'FROM arpanet2-lab\nSTOPSIGNAL SIGKILL\nEXPOSE 80\nCMD httpd -f' | docker build -t nginx -";
    project.run("node1", &format!("{image}\n{SERVER}"));
    project.run("node2", r"printf 'IdentityFile %s/user-key\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n' $PWD >/etc/ssh/ssh_config");
    write(&project, "compose.yaml", block(SECRETS, "yaml"));
    let values = || {
        lines(&project.run(
            "node3",
            "for i in 1 2 3; do docker exec shop-web-$i cat /run/secrets/db_password; echo; done",
        ))
    };
    let deploy = block(SECRETS, "sh deploy");
    project.run(
        "node2",
        &format!("export DB_PASSWORD='first $ecret'\n{deploy}"),
    );
    project.lab.arpanet2("node3", "move shop-web-1");
    assert_eq!(values(), lines("first $ecret"));
    assert!(
        !project
            .run("node3", "docker inspect shop-web-1 shop-web-2")
            .contains("$ecret")
    );

    project.run(
        "node2",
        &format!(
            "export DB_PASSWORD=second\n{deploy}{}",
            block(SECRETS, "sh rotate")
        ),
    );
    assert_eq!(values(), lines("second"));
    write(
        &project,
        "compose.override.yaml",
        "services: {web: {environment: [VERSION=2]}}",
    );
    project.run("node2", &format!("export DB_PASSWORD=third\n{deploy}"));
    assert_eq!(values(), lines("third"));
    project.lab.arpanet2("node3", "rollback shop/web");
    assert_eq!(values(), lines("second"));

    let with_manager = |program: &str| {
        project.try_run(
            "node2",
            &format!("pass() {{ {program}; }}\n{}", block(SECRETS, "sh manager")),
        )
    };
    assert!(with_manager("echo fourth").is_success() && !with_manager("false").is_success());
    assert_eq!(values(), lines("fourth"));
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn secrets_of_a_job_reach_each_replica() {
    passes_secrets(Compose::V2);
}

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn compose_5_passes_secrets() {
    passes_secrets(Compose::V5);
}

/// Creates the images of the guide from the programs of this machine.
const METRICS_IMAGES: &str = r#"
unset DOCKER_HOST
import() {
    mkdir root
    docker export "$(docker create --name base arpanet2-lab true)" | tar -xC root
    docker rm base
    { echo $2; ldd $2 | grep -o '/[^ ]* (' | tr -d ' ('; } | xargs cp --parents -Lt root
    tar -cC root . | docker import -c "CMD $2 $3" -c 'STOPSIGNAL SIGKILL' - $1
    rm -r root
}
import prom/prometheus /usr/bin/prometheus '--config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/prometheus'
import prom/node-exporter /usr/bin/prometheus-node-exporter '--collector.disable-defaults --collector.uname'
printf 'FROM prom/node-exporter\nCMD /usr/bin/prometheus-node-exporter --collector.disable-defaults --web.listen-address=:8000' | docker build -t shop -
"#;

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn prometheus_scrapes_each_replica_and_each_host() {
    let project = Project::new(Compose::V2);
    project.run("node1", METRICS_IMAGES);
    write(&project, "shop.yaml", block(METRICS, "yaml application"));
    write(&project, "watch.yaml", block(METRICS, "yaml prometheus"));
    project.run("node1", "docker network create metrics; docker compose -f shop.yaml up -d; docker compose -f watch.yaml up -d");
    let expect_targets = |expected: [&str; 2]| {
        let counts = || {
            let reply = project.try_run("node1", block(METRICS, "sh query")).out;
            let reply = serde_json::from_str::<serde_json::Value>(&reply).unwrap_or_default();
            let rows = reply["data"]["result"].as_array().into_iter().flatten();
            let mut rows =
                Vec::from_iter(rows.map(|it| {
                    format!("{} {}", it["metric"]["job"], it["value"][1]).replace('"', "")
                }));
            rows.sort();
            rows
        };
        wait_for_within("the targets", TIMEOUT * 3, counts, |it| *it == expected);
    };
    expect_targets(["hosts 3", "shop 3"]);
    project.run("node2", "docker compose -f shop.yaml up -d --scale web=4");
    expect_targets(["hosts 3", "shop 4"]);
    assert_eq!(
        project
            .run("node1", "docker stats --no-stream")
            .matches("shop-web-")
            .count(),
        4
    );
}
