//! Measures what the containers, volumes and images of services use.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::Result;
use arpanet_core::deployment::{ProjectUsage, ReplicaUsage, VolumeStatus};
use futures_util::future::{OptionFuture, join_all, try_join_all};

use super::{exists, missing, state, uploads};
use crate::docker::labels;
use crate::model::{AnyContainer, ContainerSummary, ServiceId};
use crate::services::Services;
use crate::services::samples::{self, Sample};
use crate::services::sizes::MeasureVolumes;
use crate::transport::{Engine, Node};

pub(super) async fn measure(services: &Services, service: &ServiceId) -> Result<Vec<ReplicaUsage>> {
    let all = measure_all(services, |known| {
        known.is_running && state::belongs_to(known, service)
    })
    .await?;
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
    let (replicas, volumes) = tokio::join!(containers, volumes(services, Some(project)));
    (usage.replicas, usage.volumes) = (replicas?, volumes);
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
) -> Result<Vec<ReplicaUsage>> {
    let (nodes, mut measurements) = (services.site.nodes(), Vec::new());
    for node in nodes.iter() {
        let selected = Vec::from_iter(node.containers().filter(|known| is_selected(known)));
        measurements.push(measure_on(node, selected));
    }
    let mut all = try_join_all(measurements).await?.concat();
    all.sort_by(|left, right| left.replica.cmp(&right.replica));
    Ok(all)
}

/// Returns nothing for a node that the cluster's status shows as unreachable. Any other failure is an error, because nothing else would reveal the gap.
async fn measure_on(node: &Node, containers: Vec<&ContainerSummary>) -> Result<Vec<ReplicaUsage>> {
    let Some(engine) = &node.engine else {
        return Ok(Vec::new());
    };
    let samples = match samples::take(engine, &containers).await {
        Err(_) if node.is_known_as_unreachable() => return Ok(Vec::new()),
        result => result?,
    };
    let mut measurements = Vec::new();
    for known in containers {
        let sample = samples.get(known.id.as_str()).copied();
        if sample.is_some() || !known.is_running {
            measurements.push(add_sizes(engine, known, sample.unwrap_or_default()));
        }
    }
    Ok(join_all(measurements).await.into_iter().flatten().collect())
}

/// Returns `None` if the container is gone. The sizes stay unknown if the engine cannot measure them.
async fn add_sizes(
    engine: &Engine,
    known: &ContainerSummary,
    sample: Sample,
) -> Option<ReplicaUsage> {
    let mut usage = ReplicaUsage::new(
        known.name.to_string(),
        engine.node,
        sample.millicpus,
        sample.memory_bytes,
    );
    let sized = match engine.inspect_with_size(&known.id).await {
        Ok(sized) => sized,
        Err(error) if error.is_not_found() => return None,
        Err(_) => return Some(usage),
    };
    let names = BTreeSet::from_iter(sized.writable_volumes());
    let (count, sizes) = (names.len(), volume_sizes(engine, names).await);
    usage.file_bytes = sized.file_bytes();
    usage.volume_bytes = (sizes.len() == count).then(|| sizes.values().sum());
    Some(usage)
}
