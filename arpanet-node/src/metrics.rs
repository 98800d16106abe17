//! Metrics in the text format of Prometheus (<https://prometheus.io/docs/instrumenting/exposition_formats/>).

use arpanet_core::discovery::{Health, MemberState};
use arpanet_core::{Cluster, Error, ErrorKind};
use axum::extract::State;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::api_error::ApiError;

type Labels = Vec<(&'static str, String)>;

pub(crate) async fn render(State(cluster): State<Cluster>) -> Result<String, ApiError> {
    let members = Family::<Labels, Gauge>::default();
    let round_trips = Family::<Labels, Gauge<f64, std::sync::atomic::AtomicU64>>::default();
    for node in cluster.nodes().await? {
        let label = vec![("node", node.address.to_string())];
        members
            .get_or_create(&label)
            .set(i64::from(node.state != MemberState::Down));
        if let Some(round_trip) = node.round_trip {
            round_trips
                .get_or_create(&label)
                .set(round_trip.as_secs_f64());
        }
    }
    let instances = Family::<Labels, Gauge>::default();
    for instance in cluster
        .instances()
        .await?
        .iter()
        .filter(|instance| instance.is_service())
    {
        let label = vec![
            ("service", instance.service.to_string()),
            ("passing", (instance.health == Health::Passing).to_string()),
        ];
        instances.get_or_create(&label).inc();
    }
    let mut registry = Registry::with_prefix("arpanet2");
    registry.register(
        "member_up",
        "Whether the node is reachable, by node",
        members,
    );
    registry.register(
        "peer_round_trip_seconds",
        "The last measured round trip over the overlay, by node",
        round_trips,
    );
    registry.register(
        "instances",
        "Service instances, by service and whether DNS returns them",
        instances,
    );
    let mut text = String::new();
    encode(&mut text, &registry).map_err(|source| {
        Error::new(ErrorKind::Internal, "the metrics could not be encoded").with_source(source)
    })?;
    Ok(text)
}
