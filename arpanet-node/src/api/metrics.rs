//! Metrics in the text format of Prometheus (<https://prometheus.io/docs/instrumenting/exposition_formats/>).

use std::collections::{BTreeMap, VecDeque};
use std::iter::repeat;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use arpanet_client::problems::ProblemKind;
use arpanet_core::discovery::{MemberState, ServiceSummary, summarize};
use arpanet_core::job::{JobOutcome, JobStatus};
use arpanet_core::task::spawn_boxed;
use arpanet_core::{Cluster, Error, ErrorKind, ServiceName};
use arpanet_problems::ClusterState;
use axum::Router;
use axum::extract::State;
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use socket2::SockRef;
use tokio::net::TcpSocket;
use tokio_util::task::AbortOnDropHandle;

use crate::api::error::ApiError;
use crate::api::handlers::problems::read_state;
use crate::config::settings::name_of;
use crate::parts::NodeParts;

/// Clients are not authenticated, and must not exhaust the agent's file descriptors. A further connection replaces the oldest one.
const MAX_CONNECTIONS: usize = 16;
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// How long a service without instances is reported as 0. The limit bounds the series of clusters with short-lived services.
const SERVICE_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Shared by the API and the metrics address. A process runs one agent.
static REPORTED_SERVICES: Mutex<ReportedServices> = Mutex::new(ReportedServices(BTreeMap::new()));

pub(super) type Labels = Vec<(&'static str, String)>;

/// The last time at which each service was reported with an instance.
struct ReportedServices(BTreeMap<ServiceName, Instant>);

impl ReportedServices {
    /// Returns both series of each current or former service, because alerts do not fire for a series that has vanished.
    fn gauges(&mut self, current: &[ServiceSummary], now: Instant) -> Family<Labels, Gauge> {
        self.0
            .extend(current.iter().map(|summary| (summary.service.clone(), now)));
        self.0
            .retain(|_, reported_at| now.duration_since(*reported_at) < SERVICE_RETENTION);
        let gauges = Family::<Labels, Gauge>::default();
        let set = |service: &ServiceName, passing: usize, total: usize| {
            for (is_passing, count) in [(true, passing), (false, total - passing)] {
                let labels = vec![
                    ("service", service.to_string()),
                    ("passing", is_passing.to_string()),
                ];
                set_count(&gauges, &labels, count);
            }
        };
        self.0.keys().for_each(|service| set(service, 0, 0));
        for summary in current {
            set(&summary.service, summary.passing, summary.total);
        }
        gauges
    }
}

/// Serves only `/metrics` on a TCP address, until the result is dropped. The host may get the address later.
pub(crate) fn serve(addr: SocketAddr, node: NodeParts) -> Result<AbortOnDropHandle<()>, Error> {
    let listen = || {
        let socket = if addr.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        socket.set_reuseaddr(true)?;
        SockRef::from(&socket).set_freebind_v4(true)?;
        socket.bind(addr)?;
        socket.listen(128)
    };
    let listener = listen().map_err(|source| {
        Error::new(
            ErrorKind::Unavailable,
            format!("metrics are not available on {addr}"),
        )
        .with_source(source)
    })?;
    let service = TowerToHyperService::new(
        Router::new()
            .route("/metrics", get(render))
            .with_state(node),
    );
    Ok(AbortOnDropHandle::new(spawn_boxed(async move {
        let mut connections = VecDeque::new();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            let connection = http1::Builder::new()
                .keep_alive(false)
                .serve_connection(TokioIo::new(stream), service.clone());
            connections.push_front(AbortOnDropHandle::new(spawn_boxed(connection)));
            connections.retain(|task| !task.is_finished());
            connections.truncate(MAX_CONNECTIONS);
        }
    })))
}

