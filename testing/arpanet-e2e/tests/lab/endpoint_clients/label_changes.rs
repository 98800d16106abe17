//! A published port loses no request while the labels of its service change.

use super::load::{Load, repeat};
use super::project::{Compose, Project};
use crate::waiting::wait_for_success;

const URL: &str = "http://192.168.8.120:8080/";
const FILE: &str = r#"
name: site
services:
  web:
    image: arpanet2-lab
    command: [sh, -c, "trap exit TERM; cd /tmp; echo version 1 $$(hostname) >index.html; httpd -f & wait"]
    ports: ["8080:80"]
    labels: {LABEL}
"#;

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn a_single_replica_gains_and_loses_ingress_and_a_service_name() {
    let project = Project::new(Compose::V2);
    let up = |label: &str| {
        std::fs::write(project.path("compose.yaml"), FILE.replace("LABEL", label)).unwrap();
        project.run("node1", "docker compose up -d");
    };
    up("");
    wait_for_success(|| project.lab.try_run("node2", &format!("curl -fsS {URL}")));
    let load = Load::start(&project, &[("node2", repeat("", URL))]);
    for label in [
        r#"arpanet.ingress: "8080:80""#,
        "",
        "arpanet.ingress: ports",
        "arpanet.service: front",
        "",
    ] {
        up(label);
        load.expect_no_failure(label);
    }
}
