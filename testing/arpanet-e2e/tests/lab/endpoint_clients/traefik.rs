//! The example of docs/guides/https.md: two replicas of Traefik behind ingress use the read-only socket.

use std::collections::BTreeSet;

use super::load::{Load, repeat};
use super::project::{Compose, Project, conda_program};
use super::{HOSTS, wait_for_all_engines};
use crate::test_lab::assert_contains;
use crate::waiting::{TIMEOUT, wait_for_within};

const PAGE: &str = include_str!("../../../../../docs/guides/https.md");
/// Creates the guide's images on the engine. `$1` is the program of Traefik.
const CREATE_IMAGES: &str = r#"
unset DOCKER_HOST
mkdir -p root/cgi-bin
docker export "$(docker create --name base arpanet2-lab true)" | tar -xC root
docker rm base
printf '#!/bin/sh\necho Content-Type: text/plain\necho\necho $(hostname) $HTTP_X_FORWARDED_FOR\n' > root/cgi-bin/index.cgi
chmod +x root/cgi-bin/index.cgi
tar -cC root . | docker import -c 'CMD ["httpd", "-f"]' -c 'STOPSIGNAL SIGKILL' - traefik/whoami
cp "$1" root/traefik
install -D /lib64/ld-linux-x86-64.so.2 root/lib64/ld-linux-x86-64.so.2
tar -cC root . | docker import -c 'ENTRYPOINT ["/traefik", "--global.checkNewVersion=false"]' - traefik:v3
docker save -o image.tar traefik:v3
"#;

#[arpanet_live::needs(docker, current-docker, conda)]
#[test]
fn balances_over_three_hosts_and_follows_their_failures() {
    let project = Project::new(Compose::V5);
    std::fs::write(
        project.path("compose.yaml"),
        crate::pages::block(PAGE, "yaml traefik"),
    )
    .unwrap();
    let program = conda_program("traefik");
    project.run(
        "node1",
        &format!("set -- {}; {CREATE_IMAGES}", program.display()),
    );
    // A copy over the overlay is slow without optimizations.
    for host in &HOSTS[1..] {
        project.run(host, "env -u DOCKER_HOST docker load -i image.tar");
    }
    let expect_servers = |step: &str, hosts: &[&str], count: usize| {
        let containers = hosts
            .iter()
            .flat_map(|host| project.containers_on(host, "web"));
        let expected = BTreeSet::from_iter(containers.map(|id| format!("{id} 192.168.8.121")));
        assert_eq!(expected.len(), count, "{step}");
        wait_for_within(
            &format!("{step}: expected {expected:?}"),
            TIMEOUT * 2,
            || project.responses("node2", "http://192.168.8.120:8080"),
            |servers| *servers == expected,
        );
    };

    project.run("node1", "docker compose up -d --scale web=3");
    assert_eq!(
        HOSTS.map(|host| project.containers_on(host, "web").len()),
        [1; 3]
    );
    expect_servers("up", &HOSTS, 3);
    assert_eq!(project.containers("traefik").len(), 2);
    let socket = "docker compose exec -T traefik stat -c %i /var/run/docker.sock";
    let inodes = HOSTS.map(|host| {
        project.run(
            host,
            "stat -c %i /run/arpanet2/containers/read-only/docker.sock",
        )
    });
    assert!(inodes.contains(&project.run("node1", socket)));
    assert_contains(
        &project.run("node3", "docker compose ps"),
        &["0.0.0.0:8080->80/tcp"],
    );

    // Traefik skips a container whose engine has not run its check yet, which takes 30 s.
    let options = "-o /dev/null -w '%{stderr}version %{http_code}\\n'";
    let load = Load::start(
        &project,
        &[("node3", repeat(options, "http://192.168.8.120:8080/"))],
    );
    std::fs::write(
        project.path("check.yaml"),
        "services: {web: {healthcheck: {test: wget -qO- localhost}}}",
    )
    .unwrap();
    for files in ["-f compose.yaml -f check.yaml", ""] {
        project.run(
            "node2",
            &format!("docker compose {files} up -d --scale web=3"),
        );
        expect_servers("deploy", &HOSTS, 3);
        load.expect_no_failure(files);
    }

    // Without a health check, only the endpoint's events remove a server.
    project.lab.power_off("node3");
    expect_servers("dead host", &HOSTS[..2], 2);
    project.run("node2", "docker compose up -d --scale web=3 web");
    expect_servers("replacement", &HOSTS[..2], 3);

    project.lab.reboot("node3");
    project.lab.restart_agent("node1");
    project.lab.restart_agent("node2");
    wait_for_all_engines(&project.lab);
    project.run("node2", "docker compose up -d --scale web=4 web");
    assert_eq!(project.containers_on("node3", "web").len(), 1);
    expect_servers("restart of Traefik's agent", &HOSTS, 4);

    // A fixed port no longer limits a service to one container per node.
    project.run("node1", "docker compose up -d --scale traefik=4 traefik");
    assert_eq!(project.containers("traefik").len(), 4);
}
