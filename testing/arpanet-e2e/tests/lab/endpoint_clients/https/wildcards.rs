//! The challenge DNS-01, with lego and a DNS server in the lab.

use super::super::HOSTS;
use super::super::project::Compose;
use super::{ADDRESSES, FIXTURE, LONG_LIFETIME, OUTSIDE, Site};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{TIMEOUT, wait_for_success, wait_for_within};

const DNS_API: &str = "http://192.168.8.123:8055";
const PROVIDER: &str = "/dns-provider";
/// lego repeats this value of a variable in its error.
const MISSING_PROVIDER: &str = "/Mackerel1234";

/// Starts a cluster whose issuer asks a DNS server. That server gives each name an address without a proxy.
fn start() -> Site {
    let site = Site::without_issuer(Compose::V2, TestLab::start_with_current_docker(4));
    let lego = std::env::var("ARPANET_LEGO").expect("ARPANET_LEGO; see .ci/lego");
    (site.lab).run("node1", &format!("{FIXTURE}/import-lego {lego}"));
    let options = "-defaultIPv4 192.168.8.123 -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 ''";
    let server = format!("setsid -f pebble-challtestsrv {options} >dns.log 2>&1 </dev/null");
    site.run(OUTSIDE, &server);
    super::start_issuer_with(&site, LONG_LIFETIME, "127.0.0.1:8053");
    site.run("node1", "docker compose build");
    site
}

/// Writes the provider's variables, and returns the command that sets them.
fn set_provider(site: &Site, script: &str) -> String {
    let (path, resolver) = (
        site.path("dns.env"),
        "LEGO_DNS_RESOLVERS=192.168.8.123:8053",
    );
    let file = format!(
        "EXEC_PATH={script}\r\nDNS_API={DNS_API}\r\nexport DNS_TOKEN=\"Sword'fish $1\" # secret\r\n{resolver}\r\nLEGO_DNS_PROPAGATION_WAIT=1s"
    );
    std::fs::write(&path, file).unwrap();
    format!("https set --dns exec --env-file {}", path.display())
}

#[track_caller]
fn wait_for_status(site: &Site, expected: &str) -> String {
    let read = || site.lab.try_arpanet2("node2", "status").out;
    wait_for_within(expected, TIMEOUT * 3, read, |text| text.contains(expected));
    read()
}

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn a_hundred_subdomains_need_one_order_and_the_loss_of_a_node_needs_none() {
    let site = start();
    site.lab.arpanet2("node2", &set_provider(&site, PROVIDER));
    let urls = Vec::from_iter((1..=100).map(|number| format!("https://s{number}.example.com")));
    let service = |version: &str, urls: &str, settings: &str| {
        let labels = format!("labels: {{arpanet.url: '{urls}'}}, deploy: {{replicas: 3}}");
        format!(
            "{version}: {{image: shop-web, environment: {{VERSION: {version}}}, {labels}, {settings}}}"
        )
    };
    // Compose creates the wildcard's containers last.
    let exact = service("exact", &urls.join(" "), "");
    let any = service("any", "https://*.example.com", "depends_on: [exact]");
    let file = format!("name: paas\nservices: {{{exact}, {any}}}");
    std::fs::write(site.path("paas.yaml"), file).unwrap();
    site.run("node1", "docker compose -f paas.yaml up -d");
    site.wait_for_page(&ADDRESSES, "https://other.example.com/", "version any");
    let all = "https://s[1-100].example.com/";
    site.wait_for_page(&ADDRESSES[..1], all, &["version exact"; 100].join("\n"));
    let blog = site.other_project("blog", "labels: {arpanet.url: 'https://blog.example.com'}");
    site.run("node2", &blog);
    site.wait_for_page(&ADDRESSES, "https://blog.example.com/", "version blog");
    wait_for_success(|| site.lab.try_arpanet2("node1", "status --check"));
    let serial = site.serial(ADDRESSES[0], "s1.example.com");

    // This node has ordered the certificate.
    site.lab.power_off("node1");
    site.wait_for_page(
        &ADDRESSES[1..],
        "https://s100.example.com/",
        "version exact",
    );
    for address in &ADDRESSES[1..] {
        assert_eq!(site.serial(address, "s100.example.com"), serial);
    }
    assert_eq!((site.logged("Added order"), site.issued()), (1, 1));
    assert_eq!(site.logged("accounts in memory"), 1);
}

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn each_name_gets_the_challenge_that_works_and_no_output_has_the_credentials() {
    let site = start();
    let lab = &site.lab;
    for (arguments, cause) in [
        ("--dns nobody", "knows no DNS provider nobody"),
        ("--dns exec", "EXEC_PATH"),
        ("--dns exec --dns-image arpanet2-lab", "has no lego"),
    ] {
        lab.expect_error("node1", &format!("https set {arguments}"), 2, &[cause]);
    }
    let any = site.other_project("any", "labels: {arpanet.url: 'https://*.apps.example.com'}");
    let refusal = site.try_run("node1", &any).err;
    assert_contains(&refusal, &["no DNS provider is set", "https set --dns"]);
    assert_eq!(site.logged("Added order"), 0);

    lab.arpanet2("node1", &set_provider(&site, MISSING_PROVIDER));
    site.run("node1", &any);
    let mut outputs = vec![wait_for_status(&site, "fork/exec ***")];
    outputs.extend(["https", "https --json"].map(|command| lab.arpanet2("node3", command)));
    outputs.extend(HOSTS.map(|host| lab.log(host)));
    assert!(outputs.iter().all(|text| !text.contains(MISSING_PROVIDER)));

    lab.arpanet2("node3", &set_provider(&site, PROVIDER));
    let record = format!(
        r#"{{"host": "customer.example.org.", "addresses": ["{}"]}}"#,
        ADDRESSES[1]
    );
    site.run(OUTSIDE, &format!("curl -fsS -d '{record}' {DNS_API}/add-a"));
    let urls = "labels: {arpanet.url: 'https://customer.example.org https://intranet.example.com'}";
    site.run("node1", &site.other_project("exact", urls));
    for (name, version) in [
        ("a.apps.example.com", "version any"),
        ("customer.example.org", "version exact"),
        ("intranet.example.com", "version exact"),
    ] {
        site.wait_for_page(&ADDRESSES, &format!("https://{name}/"), version);
    }
    assert_eq!((site.issued(), site.logged("accounts in memory")), (3, 1));
    assert!(
        !lab.arpanet2("node2", "https set --dns=")
            .contains("DNS provider")
    );
}