pub(crate) async fn render(State(state): State<NodeParts>) -> Result<String, ApiError> {
    let cluster = &state.cluster;
    let catalog = cluster.catalog().await?;
    let members = Family::<Labels, Gauge>::default();
    let round_trips = Family::<Labels, Gauge<f64, std::sync::atomic::AtomicU64>>::default();
    // After `arpanet2 stop`, a node is only in the roster.
    for holder in cluster.discovery().roster().await?.holders() {
        members
            .get_or_create(&vec![("node", holder.node.to_string())])
            .set(0);
    }
    for node in cluster.nodes().await? {
        let label = vec![("node", node.address.to_string())];
        members
            .get_or_create(&label)
            .set(i64::from(node.state != MemberState::Down));
        if let Some(milliseconds) = node.rtt_ms {
            round_trips.get_or_create(&label).set(milliseconds / 1e3);
        }
    }
    let services = summarize(&catalog.instances);
    let instances = REPORTED_SERVICES.lock().gauges(&services, Instant::now());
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
    registry.register(
        "catalog_stale",
        "Whether the service catalog is unreachable",
        ConstGauge::new(i64::from(catalog.is_stale)),
    );
    let build = Family::<Labels, Gauge>::default();
    build
        .get_or_create(&vec![("version", env!("CARGO_PKG_VERSION").to_owned())])
        .set(1);
    registry.register("build_info", "The version of the agent", build);
    registry.register(
        "gossip_rejected",
        "Rejected datagrams, records and roster entries, by reason",
        gossip_rejections(&state),
    );
    registry.register(
        "ingress_connections",
        "Connections and UDP flows that this node has forwarded, by public port and service",
        ingress_connections(cluster).await?,
    );
    let relay = state.overlay.relay();
    registry.register(
        "relayed_bytes",
        "Bytes that this node has forwarded between other nodes",
        ConstCounter::new(relay.map_or(0, |relay| relay.forwarded_bytes())),
    );
    register_applications(&mut registry, &read_state(&state).await?);
    super::service_metrics::register(&mut registry, &state).await;
    let mut text = String::new();
    encode(&mut text, &registry).map_err(|source| {
        Error::new(ErrorKind::Internal, "the metrics could not be encoded").with_source(source)
    })?;
    Ok(text)
}

fn set_count(family: &Family<Labels, Gauge>, labels: &Labels, count: usize) {
    let count = i64::try_from(count).unwrap_or(i64::MAX);
    family.get_or_create(labels).set(count);
}

/// The encoder does not escape values, and a name can come from any label of Compose.
pub(super) fn label_value(name: &str) -> String {
    name.replace(['"', '\\', '\n'], "_")
}

fn register_applications(registry: &mut Registry, state: &ClusterState) {
    let [problems, running, expected] = [(); 3].map(|()| Family::<Labels, Gauge>::default());
    let found = state.problems();
    for kind in ProblemKind::DEGRADING {
        let count = found.iter().filter(|it| it.kind == *kind).count();
        set_count(&problems, &vec![("kind", name_of(kind))], count);
    }
    for service in &state.applications.services {
        let project = label_value(service.project.as_deref().unwrap_or_default());
        let labels = vec![
            ("project", project),
            ("service", label_value(service.short_name())),
        ];
        set_count(&running, &labels, service.running);
        set_count(&expected, &labels, service.expected);
    }
    let [leaders, members] = [(); 2].map(|()| Family::<Labels, Gauge>::default());
    for group in &state.status.groups {
        let mut labels = vec![("group", label_value(&group.name()))];
        set_count(&leaders, &labels, group.passing().count());
        for member in &group.members {
            labels.truncate(1);
            labels.push(("container", member.container.to_string()));
            labels.push(("node", member.node.to_string()));
            set_count(
                &members,
                &labels,
                usize::from(group.leader() == Some(member)),
            );
        }
    }
    registry.register(
        "group_leaders",
        "Members that pass their leader check, by group",
        leaders,
    );
    registry.register(
        "group_member_leads",
        "Whether the group's name leads to the member, by group, container and node",
        members,
    );
    let expiries = Family::<Labels, Gauge>::default();
    for url in state.https.urls.iter().filter(|url| url.route.is_secure()) {
        let labels = vec![
            ("url", label_value(&url.route.url)),
            ("service", label_value(&url.route.service)),
        ];
        let expires = url
            .certificate
            .as_ref()
            .map_or(0, |certificate| certificate.expires);
        expiries
            .get_or_create(&labels)
            .set(expires.try_into().unwrap_or(i64::MAX));
    }
    registry.register(
        "certificate_expiry_timestamp_seconds",
        "The end of the certificate of a URL, or 0 if that has none, by URL and service",
        expiries,
    );
    let backup_times = Family::<Labels, Gauge>::default();
    for service in &state.backups.services {
        let time = service.latest().map_or(0, |latest| latest.time);
        let labels = vec![("service", label_value(&service.name))];
        (backup_times.get_or_create(&labels)).set(time.try_into().unwrap_or(i64::MAX));
    }
    registry.register(
        "last_backup_timestamp_seconds",
        "The time of the latest backup, or 0 before the first one, by service",
        backup_times,
    );
    register_jobs(registry, &state.jobs);
    registry.register(
        "degraded",
        "Whether arpanet2 status --check fails",
        ConstGauge::new(i64::from(found.iter().any(|problem| problem.degrades))),
    );
    let degrading = found.iter().filter(|problem| problem.degrades);
    registry.register(
        "cluster_degraded",
        "Whether a problem that concerns no project degrades the cluster",
        ConstGauge::new(i64::from(
            degrading.clone().any(|problem| problem.projects.is_empty()),
        )),
    );
    let projects = Family::<Labels, Gauge>::default();
    let healthy = state
        .applications
        .services
        .iter()
        .flat_map(|service| &service.project);
    let degraded = degrading.flat_map(|problem| &problem.projects);
    for (project, value) in healthy.zip(repeat(0)).chain(degraded.zip(repeat(1))) {
        set_count(&projects, &vec![("project", label_value(project))], value);
    }
    registry.register(
        "project_degraded",
        "Whether a project has a problem, by project",
        projects,
    );
    registry.register(
        "problems",
        "Problems that degrade the cluster, by kind",
        problems,
    );
    registry.register(
        "containers_running",
        "Containers that serve, by project and service",
        running,
    );
    registry.register(
        "containers_expected",
        "Containers that should serve, by project and service",
        expected,
    );
}

