//! Tests of a Docker engine in separate namespaces.

use std::process::Command;

use arpanet_lab::{Engine, IMAGE, StopMode};

fn docker(engine: &Engine, args: &[&str]) -> String {
    let output = Command::new("/usr/bin/docker")
        .arg("--host")
        .arg(format!("unix://{}", engine.socket().display()))
        .args(args)
        .output()
        .unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[arpanet_live::needs(docker)]
#[tokio::test]
async fn restarts_after_a_kill_and_leaves_nothing() {
    let mut engine = Engine::start().await.unwrap();
    let uptime = docker(&engine, &["run", "--rm", IMAGE, "cat", "/proc/uptime"]);
    assert!(uptime.contains('.'), "{uptime}");

    let id = docker(&engine, &["run", "-d", IMAGE, "sleep", "600"]);
    // One line per hierarchy: number, name, and control group.
    let cgroups = docker(&engine, &["exec", &id, "cat", "/proc/1/cgroup"]);
    let cgroup = cgroups
        .split(['/', '\n'])
        .find(|part| part.starts_with("arpanet2-"))
        .unwrap()
        .to_owned();
    engine.stop(StopMode::Kill).await.unwrap();
    engine.start_again().await.unwrap();
    let listed = docker(&engine, &["ps", "-aq", "--no-trunc"]);
    assert_eq!(listed, id, "the engine keeps its containers");
    docker(&engine, &["start", &id]);

    let socket = engine.socket();
    let directory = engine.log_path().parent().unwrap().to_owned();
    drop(engine);
    assert!(!socket.exists() && !directory.exists());
    for hierarchy in std::fs::read_dir("/sys/fs/cgroup").unwrap().flatten() {
        let directory = hierarchy.path().join(&cgroup);
        assert!(!directory.exists(), "{}", directory.display());
    }
}
