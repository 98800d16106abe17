//! Health checks remove containers from DNS while they fail, with Docker and with plain processes.

use serde_json::Value;

use crate::test_lab::{BINARY, DOCKER, TestLab, assert_contains};
use crate::waiting::wait_for_eq;

/// Starts a web server for the files in the directory `DIR`.
const WEB_SERVER: &str = "mkdir -p DIR && exec busybox httpd -f -p 80 -h DIR";

/// Listens on a port unless the file `down` exists.
const TCP_SERVER: &str = "mkdir -p DIR; while :; do while [ -e DIR/down ]; do sleep 0.1; done; busybox httpd -f -p 90 -h DIR & \
     until [ -e DIR/down ]; do sleep 0.1; done; kill $!; wait $!; done";

const IDLE: &str = "mkdir -p DIR; exec sleep 3600";

/// Returns the first instance of a service, as a host reports it.
fn instance(lab: &TestLab, host: &str, service: &str) -> Value {
    let status = lab.status(host);
    let mut services = status["services"].as_array().unwrap().iter();
    let found = services.find(|listed| listed["name"] == service);
    found.unwrap()["instances"][0].clone()
}

/// Returns the health of a container on `node1`.
fn health(lab: &TestLab, container: &str) -> Value {
    let containers: Value = serde_json::from_str(&lab.arpanet2("node1", "ps --json")).unwrap();
    let mut containers = containers.as_array().unwrap().iter();
    let found = containers.find(|listed| listed["name"] == container);
    found.unwrap()["combined_health"].clone()
}

/// Starts a container with each kind of check on `node1`, and controls the results by files in a directory.
fn test_all_checks(lab: &TestLab, image: &str, directory: &str) {
    let run = |name: &str, service: &str, port: &str, check: &str, command: &str| {
        let options = format!(
            "run {image}--net 10.1.0.0/16 --name {name} --service {service} --port {port} --check-interval 1 --check-timeout 2"
        );
        let command = command.replace("DIR", directory);
        let mut args = vec![BINARY];
        args.extend(options.split(' '));
        args.extend(["--check", check, "--", "sh", "-c", &command]);
        lab.run_args("node1", &args);
    };
    let exec = |container: &str, command: &str, file: &str| {
        let line = format!("exec {container} -- {command} {directory}/{file}");
        lab.arpanet2("node1", &line);
    };
    run("w1", "web", "80", "http:/health", WEB_SERVER);
    run("d1", "db", "90", "tcp", TCP_SERVER);
    let check = format!("cmd:test -e {directory}/healthy || (echo the file is missing; false)");
    run("j1", "jobs", "0", &check, IDLE);

    // DNS returns starting containers, because their services have no other instances.
    lab.wait_for_addresses("node2", "db", 1);
    for (container, service) in [("w1", "web"), ("j1", "jobs")] {
        lab.wait_for_addresses("node2", service, 1);
        assert_eq!(health(lab, container)["state"], "starting");
        assert_eq!(instance(lab, "node2", service)["health"], "starting");
    }
    exec("w1", "touch", "health");
    exec("j1", "touch", "healthy");
    for service in ["web", "jobs", "db"] {
        wait_for_eq("passing", || {
            instance(lab, "node2", service)["health"].clone()
        });
    }

    exec("w1", "rm", "health");
    exec("j1", "rm", "healthy");
    exec("d1", "touch", "down");
    for (container, service, reason) in [
        ("w1", "web", "http:/health: status 404"),
        ("d1", "db", "refused"),
        ("j1", "jobs", "exit code 1: the file is missing"),
    ] {
        lab.wait_for_addresses("node2", service, 0);
        let health = health(lab, container);
        assert_eq!(health["state"], "failing");
        let instance = instance(lab, "node1", service);
        for text in [&health["why"], &instance["reason"]] {
            assert!(text.as_str().unwrap().contains(reason), "{reason}: {text}");
        }
    }
    let containers = lab.arpanet2("node1", "ps");
    let row = "failing: http:/health: status 404";
    assert!(containers.contains(row), "{containers}");
    let log = lab.log("node1");
    assert_contains(&log, &["event=\"health\""]);

    exec("w1", "touch", "health");
    exec("j1", "touch", "healthy");
    exec("d1", "rm", "down");
    for service in ["web", "db", "jobs"] {
        lab.wait_for_addresses("node2", service, 1);
    }

    // Healthy containers stay in DNS while the agent restarts.
    lab.restart_agent("node1");
    for service in ["web", "db", "jobs"] {
        assert_eq!(lab.resolve("node2", service).len(), 1, "{service}");
    }
    lab.arpanet2("node1", "rm w1");
    lab.wait_for_addresses("node2", "web", 0);
    assert!(!lab.arpanet2("node1", "ps").contains("http:/health"));
}

