//! Measures the processor time and the memory of running containers.
//!
//! An engine needs over a second for each container, so all are measured at once. Their node does that,
//! because another one would need a TLS connection for each.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::Result;
use crate::model::ContainerSummary;
use crate::transport::{Engine, Site, peer_requests};

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

peer_requests! {
    /// Returns a sample of each of the receiver's containers with these ids. Those that have ended are missing.
    POST "containers/samples" since OPERATIONS: SampleContainers(; ids: Vec<String>) -> BTreeMap<String, Sample>;
}

/// What a container uses at present.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Sample {
    pub(crate) millicpus: u32,
    pub(crate) memory_bytes: u64,
}

/// Returns the samples of those containers of a node that run, by their ids.
pub(crate) async fn take(
    engine: &Engine,
    containers: &[&ContainerSummary],
) -> Result<BTreeMap<String, Sample>> {
    let running = containers.iter().filter(|known| known.is_running);
    let ids = Vec::from_iter(running.map(|known| known.id.to_string()));
    if ids.is_empty() {
        return Ok(BTreeMap::new());
    }
    let request = engine.unless_frozen(engine.ask(SampleContainers::with(&ids)));
    engine.within(REPLY_TIMEOUT, request).await
}

/// Handles [`SampleContainers`].
pub(crate) async fn on_request(site: &Site, ids: Vec<String>) -> Result<BTreeMap<String, Sample>> {
    let results = join_all(Vec::from_iter(ids.iter().map(|id| site.local.stats(id)))).await;
    let mut samples = BTreeMap::new();
    for (id, result) in ids.into_iter().zip(results) {
        let stats = match result {
            Err(error) if error.is_not_found() || error.is_conflict() => continue,
            result => result?,
        };
        // For a container that has ended, Docker responds with empty statistics.
        if stats["memory_stats"]["usage"].is_null()
            && stats["cpu_stats"]["system_cpu_usage"].is_null()
        {
            continue;
        }
        let sample = Sample {
            millicpus: millicpus(&stats),
            memory_bytes: memory_bytes(&stats),
        };
        samples.insert(id, sample);
    }
    Ok(samples)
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

pub(crate) fn memory_bytes(stats: &Value) -> u64 {
    let memory = &stats["memory_stats"];
    // The first name is that of cgroup v1.
    let mut cached = ["total_inactive_file", "inactive_file"].into_iter();
    let cached = cached.find_map(|name| memory["stats"][name].as_u64());
    (memory["usage"].as_u64().unwrap_or_default()).saturating_sub(cached.unwrap_or_default())
}
