//! The cluster orders each certificate once, and keeps it.

use std::time::Duration;

use super::super::HOSTS;
use super::super::project::Compose;
use super::super::wait_for_all_engines;
use super::{ADDRESSES, LONG_LIFETIME, OUTSIDE, SHOP, Site};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{TIMEOUT, wait_for, wait_for_eq, wait_for_success, wait_for_within};

const URL: &str = "https://shop.example.com/";

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn the_other_nodes_present_and_renew_the_certificate_of_a_lost_one() {
    let lifetime = Duration::from_secs(150);
    let site = Site::new(
        Compose::V2,
        TestLab::start_with_classic_image_store(4),
        lifetime,
    );
    site.run("node1", "docker compose up -d --scale web=3");
    site.wait_for_page(&ADDRESSES, URL, "version 1");
    let first = site.serial(ADDRESSES[0], SHOP);

    // This node has ordered the certificate.
    site.lab.power_off("node1");
    site.wait_for_page(&ADDRESSES[1..], URL, "version 1");
    for address in &ADDRESSES[1..] {
        assert_eq!(site.serial(address, SHOP), first);
    }
    assert_eq!(site.issued(), 1);
    wait_for_within(
        "the same new certificate on both nodes",
        lifetime,
        || [1, 2].map(|index| site.serial(ADDRESSES[index], SHOP)),
        |[one, other]| one == other && !one.is_empty() && *one != first,
    );
    let second = site.serial(ADDRESSES[1], SHOP);

    site.lab.reboot("node1");
    wait_for_all_engines(&site.lab);
    site.wait_for_page(&ADDRESSES[..1], URL, "version 1");
    wait_for_eq(second, || site.serial(ADDRESSES[0], SHOP));
    assert_eq!(site.issued(), 2);
}

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn a_wrong_name_disturbs_no_other_and_certificates_outlast_their_project() {
    let site = Site::new(
        Compose::V2,
        TestLab::start_with_current_docker(4),
        LONG_LIFETIME,
    );
    let (lab, all_hosts) = (&site.lab, ["node1", "node2", "node3", OUTSIDE]);
    lab.add_settings("node2", "metrics_address = \"127.0.0.1:9520\"");
    lab.restart_agent("node2");
    site.point(&all_hosts, "blog.example.org", "192.168.8.123");
    site.run("node1", "docker compose build");
    let blog = site.other_project("blog", "labels: {arpanet.url: 'https://blog.example.org'}");
    site.run("node3", &format!("{blog}; docker compose up -d"));
    site.wait_for_page(&ADDRESSES, URL, "version 1");
    let cause = "cannot connect to port 80";
    for (host, command) in
        HOSTS
            .into_iter()
            .zip(["https", "status", "why https://blog.example.org"])
    {
        wait_for(
            command,
            || lab.try_arpanet2(host, command).out,
            |text| text.contains(cause) && text.contains("blog.example.org"),
        );
    }
    assert_eq!(lab.try_arpanet2("node1", "status --check").code, Some(1));
    assert_contains(
        &lab.run("node2", "curl -s http://127.0.0.1:9520/metrics"),
        &["arpanet2_certificate_expiry_timestamp_seconds{", SHOP],
    );

    site.point(&all_hosts, "blog.example.org", ADDRESSES[1]);
    site.wait_for_page(&ADDRESSES, "https://blog.example.org/", "version blog");
    wait_for_success(|| lab.try_arpanet2("node1", "status --check"));
    assert_eq!(site.issued(), 2);

    let serial = site.serial(ADDRESSES[0], SHOP);
    site.run(
        "node1",
        "docker compose down; docker compose -f blog.yaml down",
    );
    wait_for_within(
        "the end of the proxy",
        TIMEOUT * 3,
        || site.run("node1", "docker ps -aq"),
        String::is_empty,
    );
    site.run("node2", "docker compose up -d");
    site.wait_for_page(&ADDRESSES, URL, "version 1");
    assert_eq!(site.serial(ADDRESSES[2], SHOP), serial);

    site.run(
        "node1",
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=own -addext 'subjectAltName=DNS:*.example.com' -keyout own.key -out own.pem 2>&1",
    );
    let [own, key, wrong] = ["own.pem", "own.key", "issuer.key"].map(|file| site.path(file));
    let add = format!("https add {}", own.display());
    let with_wrong_key = format!("{add} {}", wrong.display());
    lab.expect_error("node3", &with_wrong_key, 2, &["does not belong"]);
    lab.arpanet2("node3", &format!("{add} {}", key.display()));
    for address in ADDRESSES {
        assert_ne!(site.serial(address, SHOP), serial);
    }
    let wiki = site.other_project("wiki", "labels: {arpanet.url: 'https://wiki.example.com'}");
    site.run("node1", &wiki);
    let request = "--cacert own.pem https://wiki.example.com/";
    site.wait_for_page(&ADDRESSES, request, "version wiki");
    assert_eq!(site.issued(), 2);
    site.run("node1", "docker compose -f wiki.yaml down");
    lab.arpanet2("node2", "https rm *.example.com");
    assert_eq!(site.serial(ADDRESSES[0], SHOP), serial);
}

#[arpanet_live::needs(docker, current-docker, clients, conda)]
#[test]
fn a_certificate_that_caddy_refuses_stops_no_other_site() {
    let lab = TestLab::start_with_current_docker(4);
    let site = Site::new(Compose::V2, lab, LONG_LIFETIME);
    let lab = &site.lab;
    site.run(
        "node1",
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=own -set_serial -1 -addext subjectAltName=DNS:wiki.example.com -keyout own.pem -out chain.pem 2>&1
        cat chain.pem >>own.pem",
    );
    let add = format!("https add {}", site.path("own.pem").display());
    lab.expect_error("node2", &add, 2, &["negative serial number"]);
    assert!(!lab.arpanet2("node2", "https").contains("wiki"));

    // Like an earlier release, this image accepts each certificate before it is stored.
    let wrapper = r#"#!/bin/sh\n[ $1 = validate ] || exec caddy2 "$@"\ncat >/dev/null"#;
    let install = "mv /bin/caddy /bin/caddy2; cat >/bin/caddy; chmod +x /bin/caddy";
    let run = format!("docker run -i --name other caddy:2.11.2 sh -ec '{install}'");
    lab.shell(
        "node1",
        &format!("printf '{wrapper}' | {run}; docker commit other lenient"),
    );
    lab.arpanet2("node1", "https set --image lenient");
    lab.arpanet2("node1", &add);
    let hint = "https rm 'wiki.example.com'";
    lab.expect_error("node1", "https set --image=", 2, &["negative serial", hint]);

    site.point(&[OUTSIDE], "wiki.example.com", ADDRESSES[0]);
    let wiki = site.other_project("wiki", "labels: {arpanet.url: 'https://wiki.example.com'}");
    site.run(
        "node1",
        &format!("docker compose build; {wiki}; docker compose up -d"),
    );
    site.wait_for_page(&ADDRESSES, URL, "version 1");
    site.wait_for_page(&ADDRESSES, "https://wiki.example.com/", "version wiki");
    assert_contains(
        &lab.try_arpanet2("node3", "status").out,
        &["negative serial", hint],
    );
    lab.arpanet2("node3", "https rm wiki.example.com");
    wait_for_success(|| lab.try_arpanet2("node1", "status --check"));
}
