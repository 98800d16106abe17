//! What operators see of requests: `logs --requests`, `top`, the metrics, and the problem of a failing URL.

use std::collections::BTreeSet;

use serde_json::Value;

use super::super::project::Compose;
use super::{ADDRESSES, OUTSIDE, Site};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{TIMEOUT, wait_for, wait_for_eq, wait_for_text, wait_for_within};

const DASHBOARD: &str = include_str!("../../../../../../examples/grafana/services.json");
/// Without its agent, a proxy reaches no other host. So it answers the counted requests itself.
const DIRECTIVES: &str = "log_skip /reset/*\nrespond /count/* 200";
const PROBLEM: &str = "most responses of http://broken.example.com are server errors";

/// Starts the project `shop`, and the project `broken` that responds with 500.
fn start() -> Site {
    let lab = TestLab::start_with_installed_docker(4);
    lab.add_settings("node1", "metrics_address = \"0.0.0.0:9520\"");
    let site = Site::without_issuer(Compose::V2, lab);
    site.run("node1", "DOCKER_BUILDKIT=0 docker build -q -t shop-web web");
    for (name, status) in [("shop", "200"), ("broken", "500")] {
        let command = format!("[caddy, respond, --listen, ':8000', --status, '{status}', {name}]");
        let labels =
            format!("{{arpanet.url: 'http://{name}.example.com', arpanet.caddy: {DIRECTIVES:?}}}");
        let settings = format!("command: {command}, labels: {labels}");
        site.run("node1", &site.other_project(name, &settings));
    }
    for address in ADDRESSES {
        wait_for_eq("shop", || get(&site, address, "shop.example.com/ready"));
    }
    site
}

fn get(site: &Site, address: &str, target: &str) -> String {
    let secrets = "-b session=SECRET -u user:SECRET -H 'X-Token: SECRET'";
    let curl = format!("curl -sS -m 30 {secrets} --connect-to ::{address}: {target}");
    site.run(OUTSIDE, &format!("{curl} 2>&1 || true"))
}

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn lists_and_counts_each_request_once_and_without_secrets() {
    let site = start();
    let lab = &site.lab;
    let requests = |options: &str| {
        lab.try_arpanet2("node2", &format!("logs --requests {options}"))
            .out
    };
    let fail = || get(&site, ADDRESSES[0], "broken.example.com/pay");
    fail();
    get(&site, ADDRESSES[0], "broken.example.com/reset/SECRET");
    get(
        &site,
        ADDRESSES[0],
        "'shop.example.com/cart;id=SECRET?key=SECRET'",
    );
    let line = "Z 192.168.8.123 GET shop.example.com/cart 200 ";
    wait_for_text(line, || requests("shop/web"));

    // The requests wait in the proxy while its agent is down.
    let replica = site.containers_on("node3", "proxy").pop_first().unwrap();
    get(&site, ADDRESSES[2], "'shop.example.com/count/[1-50]'");
    lab.kill_agent("node3");
    get(
        &site,
        ADDRESSES[2],
        "'shop.example.com/count/[51-100]?SECRET'",
    );
    let waiting = lab.docker(
        "node3",
        &format!("exec {replica} cat /dev/shm/requests.log"),
    );
    assert!(
        waiting.contains("/count/100") && !waiting.contains("SECRET"),
        "{waiting}"
    );
    lab.expect_error(
        "node2",
        "logs shop --requests --status 5xx",
        1,
        &["the requests on node3 are missing"],
    );
    lab.arpanet2("node3", "start");
    wait_for_text("/count/100 ", || requests("shop/web"));
    // So do the last ones of a replica that ends.
    get(&site, ADDRESSES[2], "'shop.example.com/count/[101-150]'");
    lab.docker("node3", &format!("restart -t 0 {replica}"));
    let count = || requests("shop/web --grep /count/");
    wait_for_text("/count/150 ", count);
    let listed = count();
    let paths = BTreeSet::from_iter(listed.lines().map(|line| line.split(' ').nth(3)));
    assert_eq!((listed.lines().count(), paths.len()), (150, 150));

    let status = || {
        fail();
        lab.try_arpanet2("node2", "status --check")
    };
    let is_reported = |output: &_| format!("{output:?}").contains(PROBLEM);
    wait_for_within(PROBLEM, TIMEOUT * 6, status, is_reported);
    let failures = lab.arpanet2("node3", "logs broken/web --requests --status 5xx --tail 2");
    assert_eq!(
        failures.matches("GET broken.example.com/pay 500 ").count(),
        2
    );
    assert_eq!(requests("shop --status 5xx"), "");
    lab.expect_error(
        "node2",
        "logs arpanet2-https --requests",
        1,
        &["has no URL"],
    );
    let top = lab.arpanet2("node3", "top broken/web");
    assert_contains(&top, &["broken/web", " ms ", " 100 % "]);
    assert!(top.ends_with('M'), "{top}");

    let metrics = site.run(OUTSIDE, &format!("curl -s {}:9520/metrics", ADDRESSES[0]));
    let series = r#"arpanet2_requests_total{project="shop",service="web",status="5xx"} 0"#;
    assert_contains(&metrics, &[series, r#"problems{kind="server_errors"} 1"#]);
    assert!(serde_json::from_str::<Value>(DASHBOARD).is_ok());
    for reference in DASHBOARD.split("arpanet2_").skip(1) {
        let name = reference.split('{').next().unwrap();
        assert_contains(&metrics, &[&format!("\narpanet2_{name}{{")]);
    }

    // A service that a command has stopped is no problem.
    site.run("node1", "docker compose -f broken.yaml stop");
    get(&site, ADDRESSES[0], "broken.example.com/stopped?SECRET");
    wait_for_text("(dial tcp broken/web: ", || requests("broken --status 502"));
    wait_for(
        "the end of the problem",
        || lab.arpanet2("node2", "status"),
        |text| !text.contains(PROBLEM),
    );
    let replica = site.containers_on("node1", "proxy").pop_first().unwrap();
    let output = site.run("node1", &format!("docker logs {replica} 2>&1")) + &requests("broken");
    assert!(
        !output.contains("SECRET") && !output.contains("/stopped\""),
        "{output}"
    );

    site.run("node1", "docker compose -f broken.yaml down");
    let directories = || lab.run("node1", "ls /var/lib/arpanet2/requests");
    wait_for_within("the deletion", TIMEOUT * 3, directories, |names| {
        names == "shop%2Fweb"
    });
}
