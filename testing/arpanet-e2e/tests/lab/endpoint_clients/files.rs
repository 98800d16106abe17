//! Replicas on all hosts get the files of their project.

use super::HOSTS;
use super::project::{Compose, Project, lines};
use crate::waiting::wait_for_eq;

/// Only node1 has the directory `/run/shop`.
const SET_UP: &str = r#"
mkdir -p /run/shop/www; cd /run/shop
echo one > www/index.html; echo first > proxy.conf; echo secret > key; chown 1000:1001 key; chmod 440 key
cat > compose.yaml <<END
services:
  proxy:
    image: arpanet2-lab
    init: true
    command: httpd -f -h /www
    deploy: {replicas: 3}
    ports: ["8080:80"]
    volumes: ["./www:/www:ro"]
    configs: [proxy]
    secrets: [key]
configs: {proxy: {file: proxy.conf}}
secrets: {key: {file: key}}
END
docker compose up -d
"#;

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn replicas_get_their_files_and_the_edits() {
    let project = Project::new(Compose::V5);
    let in_each = |before: &str, command: &str| {
        let script =
            format!("for n in 1 2 3; do {before}; docker exec shop-proxy-$n {command}; done");
        project.run("node1", &script)
    };
    project.run("node1", SET_UP);
    assert_eq!(
        HOSTS.map(|host| project.containers_on(host, "proxy").len()),
        [1; 3]
    );
    let modes = in_each("true", "stat -c '%u:%g %a' /run/secrets/key");
    assert_eq!(lines(&modes), lines("1000:1001 440"));
    assert_eq!(
        in_each("echo $n > /run/shop/proxy.conf", "cat /proxy"),
        "1\n2\n3"
    );
    project.run("node1", "echo two > /run/shop/www/index.html");
    wait_for_eq(lines("two"), || {
        project.responses("node3", "http://192.168.8.120:8080")
    });

    project.run("node2", "docker compose -p shop down");
    for host in HOSTS {
        wait_for_eq("", || {
            project.lab.try_run(host, "ls /var/lib/arpanet2/files").out
        });
    }
}
