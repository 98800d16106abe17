//! Waits until a host can be lost without losing its containers.

use serde_json::Value;

use crate::test_lab::TestLab;
use crate::waiting::wait_for_eq;

/// Waits until the other hosts know two deputies for each running container of a host. `filter` has options of `docker ps`.
///
/// A stored recipe is not enough: a deputy acts only after the container's node has published its name.
#[track_caller]
pub(crate) fn wait_for_deputies(lab: &TestLab, host: &str, filter: &str, others: &[&str]) {
    let ids = lab.docker(host, &format!("ps -q {filter}"));
    assert_ne!(ids, "", "{host} has no container with {filter}");
    for id in ids.lines() {
        for other in others {
            wait_for_eq(2, || count_deputies(lab, other, id));
        }
    }
}

/// Returns the number of deputies that a host has stored for a container.
pub(crate) fn count_deputies(lab: &TestLab, host: &str, id: &str) -> usize {
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    let files = lab.shell(
        host,
        "cat /var/lib/arpanet2/endpoint.json /var/lib/arpanet2/endpoint-nodes/* || true",
    );
    let files = serde_json::Deserializer::from_str(&files).into_iter::<Value>();
    // An earlier release has all nodes in the first file.
    let nodes = Vec::from_iter(files.flatten().flat_map(|file| {
        file["nodes"]
            .as_array()
            .cloned()
            .unwrap_or_else(|| vec![file])
    }));
    let records = nodes
        .iter()
        .flat_map(|node| node["records"].as_object().unwrap());
    let lists = records.filter(|(key, _)| key.starts_with("endpoint/containers/"));
    lists
        .flat_map(|(_, list)| parse(list.as_str().unwrap()).as_array().unwrap().clone())
        .filter(|container| container["id"].as_str().unwrap().starts_with(id))
        .filter_map(|container| {
            let deputies = &container["details"]["protection"]["deputies"];
            deputies.as_array().map(Vec::len)
        })
        .sum()
}
