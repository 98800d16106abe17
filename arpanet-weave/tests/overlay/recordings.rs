//! Tests that the simulated weave router responds like the recorded real one.

use std::collections::BTreeSet;

use arpanet_core::Overlay;
use arpanet_router::testing::wait_until;
use serde_json::Value;

use crate::hosts::{WeaveHost, connect};

/// Lists the path and type of each value in a report. All elements of an array share one path.
fn structure_of(value: &Value) -> BTreeSet<String> {
    fn walk(value: &Value, path: &str, found: &mut BTreeSet<String>) {
        let kind = match value {
            Value::Null => "null",
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
            Value::String(_) => "text",
            Value::Array(_) => "list",
            Value::Object(_) => "object",
        };
        found.insert(format!("{path}: {kind}"));
        match value {
            Value::Array(items) => items
                .iter()
                .for_each(|item| walk(item, &format!("{path}[]"), found)),
            Value::Object(fields) => fields
                .iter()
                .for_each(|(name, field)| walk(field, &format!("{path}.{name}"), found)),
            _ => {}
        }
    }
    let mut found = BTreeSet::new();
    walk(value, "", &mut found);
    found
}

fn recording(name: &str) -> String {
    let directory = env!("CARGO_MANIFEST_DIR");
    std::fs::read_to_string(format!("{directory}/tests/recordings/{name}")).unwrap()
}

/// Returns all recorded reports, without the parts about address allocation and DNS, which arpanet2 disables.
fn recorded_reports() -> Vec<Value> {
    let failures = [
        "connect-to-self",
        "established-no-routes-yet",
        "lone-peer",
        "name-collision",
        "refused-and-connecting",
        "refused-and-noroute",
        "retrying",
        "wrong-password-dialler",
        "wrong-password-listener",
    ]
    .map(|name| recording(&format!("failures/{name}.report.json")));
    let successes = ["three-peers/report.json", "three-peers/report_end.json"].map(recording);
    successes
        .iter()
        .chain(&failures)
        .map(|text| {
            let mut report: Value = serde_json::from_str(text).unwrap();
            let fields = report.as_object_mut().unwrap();
            fields.remove("IPAM");
            fields.remove("DNS");
            report
        })
        .collect()
}

/// Checks that the report has only values that a recording has, and all values that every recording has.
fn assert_same_structure(report: &Value) {
    let shapes: Vec<BTreeSet<String>> = recorded_reports().iter().map(structure_of).collect();
    let known: BTreeSet<&String> = shapes.iter().flatten().collect();
    let own = structure_of(report);
    let new: Vec<&String> = own.iter().filter(|place| !known.contains(place)).collect();
    assert!(new.is_empty(), "no recording has {new:#?} of {report:#}");
    let always = known
        .iter()
        .filter(|place| shapes.iter().all(|shape| shape.contains(**place)));
    let missing: Vec<_> = always.filter(|place| !own.contains(**place)).collect();
    assert!(missing.is_empty(), "all recordings have {missing:#?}");
    let states = ["established", "pending", "connecting", "retrying", "failed"];
    for connection in report["Router"]["Connections"]
        .as_array()
        .into_iter()
        .flatten()
    {
        assert!(
            states.contains(&connection["State"].as_str().unwrap()),
            "{connection}"
        );
    }
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn reports_have_the_structure_of_recordings() {
    let [one, mut two] = WeaveHost::on_switch().await.unwrap();
    one.launch().await;
    assert_same_structure(&one.backend.report());
    // A closed port, and a missing host.
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    one.backend.request(
        "POST",
        "/connect",
        form,
        "peer=192.168.9.2:6783&peer=192.168.9.77",
    );
    assert_same_structure(&one.backend.report());
    wait_until("a connection has failed", async || {
        let report = one.backend.report();
        assert_same_structure(&report);
        report.to_string().contains("connection refused")
    })
    .await;
    // A router with another password.
    two.key = 8;
    two.launch().await;
    wait_until("the password is rejected", async || {
        let report = one.backend.report();
        assert_same_structure(&report);
        report.to_string().contains("Unable to decrypt TCP msg")
    })
    .await;
    assert_same_structure(&two.backend.report());
    two.overlay.reset().await.unwrap();
    two.key = one.key;
    connect(&one, &two).await;
    for host in [&one, &two] {
        assert_same_structure(&host.backend.report());
        host.reset_and_verify().await;
    }
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn other_responses_equal_the_recordings() {
    let [one] = WeaveHost::on_switch().await.unwrap();
    one.launch().await;
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    let index = recording("three-peers/INDEX.tsv");
    for name in [
        "report_no_accept",
        "connect",
        "connect_multi",
        "connect_badport",
        "connect_get_405",
        "forget",
        "forget_unknown",
    ] {
        let file = format!("{name}.txt");
        let line = index.lines().find(|line| line.starts_with(&file)).unwrap();
        let fields: Vec<&str> = line.split('\t').collect();
        let [_, method, path, curl_options, status, content_type, _] = fields[..] else {
            panic!("{line}")
        };
        let form_data = curl_options.trim_start_matches("-d ").replace(" -d ", "&");
        let (head, body) = one.backend.request(method, path, form, &form_data);
        assert!(
            head.starts_with(&format!("HTTP/1.1 {status} ")),
            "{file}: {head}"
        );
        let kind = head
            .lines()
            .find_map(|line| line.strip_prefix("Content-Type: "));
        assert_eq!(kind.unwrap_or_default(), content_type, "{file}");
        assert_eq!(body, recording(&format!("three-peers/{file}")), "{file}");
    }
    // arpanet2 does not use these requests, and there are no recordings of them.
    for (method, path) in [
        ("POST", "/expose/10.254.0.1/8"),
        ("GET", "/ring"),
        ("DELETE", "/peer"),
    ] {
        let (head, _) = one.backend.request(method, path, "", "");
        assert!(head.starts_with("HTTP/1.1 501 "), "{method} {path}: {head}");
    }
    one.reset_and_verify().await;
}
