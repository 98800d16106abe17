//! Measures what the containers, volumes and images of services use.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::Result;
use arpanet_core::deployment::{ProjectUsage, ReplicaUsage, VolumeStatus};
use futures_util::future::{OptionFuture, join_all};
use serde_json::Value;

use super::{exists, missing, state, uploads};
use crate::docker::labels;
use crate::model::{AnyContainer, ContainerSummary, ServiceId};
use crate::services::Services;
use crate::services::sizes::MeasureVolumes;
use crate::transport::Engine;

pub(super) async fn measure(services: &Services, service: &ServiceId) -> Result<Vec<ReplicaUsage>> {
    let all = measure_all(services, |known| {
        known.is_running && state::belongs_to(known, service)
    })
    .await;
    match all.is_empty() && !exists(services, service) {
        true => Err(missing(service)),
        false => Ok(all),
    }
}

pub(super) async fn measure_project(services: &Services, project: &str) -> Result<ProjectUsage> {
    let containers = measure_all(services, |known| {
        known.labels().get(labels::PROJECT) == project
    });
    let (mut usage, images) = (ProjectUsage::default(), uploads::list(services).await?);
    (usage.replicas, usage.volumes) = tokio::join!(containers, volumes(services, Some(project)));
    usage.images.extend(
        images
            .into_iter()
            .filter(|image| image.project.as_deref() == Some(project)),
    );
    Ok(usage)
}

/// Returns the named volumes with their sizes: all, or those of one project.
pub(super) async fn volumes(services: &Services, project: Option<&str>) -> Vec<VolumeStatus> {
    let mut all = state::volumes(&services.inventories, project);
    let nodes = services.site.nodes();
    let on_node = async |engine: &Engine| {
        let own = all.iter().filter(|volume| volume.node == engine.node);
        (
            engine.node,
            volume_sizes(engine, own.map(|volume| volume.name.clone()).collect()).await,
        )
    };
    let sizes = BTreeMap::from_iter(join_all(Vec::from_iter(nodes.engines().map(on_node))).await);
    for volume in &mut all {
        volume.bytes = sizes
            .get(&volume.node)
            .and_then(|own| own.get(&volume.name))
            .copied();
    }
    all
}

/// Returns no sizes if the node does not respond.
async fn volume_sizes(engine: &Engine, names: BTreeSet<String>) -> BTreeMap<String, u64> {
    let request = (!names.is_empty()).then(|| engine.ask(MeasureVolumes::with(&names)));
    OptionFuture::from(request)
        .await
        .and_then(Result::ok)
        .unwrap_or_default()
}

async fn measure_all(
    services: &Services,
    is_selected: impl Fn(&ContainerSummary) -> bool,
) -> Vec<ReplicaUsage> {
    let (nodes, mut measurements) = (services.site.nodes(), Vec::new());
    for (node, known) in nodes
        .containers_with_nodes()
        .filter(|(_, known)| is_selected(known))
    {
        measurements.extend(node.engine.iter().map(|engine| measure_one(engine, known)));
    }
    let mut all = Vec::from_iter(join_all(measurements).await.into_iter().flatten());
    all.sort_by(|left, right| left.replica.cmp(&right.replica));
    all
}

/// Returns `None` if the container is gone, or its engine does not respond.
async fn measure_one(engine: &Engine, known: &ContainerSummary) -> Option<ReplicaUsage> {
    let stats = match known.is_running {
        true => engine.stats(&known.id).await.ok()?,
        false => Value::Null,
    };
    let mut usage = ReplicaUsage::new(
        known.name.to_string(),
        engine.node,
        millicpus(&stats),
        memory_bytes(&stats),
    );
    let sized = engine.inspect_with_size(&known.id).await.ok()?;
    let names = BTreeSet::from_iter(sized.writable_volumes());
    let (count, sizes) = (names.len(), volume_sizes(engine, names).await);
    usage.file_bytes = sized.file_bytes();
    usage.volume_bytes = (sizes.len() == count).then(|| sizes.values().sum());
    Some(usage)
}

/// The engine reports two samples of the container's time, and of the time of all processors together.
pub(super) fn millicpus(stats: &Value) -> u32 {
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

pub(super) fn memory_bytes(stats: &Value) -> u64 {
    let memory = &stats["memory_stats"];
    // The first name is that of cgroup v1.
    let mut cached = ["total_inactive_file", "inactive_file"].into_iter();
    let cached = cached.find_map(|name| memory["stats"][name].as_u64());
    (memory["usage"].as_u64().unwrap_or_default()).saturating_sub(cached.unwrap_or_default())
}
