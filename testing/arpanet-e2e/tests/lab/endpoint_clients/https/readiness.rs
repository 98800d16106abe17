//! A command returns when its URLs serve, and `status` and `why` explain a URL that does not.

use super::super::project::{Compose, conda_program};
use super::{ADDRESSES, LONG_LIFETIME, OUTSIDE, SHOP, Site};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{TIMEOUT, wait_for, wait_for_success, wait_for_within};

const URL: &str = "http://blog.lan";
const STATUS: &str = "-o /dev/null -w '%{http_code}'";

/// Returns the `up` of the project `blog`, with further labels and settings.
fn blog(site: &Site, labels: &str, settings: &str) -> String {
    let all = format!("labels: {{arpanet.url: '{URL}', {labels}}}, {settings}");
    site.other_project("blog", &all)
}

/// Returns the output of `why`, and its error.
fn why(site: &Site, url: &str) -> String {
    let output = site.lab.try_arpanet2("node2", &format!("why {url}"));
    format!("{}{}", output.out, output.err)
}

fn a_first_start_fails_at_a_closed_port(site: &Site) {
    let patience = "arpanet.update.timeout: 8s";
    let up = blog(site, &format!("arpanet.protocol: https, {patience}"), "");
    // A second attempt must not succeed.
    for _ in 0..2 {
        assert_contains(
            &site.try_run("node2", &up).err,
            &["speaks http at the port 8000"],
        );
    }
    site.run("node2", "docker compose -f blog.yaml down");

    // A container with data keeps running.
    let up = blog(
        site,
        &format!("arpanet.port: 9000, {patience}"),
        "volumes: [/uploads]",
    );
    let expected = ["no connections at the port 9000", "arpanet.port=8000"];
    assert_contains(&site.try_run("node2", &up).err, &expected);
    assert_contains(&why(site, URL), &expected);
    wait_for_within(
        "a problem",
        TIMEOUT * 2,
        || site.lab.try_arpanet2("node3", "status").out,
        |text| text.contains("blog/web does not listen at the port 9000"),
    );
    site.run(
        "node2",
        "docker compose -f blog.yaml down -v; docker network create single",
    );

    let labels = "-l arpanet.url=http://single.lan -l arpanet.update.timeout=8s";
    let run = format!("docker run -d --name single --network single {labels} shop-web");
    let output = site.try_run(
        "node1",
        &format!("{run} caddy respond --listen 127.0.0.1:8000"),
    );
    assert_contains(&output.err, &["only at 127.0.0.1"]);
    assert_ne!(site.run("node1", "docker ps -q -f name=single"), "");
    site.run("node1", "docker rm -f single");
}

fn each_node_has_the_routes_when_a_command_returns(site: &Site) {
    let expect = |arguments: &str, expected: &str| {
        let responses = ADDRESSES.map(|address| site.get(address, arguments));
        assert_eq!(responses, [expected; 3]);
    };
    site.run("node3", &blog(site, "", ""));
    expect(URL, "version blog");
    site.run("node1", &blog(site, "arpanet.caddy: 'respond closed'", ""));
    expect(URL, "closed");
    site.lab.arpanet2("node2", "rollback blog");
    expect(URL, "version blog");
}

fn why_finds_the_protocol_and_the_services_of_directives(site: &Site) {
    let server = "command: [caddy, file-server, --domain, localhost, --listen, ':8000']";
    let labels = "arpanet.sticky: 'true', arpanet.update.timeout: 8s";
    // A container with data keeps running after the failure.
    let up = blog(site, labels, &format!("{server}, volumes: [/uploads]"));
    let cause = ["speaks https at", "arpanet.protocol=https"];
    assert_contains(&site.try_run("node1", &up).err, &cause);
    assert_contains(&why(site, URL), &["a cookie", cause[0], cause[1]]);
    site.run("node1", "docker compose -f blog.yaml down -v");

    let web =
        format!("labels: {{arpanet.url: '{URL}', arpanet.caddy: 'reverse_proxy /api api:8000'}}");
    let file = format!(
        "name: blog\nservices: {{web: {{image: shop-web, {web}}}, api: {{image: shop-web}}}}"
    );
    std::fs::write(site.path("blog.yaml"), file).unwrap();
    site.run(
        "node1",
        "docker compose -f blog.yaml up -d; docker compose -f blog.yaml stop api",
    );
    for command in [&format!("why {URL}"), "status"] {
        wait_for(
            command,
            || site.lab.try_arpanet2("node2", command).out,
            |text| text.contains("blog/api, of which no container runs"),
        );
    }
    site.run("node1", "docker compose -f blog.yaml down");
}

