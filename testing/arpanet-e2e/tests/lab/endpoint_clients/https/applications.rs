//! MinIO, gRPC, Socket.IO, a server with only TLS and a login service, through a deploy. They are in `fixtures/https/applications`.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;

use super::super::HOSTS;
use super::super::load::{Load, repeat};
use super::super::project::{Compose, conda_program};
use super::{ADDRESSES, FIXTURE, LONG_LIFETIME, OUTSIDE, Site};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_text};

const UP: &str = "docker compose -f applications/compose.yaml up -d";
const S3: &str = "--aws-sigv4 aws:amz:us-east-1:s3 -u 'jane:Pears and plums' -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'";
const OBJECT: &str = "https://s3.example.com/files/note";
const ADMIN: &str = "https://admin.example.com";
const CHAT: &str = "https://chat.example.com";
const REPLICA: &str = "https://chat.example.com/replica";
const WIKI: &str = "https://wiki.example.com/";
const SESSION: &str = "-b session=Pears";
const STATUS: &str = "-o /dev/null -w '%{http_code}'";
/// The number of sessions in `chat_client.py`.
const SESSIONS: usize = 4;

fn python_environment() -> String {
    std::env::var("ARPANET_PYTHON").expect("ARPANET_PYTHON; see .ci/python")
}

/// Returns the command of a client in Python, which connects to all nodes.
fn python_client(arguments: &str) -> String {
    let (python, addresses) = (python_environment(), ADDRESSES.join(" "));
    format!("{python}/bin/python applications/{arguments} root.pem {addresses}")
}

fn start() -> Site {
    let lab = TestLab::start_with_classic_image_store(4);
    let site = Site::new(Compose::V2, lab, LONG_LIFETIME);
    let (minio, python) = (conda_program("minio"), python_environment());
    let prepare = format!(
        "{FIXTURE}/applications/prepare {} {python}",
        minio.display()
    );
    let directory = site.path("applications");
    site.lab
        .shell("node1", &format!("cd {}; {prepare}", directory.display()));
    let names = ["s3", "console", "rpc", "chat", "admin", "wiki"];
    let names = names.map(|name| format!("{name}.example.com"));
    for name in &names {
        site.point(&[&HOSTS[..], &[OUTSIDE]].concat(), name, ADDRESSES[2]);
    }
    site.run("node1", UP);
    for (name, address) in names.iter().cartesian_product(ADDRESSES) {
        wait_for_text("serial=", || site.serial(address, name));
    }
    site
}

