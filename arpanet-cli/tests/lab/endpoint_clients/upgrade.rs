//! A Compose application with a volume and ingress serves all requests while its cluster is upgraded.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use arpanet_netlink::Namespace;

use super::project::{Compose, Project, lines};
use super::{HOSTS, wait_for_all_engines};
use crate::test_lab::{BINARY, SEED, TestLab, assert_contains, previous_release};
use crate::waiting::{TIMEOUT, wait_for_eq, wait_for_success, wait_for_text};

/// Each host has its own copy.
const PROGRAM: &str = "/var/lib/bin/arpanet2";
/// The ingress port of each host.
const PORTS: [&str; 3] = [
    "192.168.8.120:8080",
    "192.168.8.121:8080",
    "192.168.8.122:8080",
];
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// For each request, `web` looks up `db`, and fetches a file of its volume.
const APPLICATION: &str = r#"
name: shop
services:
  db:
    image: arpanet2-lab
    command: httpd -f -h /data
    stop_signal: SIGKILL
    volumes: ["data:/data"]
  web:
    image: arpanet2-lab
    command:
      - sh
      - -ec
      - |
        mkdir -p /www/cgi-bin
        printf '#!/bin/sh\necho Content-Type: text/plain\necho\necho $$(hostname) $$(wget -qO- http://db/row 2>&1)' > /www/cgi-bin/index.cgi
        chmod +x /www/cgi-bin/index.cgi
        exec httpd -f -h /www
    stop_signal: SIGKILL
    deploy: {replicas: 3}
    labels: {arpanet.ingress: "8080:80", arpanet.check: "tcp:80"}
volumes:
  data:
"#;

/// Starts three nodes of the previous release. The host `node4` stays outside.
fn start_previous_cluster() -> TestLab {
    let lab = TestLab::start_with_current_docker(4);
    let joins = [
        "boot 0.1 Apples".to_owned(),
        format!("server 0.2 Apples 0.1 {SEED}"),
        format!("client 0.3 Apples 0.1 {SEED}"),
    ];
    for (host, join) in HOSTS.iter().zip(joins) {
        lab.run(
            host,
            &format!("install -D {} {PROGRAM}", previous_release()),
        );
        lab.run(host, &format!("install -s {BINARY} /var/lib/new"));
        lab.run(host, &format!("{PROGRAM} {join}"));
    }
    wait_for_all_engines(&lab);
    lab
}

fn connect(client: &Namespace, to: &str) -> io::Result<TcpStream> {
    let to: SocketAddr = to.parse().unwrap();
    client
        .run(|| TcpStream::connect_timeout(&to, TIMEOUT))
        .unwrap()
}

/// Sends a request. Returns the last line of the response, or the error.
fn request(connection: io::Result<TcpStream>) -> String {
    let mut response = String::new();
    let result = connection.and_then(|mut stream| {
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut response)
    });
    match result {
        Ok(_) => response.lines().last().unwrap_or_default().to_owned(),
        Err(error) => error.to_string(),
    }
}

/// Sends requests to all nodes during an operation, and counts each response.
fn count_responses(client: &Namespace, operation: impl FnOnce() + Send) -> BTreeMap<String, usize> {
    let is_finished = &AtomicBool::new(false);
    let send = |port| {
        let mut responses = Vec::new();
        while !is_finished.load(Ordering::SeqCst) {
            responses.push(request(connect(client, port)));
            thread::park_timeout(REQUEST_INTERVAL);
        }
        responses
    };
    thread::scope(|threads| {
        let senders = PORTS.map(|port| threads.spawn(move || send(port)));
        // The requests must end also if the operation panics.
        let result = threads.spawn(operation).join();
        is_finished.store(true, Ordering::SeqCst);
        result.expect("the operation succeeds");
        let mut counts = BTreeMap::new();
        for response in senders.into_iter().flat_map(|it| it.join().unwrap()) {
            *counts.entry(response).or_default() += 1;
        }
        counts
    })
}

