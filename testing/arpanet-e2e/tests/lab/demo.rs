//! `arpanet2 demo`, the first command of new users.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::test_lab::{BINARY, ProcessOutput, assert_contains};

#[arpanet_live::needs(root)]
#[test]
fn reports_the_time_of_each_step() {
    let output = Command::new(BINARY).args(["demo", "--json"]).output();
    let output = ProcessOutput::from(output.unwrap());
    assert_eq!(output.code, Some(0), "{output:?}");
    let report: serde_json::Value = serde_json::from_str(&output.out).unwrap();
    let steps = report["steps"].as_array().unwrap();
    let names: Vec<&str> = steps
        .iter()
        .map(|step| step["step"].as_str().unwrap())
        .collect();
    assert_eq!(
        names[names.len() - 12..],
        [
            "lab", "boot", "server", "client", "run", "resolve", "fetch", "isolate", "cut", "heal",
            "reset", "down"
        ]
    );
    assert!(
        steps.iter().all(|step| step["ms"].as_f64().unwrap() > 0.0),
        "{report}"
    );
}

#[arpanet_live::needs(docker, current-docker)]
#[test]
fn shows_a_deploy_and_a_failover_if_compose_is_installed() {
    let (config, packages) = (
        tempfile::tempdir().unwrap(),
        arpanet_testkit::prerequisites::current_docker().unwrap(),
    );
    std::os::unix::fs::symlink(
        packages.join("usr/libexec/docker/cli-plugins"),
        config.path().join("cli-plugins"),
    )
    .unwrap();
    let output = Command::new(BINARY)
        .arg("demo")
        .env("DOCKER_CONFIG", config.path())
        .output();
    let output = ProcessOutput::from(output.unwrap());
    assert_eq!(output.code, Some(0), "{output:?}");
    let (first_part, _) = output.out.split_once("show the network").unwrap();
    assert_contains(
        first_part,
        &["no request fails", "its replica starts on another host"],
    );
}

/// Runs the demo as an ordinary user, where /dev/net/tun has this mode.
fn run_as_user(tun_mode: &str) -> ProcessOutput {
    let directory = tempfile::tempdir().unwrap();
    // The user cannot access the directory of the tested program.
    let program = directory.path().join("arpanet2");
    std::fs::copy(BINARY, &program).unwrap();
    std::fs::set_permissions(directory.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let device = directory.path().join("device");
    std::fs::create_dir(&device).unwrap();
    let script = format!(
        "mount -t tmpfs none {device} && mknod {device}/tun c 10 200 && chmod {tun_mode} {device}/tun \
         && mount --bind {device}/tun /dev/net/tun && cd / \
         && exec setpriv --reuid 65534 --regid 65534 --clear-groups {program} demo",
        device = device.display(),
        program = program.display()
    );
    // The mounts disappear with the namespace.
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", &script])
        .output();
    output.unwrap().into()
}

#[arpanet_live::needs(root)]
#[test]
fn runs_without_root_or_explains_that_the_machine_forbids_it() {
    let output = run_as_user("0666");
    if output.err.contains("it may not create a user namespace") {
        assert_eq!(output.code, Some(1), "{output:?}");
        assert_contains(&output.err, &["hint: run it with sudo"]);
    } else {
        assert_eq!(output.code, Some(0), "{output:?}");
        assert_contains(&output.out, &["everything is removed again"]);
    }
}

#[arpanet_live::needs(root)]
#[test]
fn explains_missing_permissions() {
    let output = run_as_user("0600");
    assert_eq!(output.code, Some(1), "{output:?}");
    assert_eq!(
        output.err.lines().next(),
        Some("error: the demo can't run as an ordinary user here: /dev/net/tun can't be opened")
    );
    assert_contains(&output.err, &["hint: run it with sudo"]);
}

/// Runs `arpanet2 lab` in the environment of a login by SSH, and returns whether it has succeeded.
fn run_lab(directory: &Path, line: &str) -> bool {
    let mut command = Command::new(BINARY);
    command.arg("lab").args(line.split(' '));
    command.env("ARPANET2_LAB_DIR", directory.join("lab"));
    command.env("XDG_RUNTIME_DIR", "/run/user/0");
    command.output().unwrap().status.success()
}

#[arpanet_live::needs(docker)]
#[test]
fn the_engines_of_the_lab_run_commands_after_a_login_by_ssh() {
    let directory = tempfile::tempdir().unwrap();
    let results = [
        "up --hosts 1 --docker",
        "exec node1 docker run -d --name box arpanet2-lab sleep 600",
        "exec node1 docker exec box true",
        "down",
    ]
    .map(|line| run_lab(directory.path(), line));
    assert_eq!(results, [true; 4]);
}

#[arpanet_live::needs(root)]
#[test]
fn the_lab_starts_several_hosts_at_the_same_time() {
    let directory = tempfile::tempdir().unwrap();
    let lab = |line: &str| run_lab(directory.path(), line);
    assert!(lab("up --hosts 3"));
    let results = ["kill HOST", "start HOST", "exec HOST true"].map(|line| {
        std::thread::scope(|threads| {
            let lines = ["node1", "node2", "node3"].map(|host| line.replace("HOST", host));
            lines
                .map(|line| threads.spawn(move || lab(&line)))
                .map(|it| it.join().unwrap())
        })
    });
    assert!(lab("down"));
    assert_eq!(results, [[true; 3]; 3]);
}