fn minio_has_a_name_for_each_port(site: &Site) {
    site.wait_for_page(&ADDRESSES, &format!("{S3} {OBJECT}"), "version of a note");
    let credentials = r#"{"accessKey": "jane", "secretKey": "Pears and plums"}"#;
    let console = "https://console.example.com/api/v1";
    let login = format!("{STATUS} -c console --json '{credentials}' {console}/login");
    site.wait_for_page(&ADDRESSES[..1], &login, "204");
    let buckets = site.get(ADDRESSES[1], &format!("-b console {console}/buckets"));
    assert_contains(&buckets, &[r#""name":"files""#]);
}

fn each_port_gets_its_protocol(site: &Site, version: u8) {
    for (path, scheme) in [("/", "https"), ("/plain", "http")] {
        let page = site.get(ADDRESSES[0], &format!("{ADMIN}{path}"));
        let expected = format!("version {version} at {scheme}://admin.example.com");
        assert_eq!(page, expected);
    }
    let streams = site.run(OUTSIDE, &python_client("rpc_client.py stream"));
    let expected = ["apples pears OUT_OF_RANGE no more messages"; 3];
    assert_eq!(streams, expected.join("\n"));
}

fn the_login_service_decides(site: &Site, version: u8) {
    for address in ADDRESSES {
        let page = site.get(address, &format!("{SESSION} -H 'X-User: root' {WIKI}"));
        assert_eq!(page, format!("version {version} for jane"));
        let redirect = "-w '%{http_code} %{redirect_url}'";
        let page = site.get(address, &format!("{redirect} {WIKI}page"));
        assert_eq!(page, "302 https://login.example.com/?next=/page");
    }
}

fn directives_reach_no_other_project(site: &Site) {
    let up = |name: &str| {
        let labels = format!(
            "arpanet.url: 'http://blog.example.com', arpanet.caddy: 'reverse_proxy {name}:4180'"
        );
        let web = format!(
            "image: arpanet2-lab, command: httpd -f, stop_signal: SIGKILL, expose: [80], labels: {{{labels}}}"
        );
        std::fs::write(
            site.path("blog.yaml"),
            format!("name: blog\nservices: {{web: {{{web}}}}}"),
        )
        .unwrap();
        site.try_run("node2", "docker compose -f blog.yaml up -d")
    };
    let refused = up("login");
    assert!(
        !refused.is_success() && refused.err.contains("name the service blog/login"),
        "{}",
        refused.err
    );
    let accepted = up("login.office.apps.internal");
    assert!(accepted.is_success(), "{}", accepted.err);
    site.wait_for_page(
        &ADDRESSES[..1],
        &format!("{STATUS} http://blog.example.com"),
        "502",
    );
}

/// Returns the replicas that have answered each session of Socket.IO so far.
fn replicas_by_session(log: &str) -> BTreeMap<&str, BTreeSet<&str>> {
    let mut sessions = BTreeMap::<_, BTreeSet<_>>::new();
    for line in log.split_inclusive('\n') {
        let line = line.strip_suffix('\n').unwrap_or_default();
        if let Some((replica, session)) = line.split_once(" in session ") {
            sessions.entry(session).or_default().insert(replica);
        }
    }
    sessions
}

/// Waits for a further event in each session, and checks that all have kept their first replica.
#[track_caller]
fn expect_same_replicas(sessions: &Load, step: &str) {
    for _ in 0..=SESSIONS {
        sessions.expect_no_failure(step);
    }
    let log = &sessions.responses()[0];
    let counts = Vec::from_iter(replicas_by_session(log).into_values().map(|it| it.len()));
    assert_eq!(counts, [1; SESSIONS], "{step}: {log}");
}

/// Returns a script in which a new browser loads the page from one address, and its script from another. The latter has the replica's name.
fn visit(site: &Site, addresses: [&str; 2]) -> String {
    let [first, second] = addresses.map(|address| site.via(address));
    format!(
        r"script=$(curl -fsS {first} -c jar {CHAT} | sed 's/.*src=\([^>]*\).*/\1/'); curl -fsS {second} -b jar {CHAT}$script"
    )
}

fn a_page_and_its_script_have_one_version(site: &Site) {
    let script = visit(site, [ADDRESSES[0], ADDRESSES[1]]);
    let mut replicas = BTreeSet::new();
    wait_for(
        "a visit to each replica",
        || {
            replicas.insert(site.run(OUTSIDE, &script));
            replicas.clone()
        },
        |replicas| replicas.len() == 4,
    );
    let versions = Vec::from_iter(replicas.iter().filter_map(|it| it.split(' ').nth(1)));
    assert_eq!(versions, ["1", "1", "1", "2"]);
}

/// The file `old` has the cookie of a replica that is gone.
fn a_useless_cookie_is_replaced(site: &Site) {
    let jar = std::fs::read_to_string(site.path("old")).unwrap();
    let name = jar.split_whitespace().nth_back(1).unwrap();
    for cookie in [
        "old".to_owned(),
        format!("{name}=garbage"),
        format!("{name}="),
    ] {
        let replica = site.get(ADDRESSES[0], &format!("-b {cookie} -c new {REPLICA}"));
        assert!(replica.starts_with("version 2 on "), "{cookie}: {replica}");
        for address in ADDRESSES {
            let replicas = site.get(address, &format!("-b new '{REPLICA}#[1-4]'"));
            assert_eq!(replicas, [&*replica; 4].join("\n"), "{cookie}");
        }
    }
}

/// Checks that a browser has left only replicas of the old version, and has returned to none.
fn expect_only_necessary_changes(responses: &str) {
    let whole_lines = responses.rsplit_once('\n').unwrap().0.lines();
    let replicas = Vec::from_iter(whole_lines.dedup());
    let (last, earlier) = replicas.split_last().unwrap();
    let are_old = earlier.iter().all(|it| it.starts_with("version 1 "));
    assert!(
        last.starts_with("version 2 ") && are_old && replicas.iter().all_unique(),
        "{replicas:#?}"
    );
}

#[arpanet_live::needs(docker, current-docker, clients, conda, python)]
#[test]
fn work_through_a_deploy_under_load() {
    let site = start();
    let bucket = format!("{STATUS} {S3} -X PUT https://s3.example.com/files");
    site.wait_for_page(&ADDRESSES[..1], &bucket, "200");
    std::fs::write(site.path("note"), "version of a note\n").unwrap();
    assert_eq!(
        site.get(ADDRESSES[1], &format!("{S3} -T note {OBJECT}")),
        ""
    );
    minio_has_a_name_for_each_port(&site);
    each_port_gets_its_protocol(&site, 1);
    the_login_service_decides(&site, 1);
    site.get(ADDRESSES[0], &format!("-c old {REPLICA}"));

    let sessions = [(OUTSIDE, python_client("chat_client.py"))];
    let sessions = Load::start_beside(&site, "sessions", &sessions);
    expect_same_replicas(&sessions, "the start");
    site.run(
        "node2",
        &format!("VERSION=2 CHATS=4 {UP} --no-recreate chat"),
    );
    a_page_and_its_script_have_one_version(&site);
    expect_same_replicas(&sessions, "a further replica");

    let at = |address, options: &str, url| {
        let options = format!("{} {options}", site.via(address));
        (OUTSIDE, repeat(&options, url))
    };
    let browsers = ADDRESSES.map(|address| at(address, "-b old", REPLICA));
    let browsers = Load::start_beside(&site, "browsers", &browsers);
    let visits = format!(
        "while sleep 0.2; do {}; done",
        visit(&site, [ADDRESSES[1]; 2])
    );
    // curl would sign the header `Connection`, which no proxy passes on.
    let downloads = at(ADDRESSES[0], S3, OBJECT)
        .1
        .replace("-H 'Connection: close'", "");
    let downloads = Load::start_beside(&site, "downloads", &[(OUTSIDE, downloads)]);
    let load = [
        at(ADDRESSES[1], "-d order", ADMIN),
        at(ADDRESSES[2], SESSION, WIKI),
        (OUTSIDE, python_client("rpc_client.py repeat")),
        (OUTSIDE, visits),
    ];
    let load = Load::start(&site, &load);
    site.run("node3", &format!("VERSION=2 CHATS=4 {UP}"));
    load.expect_no_failure("a deploy");
    browsers.expect_no_failure("a deploy");

    minio_has_a_name_for_each_port(&site);
    // MinIO has data, so it stops first. On a busy machine, that outlasts the time for which the proxy holds a request.
    downloads.forget_failures();
    downloads.expect_no_failure("a deploy");
    each_port_gets_its_protocol(&site, 2);
    the_login_service_decides(&site, 2);
    a_useless_cookie_is_replaced(&site);
    assert_contains(&load.responses()[2], &["version 1", "version 2"]);
    for responses in browsers.responses() {
        expect_only_necessary_changes(&responses);
    }
    // The sessions of a replaced replica end with it, and their clients connect again.
    sessions.forget_failures();
    wait_for(
        "all sessions in the new version",
        || sessions.responses().remove(0),
        |log| replicas_by_session(log).len() == SESSIONS,
    );
    sessions.forget_failures();
    expect_same_replicas(&sessions, "a deploy");

    directives_reach_no_other_project(&site);
    load.expect_no_failure("another project");
}