#[arpanet_live::needs(docker, current-docker, previous)]
#[test]
fn an_application_keeps_its_containers_data_and_clients() {
    let project = Project::with_cluster(Compose::V2, start_previous_cluster());
    let (lab, outside) = (&project.lab, project.lab.namespace("node4"));
    std::fs::write(project.path("compose.yaml"), APPLICATION).unwrap();
    project.run("node1", "docker compose up -d");
    project.run(
        "node2",
        "docker compose exec -T db sh -c 'echo apples > /data/row'",
    );
    let databases = || HOSTS.map(|host| project.containers_on(host, "db").len());
    assert_eq!(databases(), [1, 0, 0]);
    assert_eq!(
        HOSTS.map(|host| project.containers_on(host, "web").len()),
        [1; 3]
    );

    let servers = project.containers("web").into_iter();
    let expected = BTreeSet::from_iter(servers.map(|id| format!("{id} apples")));
    let wait_for_all_servers = |port| {
        wait_for_eq(expected.clone(), || {
            BTreeSet::from_iter((0..16).map(|_| request(connect(&outside, port))))
        });
    };
    PORTS.into_iter().for_each(wait_for_all_servers);
    let starts = |host| {
        let format = "{{.Id}} {{.State.Status}} {{.State.StartedAt}}";
        lines(&project.run(
            host,
            &format!("docker inspect -f '{format}' $(docker ps -aq)"),
        ))
    };
    let before = starts("node1");

    for (host, port) in HOSTS.into_iter().zip(PORTS) {
        let open = connect(&outside, port);
        let responses = count_responses(&outside, || {
            lab.run(host, &format!("{PROGRAM} upgrade /var/lib/new"));
            lab.shell(
                host,
                "cmp /proc/$(cat /run/arpanet2/agent.lock)/exe /var/lib/new",
            );
            let response = request(open);
            assert!(expected.contains(&response), "{host}: {response}");
            wait_for_all_engines(lab);
            project.run(host, "docker compose up -d");
        });
        eprintln!("responses during the upgrade of {host}: {responses:?}");
        let is_served = responses.keys().all(|response| expected.contains(response));
        assert!(is_served && !responses.is_empty(), "{host}: {responses:#?}");
        assert_eq!(starts(host), before, "{host}");
        wait_for_all_servers(port);
    }

    // Only the volume ties the new container to node1. A new volume would be on the entry node.
    project.run("node3", "docker compose rm -sf db; docker compose up -d");
    assert_eq!(databases(), [1, 0, 0]);
    assert_eq!(starts("node3").difference(&before).count(), 1);
    wait_for_all_servers(PORTS[2]);
}

#[arpanet_live::needs(docker, current-docker, previous)]
#[test]
fn the_data_of_existing_containers_is_protected() {
    let project = Project::with_cluster(Compose::V2, start_previous_cluster());
    let (lab, idle) = (
        &project.lab,
        "image: arpanet2-lab, init: true, command: sleep 600",
    );
    let services = format!(
        "files: {{{idle}, volumes: ['/run/shop:/data']}}, queue: {{{idle}, volumes: [/data], labels: {{arpanet.node: node2}}}}, job: {{{idle}}}"
    );
    std::fs::write(
        project.path("compose.yaml"),
        format!("name: shop\nservices: {{{services}}}"),
    )
    .unwrap();
    project.run(
        "node2",
        "docker compose up -d; docker compose stop job; docker exec shop-files-1 touch /data/row",
    );
    for host in HOSTS {
        lab.run(host, &format!("{PROGRAM} upgrade /var/lib/new"));
    }
    wait_for_all_engines(lab);
    wait_for_text("1 stopped", || lab.arpanet2("node1", "status"));
    wait_for_success(|| lab.try_arpanet2("node1", "status --check"));

    project.run("node1", "docker compose rm -sf files; docker compose up -d files; docker exec shop-files-1 ls /data/row");
    lab.cut("node2");
    wait_for_text("service shop/queue is down", || {
        lab.arpanet2("node1", "status")
    });
    let output = project.try_run("node1", "docker compose up -d queue");
    assert_contains(&output.err, &["the anonymous volume at /data"]);
}

#[arpanet_live::needs(docker, current-docker, previous)]
#[test]
fn published_ports_and_files_stay_on_their_nodes() {
    let project = Project::with_cluster(Compose::V2, start_previous_cluster());
    let (lab, outside) = (&project.lab, project.lab.namespace("node4"));
    let web = "image: arpanet2-lab, init: true, command: httpd -f -h /www, volumes: ['./www:/www:ro'], ports: ['8080:80']";
    let file = format!("name: shop\nservices: {{web: {{{web}}}}}");
    std::fs::write(project.path("compose.yaml"), file).unwrap();
    project.run(
        "node2",
        "mkdir www; echo apples > www/index.html; docker compose up -d",
    );
    let answers = || PORTS.map(|port| request(connect(&outside, port)) == "apples");
    wait_for_eq([false, true, false], answers);
    let before = project.containers_on("node2", "web");
    for host in HOSTS {
        lab.run(host, &format!("{PROGRAM} upgrade /var/lib/new"));
        wait_for_all_engines(lab);
        project.run(host, "docker compose up -d");
        assert_eq!(project.containers("web"), before, "{host}");
        assert_eq!(answers(), [false, true, false], "{host}");
    }

    let scaled = project.run("node1", "docker compose up -d --scale web=2 2>&1");
    assert_contains(
        &scaled,
        &["which shop-web-1 does not share", "--force-recreate"],
    );
    project.run(
        "node1",
        "docker compose up -d --scale web=2 --force-recreate",
    );
    wait_for_eq([false, true, false], answers);
    project.run("node1", "docker stop shop-web-1");
    wait_for_eq([false, true, false], answers);
}
