//! The history of a service, the logs of its past versions, its stored spec, and rollbacks.

use std::time::Duration;

use arpanet_core::deployment::ServiceSpec;
use arpanet_core::runtime::ContainerSpec;
use serde_json::{Value, json};

use super::project::{Compose, Project, lines};
use super::prunes::prune_all;
use crate::test_lab::{BINARY, DOCKER, TestLab, assert_contains, block_on};
use crate::waiting::{wait_for, wait_for_eq, wait_for_success};

const FILE: &str = r#"
name: shop
services:
  web:
    build: .
    restart: unless-stopped
    stop_signal: SIGKILL
    deploy: {replicas: 2}
    labels: {arpanet.ingress: "8080:80"}
"#;

/// Returns the result of a command with `--json`.
#[track_caller]
fn json_result(lab: &TestLab, host: &str, line: &str) -> Value {
    serde_json::from_str(&lab.arpanet2(host, &format!("{line} --json"))).unwrap()
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn another_node_returns_to_a_pruned_image_while_its_builder_is_down() {
    let project = Project::new(Compose::V2);
    let lab = &project.lab;
    std::fs::write(project.path("compose.yaml"), FILE).unwrap();
    let deploy = |version: &str, server: &str| {
        let script =
            format!("echo starting; echo version {version} | tee /tmp/index.html; {server}");
        let file = format!("FROM arpanet2-lab\nCMD {}", json!(["sh", "-c", script]));
        std::fs::write(project.path("Dockerfile"), file).unwrap();
        project.try_run("node1", "docker compose up -d --build")
    };
    for version in ["one", "two"] {
        let output = deploy(version, "exec httpd -f -h /tmp");
        assert!(output.is_success(), "{output:?}");
    }
    let history = || lab.try_arpanet2("node2", "history shop/web").out;
    wait_for("both revisions", history, |it| it.contains("2 (current)"));
    assert_contains(&history(), &["node1", "shop-web"]);
    let first = json_result(lab, "node2", "history shop/web")[1].clone();

    // Returns the lines without their nodes.
    let logs = |options: &str| {
        let output = lab.try_arpanet2("node2", &format!("logs --service {options} --tail 1"));
        let lines = output.out.lines().chain(output.err.lines());
        let mut lines = Vec::from_iter(
            lines.map(|line| line.split_once('/').map_or(line, |it| it.1).to_owned()),
        );
        lines.sort();
        lines
    };
    let of_both =
        |version| [1, 2].map(|number| format!("shop-web-{number} v1 | version {version}"));
    wait_for_eq(of_both("one"), || logs("shop/web --previous"));
    lab.expect_error(
        "node2",
        "logs --service shop/web --failed",
        1,
        &["no node has a log"],
    );
    assert_contains(&deploy("three", "exit 1").err, &["was rolled back"]);
    wait_for(
        "the failed version",
        || logs("web --failed"),
        |lines| !lines.is_empty() && lines.iter().all(|line| line.ends_with("| version three")),
    );
    assert_eq!(logs("web --previous"), of_both("one"));
    assert_contains(
        &lab.arpanet2("node3", "history shop"),
        &[
            "failed",
            "shop/web: image shop-web",
            "has exited with code 1",
        ],
    );
    wait_for_success(|| lab.try_arpanet2("node2", "status --check"));

    prune_all(lab);
    lab.power_off("node1");
    let state = || lab.status("node2")["nodes"][0]["state"].clone();
    wait_for_eq("down", state);
    let refusal = ["stays at revision 2", "last deploy has failed", "--to 1"];
    lab.expect_error("node2", "rollback shop/web", 1, &refusal);
    let result = lab.arpanet2("node2", "rollback shop/web --to 1");
    assert_contains(
        &result,
        &["shop/web now runs revision", "which was revision 1"],
    );
    let current = &json_result(lab, "node3", "history shop/web")[0];
    assert_eq!(current["image_id"], first["image_id"]);
    let responses = || project.responses("node2", "http://192.168.8.121:8080/");
    wait_for_eq(lines("version one"), responses);
    let running = ["node2", "node3"].map(|host| project.containers_on(host, "web").len());
    assert_eq!(running.iter().sum::<usize>(), 2);
}

/// Sends a request to the agent of `node1`, and returns the last line of the response.
#[track_caller]
fn request(lab: &TestLab, options: &str, path: &str) -> Value {
    let curl = format!(
        "curl -sS --unix-socket /run/arpanet2/agent.sock {options} 'http://agent/v1/{path}'"
    );
    serde_json::from_str(lab.shell("node1", &curl).lines().last().unwrap()).unwrap()
}

fn apply(lab: &TestLab, name: &str, container: ContainerSpec, version: &str) -> ServiceSpec {
    let mut container = container.env("TOKEN", version);
    container.command = vec!["sleep".into(), "3600".into()];
    container.stop_grace = Some(Duration::ZERO);
    let spec = ServiceSpec::new(name, container).file("/password", "Apples");
    lab.apply("node1", &spec).unwrap();
    spec
}

#[arpanet_live::needs(docker, clients)]
#[test]
fn specs_are_true_and_a_rollback_on_data_needs_a_confirmation() {
    let lab = &TestLab::start_with_docker(1);
    lab.create_cluster();
    let plain = || ContainerSpec::image("arpanet2-lab");
    let database = || {
        plain()
            .mount("data:/data".parse().unwrap())
            .memory_bytes(64 << 20)
            .millicpus(500)
    };
    for version in ["one", "two"] {
        apply(lab, "shop/web", plain(), version);
    }
    apply(lab, "shop/db", database(), "one");
    let token = |name| {
        lab.shell(
            "node1",
            &format!("{DOCKER} exec shop-{name}-1 sh -c 'echo $TOKEN'"),
        )
    };
    let tokens = || ["web", "db"].map(token);
    for (line, code, text) in [
        (
            "rollback shop/web shop/db",
            1,
            "shop/db has no earlier revision",
        ),
        ("rollback shop/db", 1, "shop/db has no earlier revision"),
        ("rollback shop/web shop/none", 1, "shop/none does not exist"),
        ("rollback shop/web --to 9", 1, "choose one of 2, 1"),
        ("history web", 2, "PROJECT/SERVICE"),
    ] {
        lab.expect_error("node1", line, code, &[text]);
    }
    let applied = apply(lab, "shop/db", database(), "two");

    let deployments = lab.deployments("node1");
    assert_eq!(
        block_on(|| deployments.spec("shop/db", true)).unwrap(),
        applied
    );
    for (query, token, content) in [("", "", ""), ("?secrets=true", "two", "QXBwbGVz")] {
        let spec = request(lab, "", &format!("deployments/shop/db/spec{query}"));
        assert_eq!(spec["container"]["env"]["TOKEN"], token);
        assert_eq!(spec["files"][0]["content"], content);
    }
    let listed = &request(lab, "", "containers/shop-db-1")["spec"];
    assert_eq!(
        json!(
            [
                "memory_bytes",
                "millicpus",
                "restart",
                "mounts",
                "stop_grace"
            ]
            .map(|field| &listed[field])
        ),
        json!([64 << 20, 500, "always", ["shop_data:/data"], {"secs": 0, "nanos": 0}])
    );
    assert_eq!(listed["env"]["TOKEN"], "");

    for (options, path, kind) in [
        ("-X POST", "rollback", "conflict"),
        ("-d {}", "rollback", "conflict"),
        (r#"-d '{"too": 1}'"#, "rollback", "invalid-input"),
        ("", "logs/next", "invalid-input"),
    ] {
        let error = request(lab, options, &format!("deployments/shop/db/{path}"));
        assert_eq!(error["kind"], kind, "{options} {path}: {error}");
    }
    for names in ["shop/web shop/db", "shop"] {
        let refused = lab.try_arpanet2("node1", &format!("rollback {names}"));
        assert_eq!(refused.code, Some(1));
        assert_contains(&refused.err, &["shop/db has data", "--yes"]);
    }
    // script(1) provides a terminal.
    let answer = |text: &str| {
        let script =
            format!("echo {text} | script -qec '{BINARY} rollback shop/web shop/db' /dev/null");
        lab.try_run_args("node1", &["sh", "-c", &script]).out
    };
    assert_contains(
        &answer("n"),
        &["the variable TOKEN", "Continue?", "was cancelled"],
    );
    assert_eq!(tokens(), ["two", "two"]);
    assert_contains(
        &answer("y"),
        &[
            "shop/web now runs revision 3",
            "shop/db now runs revision 3",
        ],
    );
    assert_eq!(tokens(), ["one", "one"]);
    let result = &json_result(lab, "node1", "rollback shop/db --to 2 --yes")[0];
    assert_eq!(result["revision"]["number"], 4, "{result}");
    assert_eq!(result["deployment"]["name"], "shop/db");
    assert_eq!(tokens(), ["one", "two"]);

    // The service ends with its last replica, so no repair can bring that back.
    lab.shell("node1", &format!("{BINARY} rm shop-web-1"));
    lab.expect_error("node1", "history shop/web", 1, &["does not exist"]);
}
