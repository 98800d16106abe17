//! Containers in several networks get a name from the same network as on one engine.

use super::project::{Compose, Project};
use crate::test_lab::assert_contains;
use crate::waiting::wait_for_eq;

/// Each network has its own `web`, which serves the name of that network.
const FILE: &str = r#"
name: blog
x-web: &web {image: arpanet2-lab, init: true, labels: {arpanet.node: node2}, command: [sh, -c, 'echo $$NAME >/tmp/index.html; exec httpd -f -h /tmp']}
x-client: &client {image: arpanet2-lab, init: true, labels: {arpanet.node: node1}, command: [sh, -c, 'wget -qO /tmp/first web; exec sleep 600'], depends_on: [a, b, c]}
services:
  a: {<<: *web, environment: {NAME: a}, networks: {a: {aliases: [web]}}}
  b: {<<: *web, environment: {NAME: b}, networks: {b: {aliases: [web]}}}
  c: {<<: *web, environment: {NAME: c}, networks: {c: {aliases: [web]}}}
  name: {<<: *client, networks: [c, b]}
  internal: {<<: *client, networks: [a, c]}
  priority: {<<: *client, networks: {b: {}, c: {gw_priority: 1}}}
networks: {a: {internal: true}, b: {}, c: {}}
"#;

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn the_first_network_answers_also_while_its_replicas_are_down() {
    let project = Project::new(Compose::V2);
    std::fs::write(project.path("compose.yaml"), FILE).unwrap();
    let responses = |client: &str| {
        let requests = "for i in 1 2 3 4 5 6; do timeout 5 wget -qO- web || echo none; done";
        let script = format!("docker exec blog-{client}-1 sh -c '{requests}' | sort -u");
        project.run("node1", &script)
    };
    let why = |host| (project.lab.try_arpanet2(host, "why blog-name-1 web")).out;
    // The engine's own resolver is the reference.
    for prefix in ["unset DOCKER_HOST;", ""] {
        let compose = |line: &str| project.run("node1", &format!("{prefix} docker compose {line}"));
        compose("up -d --wait a b c");
        compose("up -d");
        for (client, network) in [("name", "b"), ("internal", "c"), ("priority", "c")] {
            let first = format!("{prefix} docker exec blog-{client}-1 cat /tmp/first");
            wait_for_eq(network, || project.try_run("node1", &first).out);
            assert_eq!(responses(client), network, "{prefix} {client}");
        }
        if !prefix.is_empty() {
            compose("down");
        }
    }
    for host in ["node1", "node3"] {
        assert_contains(&why(host), &["blog_b is the sender's first network"]);
    }

    project.run("node1", "docker compose stop b");
    assert_eq!(responses("name"), "none");
    for host in ["node1", "node3"] {
        assert_contains(&why(host), &["no container with the name web runs"]);
    }
    project.run("node1", "docker compose rm -f b");
    wait_for_eq("c", || responses("name"));
}
