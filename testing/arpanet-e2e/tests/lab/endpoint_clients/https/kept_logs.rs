//! An operator finds a failed request, and the application's line about it, long after its container has gone.

use super::super::project::Compose;
use super::super::{HOSTS, wait_for_all_engines};
use super::{ADDRESSES, OUTSIDE, Site};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{wait_for_eq, wait_for_success, wait_for_text};

const FILE: &str = r#"
name: shop
services:
  web:
    image: arpanet2-lab
    restart: unless-stopped
    stop_signal: SIGKILL
    expose: [80]
    environment: {VERSION: "${VERSION}"}
    labels: {arpanet.url: "http://shop.example.com"}
    command:
      - sh
      - -c
      - |
        mkdir -p /tmp/cgi-bin; cd /tmp; echo version $$VERSION | tee index.html
        cat >cgi-bin/pay <<'END'
        #!/bin/sh
        echo payment INV-4711 has failed >/proc/1/fd/1
        printf 'Status: 500 Failed\r\n\r\n'
        END
        chmod +x cgi-bin/pay; exec httpd -f
"#;

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn finds_a_failure_after_three_deploys_a_move_and_restarts_of_all_agents() {
    let site = Site::without_issuer(Compose::V2, TestLab::start_with_installed_docker(4));
    let lab = &site.lab;
    std::fs::write(site.path("compose.yaml"), FILE).unwrap();
    let deploy =
        |version: u8| site.run("node1", &format!("VERSION={version} docker compose up -d"));
    let get = |path: &str| {
        let curl = format!(
            "curl -s -m 30 -o /dev/null -w '%{{http_code}}' --connect-to ::{}:",
            ADDRESSES[0]
        );
        site.try_run(OUTSIDE, &format!("{curl} shop.example.com{path}"))
            .out
    };
    let holder = || {
        *HOSTS
            .iter()
            .find(|host| !site.containers_on(host, "web").is_empty())
            .unwrap()
    };
    deploy(1);
    wait_for_eq("200", || get("/"));
    assert_eq!(get("/cgi-bin/pay"), "500");
    let first = holder();
    (2..=4).for_each(|version| drop(deploy(version)));
    let target = HOSTS.iter().find(|host| **host != holder()).unwrap();
    lab.arpanet2("node1", &format!("move shop/web --to {target}"));
    for host in HOSTS {
        lab.restart_agent(host);
    }
    wait_for_all_engines(lab);

    let other = HOSTS
        .iter()
        .rfind(|host| ![first, "node1"].contains(host))
        .unwrap();
    let search = "logs shop/web --since 2h --grep INV-4711";
    wait_for_success(|| lab.try_arpanet2(other, search));
    assert_eq!(
        lab.arpanet2(other, search),
        format!("{first}/shop-web-1 v1 | payment INV-4711 has failed")
    );
    wait_for_text("GET shop.example.com/cgi-bin/pay 500 ", || {
        lab.try_arpanet2(other, "logs shop/web --requests --status 5xx")
            .out
    });

    let versions = lab.arpanet2(other, "logs shop --grep ^version --timestamps");
    let ends = Vec::from_iter(
        versions
            .lines()
            .map(|line| line.split_once("/shop-web-1 ").unwrap().1),
    );
    assert_eq!(
        ends,
        [1, 2, 3, 4, 4].map(|number| format!("v{number} | version {number}"))
    );
    let second = versions.lines().nth(1).unwrap().split(' ').next().unwrap();
    assert_eq!(
        lab.arpanet2(other, &format!("logs shop-web-1 --until {second} --tail 1"))
            .split(" | ")
            .nth(1),
        Some("version 2")
    );
    assert_contains(
        &lab.arpanet2(other, "logs shop --tail 1"),
        &["v4 | version 4"],
    );
    lab.expect_error(
        other,
        "logs shop --grep (",
        2,
        &["the regular expression is invalid"],
    );
    lab.expect_error(other, "logs shoq", 1, &["there is no container shoq"]);
    lab.kill_agent(first);
    lab.expect_error(
        other,
        search,
        1,
        &[&format!("the logs on {first} are missing")],
    );
}