#[arpanet_live::needs(docker)]
#[test]
fn checks_processes() {
    let lab = TestLab::start(2);
    lab.create_cluster();
    // Each container has its own /run.
    test_all_checks(&lab, "", "/run/f");
}

#[arpanet_live::needs(docker)]
#[test]
fn checks_docker_containers() {
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    test_all_checks(&lab, "--image arpanet2-lab ", "/tmp/f");

    // A container is healthy if the checks of its labels and Docker's own check pass.
    let labels = "--label arpanet.net=10.1.0.0/16 --label arpanet.service=shop --label arpanet.port=80 \
                  --label arpanet.check=http:/health --label arpanet.check.interval=500ms --label arpanet.check.fall=2";
    let docker_check =
        "--health-cmd 'test -e /tmp/f/healthy' --health-interval 500ms --health-retries 1";
    let command = WEB_SERVER.replace("DIR", "/tmp/f");
    let script =
        format!("{DOCKER} run -d --name s1 {labels} {docker_check} arpanet2-lab sh -c '{command}'");
    lab.shell("node1", &script);
    for (command, count) in [
        ("touch /tmp/f/health", 0),
        ("touch /tmp/f/healthy", 1),
        ("rm /tmp/f/health", 0),
        ("touch /tmp/f/health", 1),
        ("rm /tmp/f/healthy", 0),
    ] {
        lab.docker("node1", &format!("exec s1 {command}"));
        lab.wait_for_addresses("node2", "shop", count);
        // DNS also returns a starting container, and a check that has never passed ignores failures for 30 seconds.
        if count == 1 {
            wait_for_eq("passing", || health(&lab, "s1")["state"].clone());
        }
    }
    let reason = health(&lab, "s1")["why"].clone();
    assert_eq!(reason, "the container engine's health check fails");
}

#[arpanet_live::needs(docker)]
#[test]
fn checks_containers_in_every_kind_of_network() {
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    lab.create_docker_network("node1", "shop", "10.2.0.0/16");
    // A network of the driver, a plugin subnet, a flat address, and two networks. The second and third have one address.
    let both_checks: &[&str] = &["http:/busybox", "tcp"];
    for (service, options, checks, count) in [
        ("shop", "--network shop", both_checks, 2),
        ("plugin", "--label arpanet.plugin=241", &both_checks[..1], 1),
        (
            "flat",
            "--label arpanet.ip=10.9.0.5/8",
            &both_checks[..1],
            1,
        ),
        (
            "two",
            "--label arpanet.net=10.3.0.0/16,10.4.0.0/16",
            both_checks,
            4,
        ),
    ] {
        for (number, check) in checks.iter().enumerate() {
            let labels = format!(
                "--label arpanet.service={service} --label arpanet.port=80 --label arpanet.check={check} --label arpanet.check.interval=1s"
            );
            let run = format!("run -d --name {service}{number} {options} {labels}");
            lab.docker(
                "node1",
                &format!("{run} arpanet2-lab httpd -f -p 80 -h /bin"),
            );
        }
        lab.wait_for_addresses("node2", service, count);
    }
}
