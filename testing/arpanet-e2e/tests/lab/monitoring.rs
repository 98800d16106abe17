//! Metrics over TCP, the dashboard, and the log in JSON.

use serde_json::Value;

use crate::test_lab::{SEED, TestLab};
use crate::waiting::wait_for_text;

#[arpanet_live::needs(root)]
#[test]
fn serves_the_metrics_of_the_dashboard_and_logs_json() {
    let lab = TestLab::start(2);
    lab.add_settings(
        "node1",
        "metrics_address = \"0.0.0.0:9520\"\nlog_format = \"json\"",
    );
    lab.create_cluster();
    let fetch = |path: &str| {
        lab.try_arpanet2("node2", &format!("fetch http://{SEED}:9520{path}"))
            .out
    };
    for reference in include_str!("../../../../docs/grafana.json")
        .split("arpanet2_")
        .skip(1)
    {
        let name = reference.split('{').next().unwrap();
        wait_for_text(&format!("\narpanet2_{name}"), || fetch("/metrics"));
    }
    assert_eq!(fetch("/v1/status"), "");
    let events: Vec<Value> = lab
        .log("node1")
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert!(
        events
            .iter()
            .any(|event| event["event"] == "member" && event["node"] == "0.2"),
        "{events:?}"
    );
    lab.arpanet2("node2", "stop");
    wait_for_text("arpanet2_member_up{node=\"0.2\"} 0", || fetch("/metrics"));
}
