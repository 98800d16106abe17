//! Traefik, and nginx with the settings of docs/guides/dns.md, lose no request while their service changes.

use super::load::{Load, repeat};
use super::project::{Compose, Project, conda_program};
use crate::waiting::{wait_for, wait_for_eq, wait_for_text};

const GUIDE: &str = include_str!("../../../../../docs/guides/dns.md");
const URLS: [&str; 2] = [
    "http://192.168.8.120:8080/cgi-bin/page",
    "http://192.168.8.120:8081/cgi-bin/page",
];
/// The proxies come from the host. `web` needs a second to start and half of one for a request, and cuts its requests when it stops.
const FILE: &str = r#"
name: site
services:
  traefik:
    image: arpanet2-lab
    command: /traefik --providers.docker.exposedByDefault=false --entryPoints.web.address=:80 --global.checkNewVersion=false
    ports: ["8080:80"]
    labels: {arpanet.socket: read-only}
    volumes: ["/var/run/docker.sock:/var/run/docker.sock", "TRAEFIK:/traefik:ro", "/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro"]
  nginx:
    image: arpanet2-lab
    command: [/usr/sbin/nginx, -c, /nginx.conf, -e, stderr]
    ports: ["8081:80"]
    volumes: ["/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro"]
    configs: [{source: nginx, target: /nginx.conf}]
  web:
    image: arpanet2-lab
    init: true
    stop_grace_period: 30s
    command:
      - sh
      - -ec
      - |
        test $VERSION != broken; mkdir -p /tmp/cgi-bin; cd /tmp; touch healthy
        printf '#!/bin/sh\nsleep 0.5; echo Content-Type: text/plain; echo; echo version $VERSION $$(hostname)\n' >cgi-bin/page
        chmod +x cgi-bin/page; sleep 1; exec httpd -f
    healthcheck: {test: "wget -qO- 127.0.0.1/healthy", interval: 1s, retries: 2, start_period: 1m, start_interval: 1s}
    labels:
      traefik.enable: "true"
      traefik.http.routers.web.rule: PathPrefix(`/`) || Host(`${DOMAIN:-a.test}`)
      traefik.http.services.web.loadbalancer.server.port: "80"
configs:
  nginx: {file: nginx.conf}
"#;

fn loses_no_request(compose: Compose) {
    let project = Project::new(compose);
    let traefik = conda_program("traefik");
    std::fs::write(
        project.path("compose.yaml"),
        FILE.replace("TRAEFIK", traefik.to_str().unwrap()),
    )
    .unwrap();
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path /tmp;"));
    let server = crate::pages::block(GUIDE, "nginx");
    let config = format!(
        "daemon off; user root; pid /tmp/pid; events {{}} http {{ access_log off; {} {server} }}",
        paths.concat()
    );
    std::fs::write(project.path("nginx.conf"), config).unwrap();
    // Traefik subscribes to the events after its first list, and misses a container that becomes healthy in between.
    project.run(
        "node1",
        "export VERSION=1; docker compose up -d --wait web; docker compose up -d",
    );
    for url in URLS {
        wait_for(
            url,
            || {
                project
                    .lab
                    .try_run("node2", &format!("curl -fsS {url}"))
                    .out
            },
            |page| page.starts_with("version 1"),
        );
    }
    let load = Load::start(&project, &URLS.map(|url| ("node2", repeat("", url))));
    let up = |variables: &str, replicas: usize| {
        let command = format!("{variables} docker compose up -d --scale web={replicas} web");
        let output = project.try_run("node3", &command);
        assert_eq!(
            output.is_success(),
            !variables.contains("broken"),
            "{command}: {}",
            output.err
        );
        load.expect_no_failure(&command);
    };
    for replicas in [1, 3] {
        up("VERSION=1", replicas);
        up("VERSION=broken DOMAIN=c.test", replicas);
        up("VERSION=2 DOMAIN=b.test", replicas);
        up("VERSION=1", replicas);
    }
    project.run("node3", "VERSION=1 docker compose restart web");
    load.expect_no_failure("the restart");

    let addresses = |name: &str| {
        let lookup = project.run(
            "node3",
            &format!("docker exec site-web-1 nslookup -type=a {name}. 127.0.0.11"),
        );
        lookup.matches("Address: 10.").count()
    };
    // A restart returns before the last replica is ready, and that replica must not be mistaken for the unhealthy one.
    wait_for_eq(3, || addresses("web"));
    project.run("node3", "docker exec site-web-2 rm /tmp/healthy");
    wait_for_eq([2, 1], || ["web", "site-web-2"].map(addresses));
    wait_for_text("is critical", || {
        project.lab.arpanet2("node1", "why site-nginx-1 web:80")
    });
    load.expect_no_failure("the unhealthy replica");

    // This client stands for a proxy that needs 8 s to notice a withdrawal.
    let requests =
        "for i in 1 2 3 4 5 6 7 8; do wget -qO- site-web-3/cgi-bin/page; sleep 0.5; done";
    project.run(
        "node3",
        &format!("docker stop site-web-3 & docker exec site-web-1 sh -ec '{requests}' && wait $!"),
    );
    load.expect_no_failure("the stop");
    up("VERSION=1", 1);
}

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn lose_no_request_with_compose_2() {
    loses_no_request(Compose::V2);
}

mod lose_no_request {
    #[arpanet_live::needs(docker, current-docker, clients, conda)]
    #[test]
    fn with_compose_5() {
        super::loses_no_request(super::Compose::V5);
    }
}
