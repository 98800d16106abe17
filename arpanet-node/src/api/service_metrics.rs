//! The metrics of this node's share of each service: the requests of its proxy, and what its containers use.

use std::fmt;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use arpanet_endpoint::RequestCounts;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::metrics::{Labels, label_value};
use crate::parts::NodeParts;

/// Clients are not authenticated, and must not keep the engine busy.
const USAGE_LIFETIME: Duration = Duration::from_secs(2);

/// The durations of requests.
#[derive(Debug, Default)]
struct Histograms(Vec<(Labels, RequestCounts)>);

impl EncodeMetric for Histograms {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(labels, counts)| {
            let buckets = counts.histogram();
            let count = buckets.iter().map(|(_, count)| count).sum();
            (encoder.encode_family(labels)?).encode_histogram::<NoLabelSet>(
                counts.seconds,
                count,
                &buckets,
                None,
            )
        })
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

fn labels_of(name: &str) -> Labels {
    let (project, service) = name.split_once('/').unwrap_or(("", name));
    vec![
        ("project", label_value(project)),
        ("service", label_value(service)),
    ]
}

pub(super) async fn register(registry: &mut Registry, node: &NodeParts) {
    let Some(endpoint) = node.running_endpoint().await else {
        return;
    };
    let (requests, mut durations) = (Family::<Labels, Counter>::default(), Histograms::default());
    for (service, counts) in endpoint.request_totals().await.unwrap_or_default() {
        for (count, class) in counts.by_class.into_iter().zip(1..) {
            let mut labels = labels_of(&service);
            labels.push(("status", format!("{class}xx")));
            requests.get_or_create(&labels).inc_by(count);
        }
        (durations.0).push((labels_of(&service), counts));
    }
    let usage = match node.recent_usage.get(USAGE_LIFETIME) {
        Some(usage) => usage,
        None => {
            let usage = endpoint.container_usage().await;
            node.recent_usage.set(usage.clone());
            usage
        }
    };
    let cpu = Family::<Labels, Counter<f64, AtomicU64>>::default();
    let memory = Family::<Labels, Gauge>::default();
    for own in usage {
        let mut labels = labels_of(&own.service);
        labels.push(("container", label_value(&own.container)));
        cpu.get_or_create(&labels).inc_by(own.cpu_seconds);
        (memory.get_or_create(&labels)).set(own.memory_bytes.try_into().unwrap_or(i64::MAX));
    }
    let help =
        "Requests that the proxy on this node has served, by project, service and class of status";
    registry.register("requests", help, requests);
    let help = "Their durations without those of WebSockets, by project and service";
    registry.register("request_duration_seconds", help, durations);
    let help =
        "Processor time of this node's running containers, by project, service and container";
    registry.register("container_cpu_seconds", help, cpu);
    let help = "Their memory without cached files, by project, service and container";
    registry.register("container_memory_bytes", help, memory);
}