fn register_jobs(registry: &mut Registry, jobs: &[JobStatus]) {
    let mut register = |name, help, value: fn(&JobStatus) -> u64| {
        let family = Family::<Labels, Gauge>::default();
        for job in jobs {
            // Prometheus reserves the label `job` for its targets.
            let labels = vec![
                ("service", label_value(&job.service)),
                ("name", label_value(&job.name)),
            ];
            (family.get_or_create(&labels)).set(value(job).try_into().unwrap_or(i64::MAX));
        }
        registry.register(name, help, family);
    };
    register(
        "job_last_success_timestamp_seconds",
        "The end of the last run of a job that has succeeded, or 0 before the first one, by service and name",
        |job| job.last_success.unwrap_or_default(),
    );
    register(
        "job_next_timestamp_seconds",
        "The next scheduled time of a job, or 0 while its service is stopped, by service and name",
        |job| job.next.unwrap_or_default(),
    );
    register(
        "job_running",
        "Whether a job has a run that has not ended, by service and name",
        |job| job.running.is_some().into(),
    );
    register(
        "job_failed",
        "Whether a job has had a failed, timed-out, lost or missed run since its last success, by service and name",
        |job| {
            let has_failed = (job.last.iter()).any(|run| run.outcome != JobOutcome::Succeeded);
            (has_failed || job.missed.iter().any(|missed| missed.is_open)).into()
        },
    );
}

async fn ingress_connections(cluster: &Cluster) -> Result<Family<Labels, Counter>, Error> {
    let family = Family::<Labels, Counter>::default();
    let counts = cluster.overlay().ingress_connections().await?;
    for status in cluster.ingress() {
        if let Some(count) = counts.get(&status.port) {
            let service = label_value(&status.service);
            let labels = vec![("port", status.port.to_string()), ("service", service)];
            family.get_or_create(&labels).inc_by(*count);
        }
    }
    Ok(family)
}

fn gossip_rejections(state: &NodeParts) -> Family<Labels, Counter> {
    let family = Family::<Labels, Counter>::default();
    let counters = state
        .peer_search
        .as_ref()
        .and_then(|search| search.gossip.rejections().ok());
    for (reason, count) in serde_json::json!(counters)
        .as_object()
        .into_iter()
        .flatten()
    {
        family
            .get_or_create(&vec![("reason", reason.clone())])
            .inc_by(count.as_u64().unwrap_or_default());
    }
    family
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_a_former_service_as_zero_for_a_limited_time() {
        let web = serde_json::json!({ "service": "web", "passing": 2, "total": 3 });
        let web = serde_json::from_value(web).unwrap();
        let (mut reported, start) = (ReportedServices(BTreeMap::new()), Instant::now());
        let mut counts = |current: &[ServiceSummary], elapsed| {
            let gauges = reported.gauges(current, start + elapsed);
            ["true", "false"].map(|passing| {
                let labels = vec![("service", "web".into()), ("passing", passing.into())];
                gauges.get(&labels).map(|gauge| gauge.get())
            })
        };
        assert_eq!(counts(&[web], Duration::ZERO), [Some(2), Some(1)]);
        assert_eq!(counts(&[], SERVICE_RETENTION / 2), [Some(0), Some(0)]);
        assert_eq!(counts(&[], SERVICE_RETENTION), [None, None]);
    }
}
