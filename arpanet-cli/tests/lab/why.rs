//! `arpanet2 why` predicts for each pair of containers and hosts whether packets arrive.

use serde_json::Value;

use crate::observation::in_parallel;
use crate::test_lab::{TestLab, assert_contains, wait_for};

/// Host, name, and requested address. The last two have a flat address.
const CONTAINERS: [(&str, &str, &str); 6] = [
    ("node1", "red1", "10.1.0.11/16"),
    ("node2", "red2", "10.1.0.12/16"),
    ("node1", "blue1", "10.2.0.11/16"),
    ("node2", "blue2", "10.2.0.12/16"),
    ("node1", "flat1", "10.3.0.11/8"),
    ("node2", "flat2", "10.3.0.12/8"),
];

const HOSTS: [(&str, &str); 3] = [
    ("node1", "10.255.0.1"),
    ("node2", "10.255.0.2"),
    ("node3", "10.255.0.14"),
];

/// Number of queries that run at the same time.
const CONCURRENCY: usize = 12;

/// Checks for a pair that a real packet arrives if and only if all other steps predict it. Returns whether it arrives.
fn check_prediction(lab: &TestLab, host: &str, from: &str, to: &str) -> bool {
    let output = lab.try_arpanet2(host, &format!("--json why {from} {to}"));
    let diagnosis: Value = serde_json::from_str(&output.out)
        .unwrap_or_else(|error| panic!("{from} to {to}: {error}: {output:?}"));
    let steps = diagnosis["steps"].as_array().unwrap().iter();
    let (probes, predictions): (Vec<&Value>, Vec<&Value>) =
        steps.partition(|step| step["stage"] == "probe");
    let is_blocked = predictions.iter().any(|step| step["outcome"] == "stops");
    let expected = if is_blocked { "stops" } else { "passes" };
    assert_eq!(probes.len(), 1, "{from} to {to}: {diagnosis:#}");
    assert_eq!(
        probes[0]["outcome"], expected,
        "{from} to {to}: {diagnosis:#}"
    );
    assert_eq!(diagnosis["is_reachable"], !is_blocked, "{from} to {to}");
    !is_blocked
}

#[test]
fn predicts_whether_packets_arrive() {
    let Some(lab) = TestLab::start(3) else {
        return;
    };
    lab.create_cluster();
    for (host, name, addr) in CONTAINERS {
        let run = format!("run --name {name} --net {addr} --service {name} -- sleep 3600");
        lab.arpanet2(host, &run);
    }
    for (_, name, _) in CONTAINERS {
        for host in ["node1", "node2"] {
            lab.wait_for_addresses(host, name, 1);
        }
    }
    let containers = CONTAINERS.map(|(host, _, addr)| (host, addr.split('/').next().unwrap()));
    let endpoints: Vec<(&str, &str)> = containers.into_iter().chain(HOSTS).collect();
    let pairs: Vec<(&str, &str, &str)> = endpoints
        .iter()
        .flat_map(|(host, from)| endpoints.iter().map(|(_, to)| (*host, *from, *to)))
        .filter(|(host, from, to)| from != to && *host != "node3")
        .collect();
    let mut reachable = 0;
    for pairs in pairs.chunks(CONCURRENCY) {
        let check = |&(host, from, to)| check_prediction(&lab, host, from, to);
        let results: Vec<bool> = in_parallel(pairs.iter(), check);
        reachable += results.into_iter().filter(|arrives| *arrives).count();
    }
    // The four containers of a network reach one other each. Two flat containers and two hosts reach four others each.
    assert_eq!(reachable, 4 + 4 * 4);

    let report = lab.arpanet2("node1", "why red1 red2");
    assert_contains(&report, &["red2 is registered at 10.1.0.12"]);
    for (line, message) in [
        (
            "red1 blue2",
            "10.1.0.0/16 and 10.2.0.0/16 are isolated from each other",
        ),
        ("red1 nothing", "no instance is registered as nothing"),
        ("nobody red1", "nobody is not an address, node, service"),
    ] {
        let report = lab.try_arpanet2("node1", &format!("why {line}"));
        assert_eq!(report.code, Some(1), "{report:?}");
        assert!(report.err.contains(message), "{report:?}");
    }

    lab.power_off("node2");
    let report = || lab.try_arpanet2("node1", "why red1 10.1.0.12");
    wait_for("the failure of node2", report, |report| {
        report.code == Some(1) && report.err.contains("node 0.2 is unreachable")
    });
}
