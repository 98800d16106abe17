//! Prometheus finds a node exporter on each host, by the label `arpanet.mode=global`.

use std::collections::BTreeSet;

use serde_json::Value;

use super::project::{Compose, Project};
use crate::test_lab::{SEED, TestLab, assert_contains};
use crate::waiting::{wait_for_eq, wait_for_success};

const HOSTS: [&str; 4] = ["node1", "node2", "node3", "node4"];
/// The programs come from each host. The exporter has the host's name, and a file of the project.
const FILE: &str = r#"
name: watch
x-base: &base {image: arpanet2-lab, restart: unless-stopped}
services:
  exporter:
    <<: *base
    command: [/usr/bin/prometheus-node-exporter, --collector.disable-defaults, --collector.uname, --collector.textfile, --collector.textfile.directory=/texts]
    labels: {arpanet.mode: global}
    pid: host
    uts: host
    ports: ["9100:9100"]
    environment: [VERSION]
    volumes: ["/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro", "./texts:/texts:ro"]
  prometheus:
    <<: *base
    command: [/usr/bin/prometheus, --config.file=/prometheus.yml, --storage.tsdb.path=/tmp/data]
    deploy: {mode: global}
    ports: ["9090:9090"]
    volumes: ["/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro"]
    configs: [{source: prometheus, target: /prometheus.yml}]
configs:
  prometheus:
    content: |
      global: {scrape_interval: 2s}
      scrape_configs:
        - job_name: hosts
          dns_sd_configs: [{names: [tasks.exporter], type: A, port: 9100, refresh_interval: 2s}]
"#;

/// Returns the host name of each target that responds.
fn targets(lab: &TestLab) -> Vec<String> {
    let query = "query=node_uname_info and on(instance) up and on(instance) from_project";
    let reply = lab.try_run_args(
        "node1",
        &[
            "curl",
            "-sSm",
            "5",
            "http://192.168.8.120:9090/api/v1/query",
            "-d",
            query,
        ],
    );
    let reply = serde_json::from_str::<Value>(&reply.out).unwrap_or_default();
    let all = reply["data"]["result"].as_array().into_iter().flatten();
    let mut names =
        Vec::from_iter(all.map(|it| it["metric"]["nodename"].as_str().unwrap().to_owned()));
    names.sort();
    names
}

fn finds_each_host(compose: Compose) {
    let lab = TestLab::start_with_current_docker(4);
    lab.create_cluster();
    super::wait_for_all_engines(&lab);
    let project = Project::with_cluster(compose, lab);
    let lab = &project.lab;
    std::fs::write(project.path("compose.yaml"), FILE).unwrap();
    let output = project.run("node1", "mkdir texts; echo from_project 1 >texts/a.prom; chmod 755 . texts; VERSION=1 docker compose up -d 2>&1");
    assert_contains(
        &output,
        &[
            "watch-prometheus-1 runs on",
            "the label arpanet.mode=global",
        ],
    );
    wait_for_eq(HOSTS[..3].to_vec(), || targets(lab));
    assert_contains(
        &lab.run("node1", "curl -sSm 5 http://192.168.8.121:9100/metrics"),
        &["nodename=\"node2\""],
    );

    lab.arpanet2("node4", &format!("server 0.4 Apples 0.1 {SEED}"));
    wait_for_eq(HOSTS.to_vec(), || targets(lab));

    let all = || {
        BTreeSet::from_iter(
            HOSTS
                .iter()
                .flat_map(|host| project.containers_on(host, "exporter")),
        )
    };
    let earlier = all();
    project.run("node1", "VERSION=2 docker compose up -d");
    assert!(all().len() == HOSTS.len() && all().is_disjoint(&earlier));
    wait_for_eq(HOSTS.to_vec(), || targets(lab));
    wait_for_success(|| lab.try_arpanet2("node3", "status --check"));
    project.run("node1", "docker compose down");
    for host in HOSTS {
        wait_for_eq("", || lab.docker(host, "ps -a --format {{.Names}}"));
    }
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn prometheus_finds_one_exporter_on_each_host_also_on_a_new_one() {
    finds_each_host(Compose::V2);
}

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn with_compose_5() {
    finds_each_host(Compose::V5);
}
