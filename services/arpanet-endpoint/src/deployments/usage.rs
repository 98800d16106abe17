//! Measures what the containers of a service use.

use arpanet_core::Result;
use arpanet_core::deployment::ReplicaUsage;
use futures_util::future::join_all;
use serde_json::Value;

use super::{exists, missing, state};
use crate::model::{ContainerSummary, ServiceId};
use crate::services::Services;
use crate::transport::Engine;

pub(super) async fn measure(services: &Services, service: &ServiceId) -> Result<Vec<ReplicaUsage>> {
    let (nodes, mut measurements) = (services.site.nodes(), Vec::new());
    for (node, known) in nodes.containers_with_nodes() {
        if known.is_running && state::belongs_to(known, service) {
            measurements.extend(node.engine.iter().map(|engine| measure_one(engine, known)));
        }
    }
    if measurements.is_empty() && !exists(services, service) {
        return Err(missing(service));
    }
    let mut all = Vec::from_iter(join_all(measurements).await.into_iter().flatten());
    all.sort_by(|left, right| left.replica.cmp(&right.replica));
    Ok(all)
}

/// Returns `None` if the container has ended, or its engine does not respond.
async fn measure_one(engine: &Engine, known: &ContainerSummary) -> Option<ReplicaUsage> {
    let stats = engine.stats(&known.id).await.ok()?;
    let name = known.name.to_string();
    let (time, memory) = (millicpus(&stats), memory_bytes(&stats));
    Some(ReplicaUsage::new(name, engine.node, time, memory))
}

/// The engine reports two samples of the container's time, and of the time of all processors together.
fn millicpus(stats: &Value) -> u32 {
    let growth = |pointer: &str| {
        let read = |sample: &str| {
            stats[sample]
                .pointer(pointer)
                .and_then(Value::as_u64)
                .unwrap_or_default()
        };
        u128::from(read("cpu_stats").saturating_sub(read("precpu_stats")))
    };
    let processors = u128::from(stats["cpu_stats"]["online_cpus"].as_u64().unwrap_or(1));
    let share = (1_000 * processors * growth("/cpu_usage/total_usage"))
        .checked_div(growth("/system_cpu_usage"));
    share.unwrap_or_default().try_into().unwrap_or(u32::MAX)
}

fn memory_bytes(stats: &Value) -> u64 {
    let memory = &stats["memory_stats"];
    // The first name is that of cgroup v1.
    let mut cached = ["total_inactive_file", "inactive_file"].into_iter();
    let cached = cached.find_map(|name| memory["stats"][name].as_u64());
    (memory["usage"].as_u64().unwrap_or_default()).saturating_sub(cached.unwrap_or_default())
}