/// The CDN runs on the host outside of the cluster. It connects to port 80, and answers the issuer's challenges itself.
fn why_finds_the_faults_of_a_cdn(site: &Site) {
    let (url, origin) = (format!("https://{SHOP}"), ADDRESSES[0]);
    let config = format!(
        "{{\nadmin off\nauto_https off\n}}\n:443 {{\ntls cdn.pem cdn.key\nreverse_proxy {origin}:80\n}}\n:80 {{\nrespond 403\n}}\n"
    );
    std::fs::write(site.path("cdn.conf"), config).unwrap();
    let script = format!(
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=cdn -addext subjectAltName=DNS:{SHOP} -addext basicConstraints=CA:FALSE -keyout cdn.key -out cdn.pem
        HOME=$PWD setsid -f {} run --adapter caddyfile --config cdn.conf >cdn.log 2>&1 </dev/null",
        conda_program("caddy").display()
    );
    site.run(OUTSIDE, &script);
    site.run("node2", "cp cdn.pem /etc/ssl/certs/");
    let direct = site.lab.arpanet2("node2", &format!("why {url}"));
    assert!(!direct.contains("unknown"), "{direct}");

    site.point(&["node2"], SHOP, "192.168.8.123");
    wait_for(
        "a loop",
        || why(site, &url),
        |text| text.contains("redirects to itself"),
    );
    assert_contains(
        &why(site, &url),
        &["--trusted-proxies", "challenges", "with 403"],
    );
    site.lab
        .arpanet2("node1", "https set --trusted-proxies 192.168.8.123");
    wait_for_success(|| site.lab.try_arpanet2("node2", &format!("why {url}")));
}

fn a_service_that_waits_for_a_restore_gives_503(site: &Site) {
    let (url, others) = ("https://data.example.org", &ADDRESSES[..2]);
    site.point(
        &["node1", "node2", "node3", OUTSIDE],
        "data.example.org",
        ADDRESSES[0],
    );
    let settings =
        format!("volumes: [/files], labels: {{arpanet.url: '{url}', arpanet.node: node3}}");
    site.run("node1", &site.other_project("data", &settings));
    site.wait_for_page(others, url, "version data");
    site.lab.power_off("node3");
    // The dead replica of the proxy does not fail a new URL.
    site.run("node1", &blog(site, "arpanet.node: node1", ""));
    assert_eq!(site.get(ADDRESSES[1], URL), "version blog");
    wait_for_success(|| site.lab.try_arpanet2("node1", "forget node3 --yes"));
    site.wait_for_page(others, &format!("{STATUS} {url}"), "503");
    assert_contains(&why(site, url), &["503", "waits for a restore"]);
}

fn start(compose: Compose) -> Site {
    let site = Site::new(
        compose,
        TestLab::start_with_current_docker(4),
        LONG_LIFETIME,
    );
    site.run("node1", "docker compose up -d");
    a_first_start_fails_at_a_closed_port(&site);
    each_node_has_the_routes_when_a_command_returns(&site);
    site
}

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn with_compose_2_and_a_lost_host() {
    let site = start(Compose::V2);
    site.run("node1", "docker compose -f blog.yaml down");
    a_service_that_waits_for_a_restore_gives_503(&site);
}

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn with_compose_5_and_why() {
    let site = start(Compose::V5);
    why_finds_the_protocol_and_the_services_of_directives(&site);
    site.wait_for_page(&ADDRESSES, &format!("https://{SHOP}"), "version 1");
    why_finds_the_faults_of_a_cdn(&site);
}
