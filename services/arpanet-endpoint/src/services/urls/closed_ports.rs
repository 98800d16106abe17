//! Finds the ports behind URLs at which a container accepts no connections. The proxy answers their requests with 502.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::ClosedPort;
use arpanet_core::ingress::Upstream;
use arpanet_core::label;
use tokio::time::{Instant, sleep};

use super::diagnosis::find_wrong_protocol;
use crate::docker::{Container, ContainerId, ContainerIdBuf, Labels, Status};
use crate::error::{Error, Result};
use crate::model::{
    AnyContainer, ContainerSummary, Defect, Details, Runs, ServiceId, UrlClaim, runtime,
};
use crate::services::Services;
use crate::services::reconciler::{Duty, Wake};
use crate::services::replacement::readiness;
use crate::services::replacement::sockets::Sockets;
use crate::transport::{Engine, Nodes, Site, peer_requests};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two rounds through the containers of a node.
const ROUND_INTERVAL: Duration = Duration::from_secs(15);
/// The pause after each container. It limits the processor time on a node with many of them.
const CONTAINER_INTERVAL: Duration = Duration::from_millis(500);
const ACTIVE_STATES: [Status; 3] = [Status::Created, Status::Running, Status::Restarting];

peer_requests! {
    /// Returns the first closed port behind the URLs of a container. With `port`, it checks only that one, which directives name.
    POST "urls/closed-port" since OPERATIONS: FindClosedPort(container: ContainerIdBuf; port: Option<u16>) -> Option<ClosedPort>;
}

/// Returns the first closed port behind the URLs of an inspected container of this node.
pub(crate) async fn find(site: &Site, container: &Container) -> Option<ClosedPort> {
    let claim = UrlClaim::of(container.labels())?;
    let mut closed = find_among(site, container, claim.ports()).await;
    let by_port = BTreeMap::from_iter(claim.urls.iter().map(|url| (claim.port_of(url), url)));
    for (port, url) in by_port {
        if closed.is_none() {
            let protocol = claim.protocol_of(url);
            closed = find_wrong_protocol(site, container, url, port, protocol).await;
        }
    }
    closed
}

/// Handles [`FindClosedPort`]. The ports that directives name count, too.
pub(crate) async fn on_request(
    site: &Site,
    container: &Container,
    port: Option<u16>,
) -> Option<ClosedPort> {
    if let Some(port) = port {
        return find_among(site, container, [port].into()).await;
    } else if let Some(closed) = find(site, container).await {
        return Some(closed);
    }
    let service = ServiceId::of(container.name(), container.labels());
    let ports = named_ports(&upstreams(&site.nodes()), &service);
    find_among(site, container, ports).await
}

/// Returns the ports that the directives of active containers name.
fn upstreams(nodes: &Nodes) -> Vec<Upstream> {
    let active = nodes.containers().filter(|known| known.is_active());
    let claims = active.filter_map(ContainerSummary::url_claim);
    claims.flat_map(|claim| claim.upstreams.clone()).collect()
}

fn named_ports(upstreams: &[Upstream], service: &ServiceId) -> BTreeSet<u16> {
    let name = service.to_string().to_lowercase();
    upstreams
        .iter()
        .filter(|it| it.service == name)
        .map(|it| it.port)
        .collect()
}

/// Whether a container belongs to the service of an [`Upstream`].
fn is_of(known: &ContainerSummary, service: &str) -> bool {
    let own = ServiceId::of(&known.name, known.labels());
    own.to_string().eq_ignore_ascii_case(service)
}

/// Returns the active containers of the service of an [`Upstream`] on reachable nodes.
pub(crate) fn containers_of<'a>(
    nodes: &'a Nodes,
    service: &str,
) -> Vec<(&'a Engine, &'a ContainerSummary)> {
    let mut found = Vec::new();
    for node in nodes.iter() {
        for known in node.containers().filter(|known| known.is_active()) {
            if let Some(engine) = nodes.engine(node.address)
                && is_of(known, service)
            {
                found.push((engine, known));
            }
        }
    }
    found
}

/// Same as [`find`], for some ports.
pub(super) async fn find_among(
    site: &Site,
    container: &Container,
    ports: BTreeSet<u16>,
) -> Option<ClosedPort> {
    if container.settings().owner().is_some() && !container.labels().has(label::URLS) {
        return Some(ClosedPort::new(
            *ports.first()?,
            "is a sidecar, so the proxy cannot reach it by its own name".to_owned(),
            "in the directives for Caddy, name the service whose network it uses".to_owned(),
        ));
    }
    // A process that has ended has no sockets.
    let sockets = Sockets::of_process(site, container.process()?).await;
    let sockets = sockets.unwrap_or_default();
    let port = *ports.difference(&sockets.listening).next()?;
    if has_own_network_stack(&site.local, container).await {
        return None;
    }
    Some(describe(container.labels(), port, &sockets))
}

/// Whether the sockets of a container might be outside of the host's kernel, as with gVisor.
async fn has_own_network_stack(engine: &Engine, container: &Container) -> bool {
    let settings = container.settings();
    let is_foreign = |info| !runtime::is_filtered(runtime::program(&info, settings.runtime()));
    !["", "runc"].contains(&settings.runtime()) && engine.get("/info").await.is_ok_and(is_foreign)
}

fn describe(all_labels: Labels<'_>, port: u16, sockets: &Sockets) -> ClosedPort {
    let used = UrlClaim::of(all_labels)
        .map(|claim| claim.ports())
        .unwrap_or_default();
    let cause = if used.contains(&port) {
        "to which its URL leads"
    } else {
        "which directives name"
    };
    let reason = format!("accepts no connections at the port {port}, {cause}");
    let others = &sockets.listening - &used;
    let hint = if sockets.on_loopback.contains(&port) {
        "its program listens only at 127.0.0.1, so make it listen at 0.0.0.0".to_owned()
    } else if !used.contains(&port) {
        "make its program listen there, or correct the port in the directives that name this service".to_owned()
    } else if let Some(other) = others.first() {
        let (url, has_suffix) = (
            label::URL,
            all_labels.is_set(&format!("{}.{port}", label::URL)),
        );
        let remedy = match (all_labels.is_applied(), has_suffix) {
            (true, true) => format!("change the port {port} in urls_by_port to {other}"),
            (true, false) => format!("set url_port to {other}"),
            (false, true) => format!("rename the label {url}.{port} to {url}.{other}"),
            (false, false) => format!("set the label {}={other}", label::PORT),
        };
        format!("its program listens at the port {other}; if that serves the URL, {remedy}")
    } else {
        format!("its program must listen at 0.0.0.0:{port}; its log might show why it does not")
    };
    ClosedPort::new(port, reason, hint)
}

/// Waits until a started container listens at all ports behind its URLs. It may restart meanwhile, because its dependencies can still be starting.
///
/// # Errors
/// A conflict if it crashes for good, or misses its [time limit](readiness::time_limit). A stop and the loss of its node are no errors.
pub(crate) async fn wait_until_open(engine: &Engine, id: &ContainerId) -> Result<()> {
    wait_for_ports(engine, id, None).await
}

/// Waits until the active containers of a service listen at a port that the directives of `user` name.
///
/// # Errors
/// Those of [`wait_until_open`], and a conflict with this hint if none of its containers runs.
pub(crate) async fn wait_for_upstream(
    nodes: &Nodes,
    user: &str,
    service: &str,
    port: u16,
    hint: &str,
) -> Result<()> {
    let mut has_active = false;
    for node in nodes.iter() {
        for known in node.containers().filter(|known| is_of(known, service)) {
            let Some(engine) = nodes.engine(node.address) else {
                has_active |= known.is_active();
                continue;
            };
            // The inventories can lag behind a start or a stop.
            let is_active = match engine.inspect(&known.id).await {
                Ok(container) => ACTIVE_STATES.contains(&container.status()),
                Err(_) => known.is_active(),
            };
            if is_active && !known.place().is_retired() {
                has_active = true;
                wait_for_ports(engine, &known.id, Some(port)).await?;
            }
        }
    }
    if has_active {
        return Ok(());
    }
    let message = format!(
        "the directives of {user} name the service {service}, which has no container that runs"
    );
    Err(Error::conflict(message).with_hint(format!("{hint}; another host needs its full name")))
}

/// Same as [`wait_for_upstream`], for all services that the directives of a container of Compose name.
pub(crate) async fn wait_for_upstreams(
    nodes: &Nodes,
    user: &str,
    upstreams: &[Upstream],
) -> Result<()> {
    let hint = "use the name of a service in the same compose file, and start both together";
    for upstream in upstreams {
        wait_for_upstream(nodes, user, &upstream.service, upstream.port, hint).await?;
    }
    Ok(())
}

async fn wait_for_ports(engine: &Engine, id: &ContainerId, only_port: Option<u16>) -> Result<()> {
    let started = Instant::now();
    loop {
        let Ok(container) = engine.inspect(id).await else {
            return Ok(());
        };
        let Ok(closed) = engine.ask(FindClosedPort::with(id, &only_port)).await else {
            return Ok(());
        };
        let (status, defect) = (container.status(), Defect::of(&container, false));
        let is_over = ![Status::Running, Status::Restarting].contains(&status);
        if (status == Status::Running && closed.is_none())
            || (is_over && !defect.is_some_and(Defect::blames_version))
        {
            return Ok(());
        }
        if is_over || started.elapsed() >= readiness::time_limit(&container) {
            let (cause, hint) = match (defect.filter(|it| *it != Defect::Unhealthy), closed) {
                (None, Some(closed)) => {
                    let obstacle = format!("it {}", closed.reason);
                    (readiness::explain_delay(&container, &obstacle), closed.hint)
                }
                (defect, _) => (
                    readiness::explain(engine, defect.unwrap_or(Defect::Restarted), &container)
                        .await,
                    "correct the cause, and start it again".to_owned(),
                ),
            };
            let log = readiness::last_lines(engine, id).await;
            let message = format!("{} on {} {cause}{log}", container.replica(), engine.name);
            return Err(Error::conflict(message).with_hint(hint));
        }
        sleep((started.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}

/// Publishes the closed ports of this node's containers. While all are open, that needs no request, not even to the engine.
#[derive(Default)]
pub(crate) struct ClosedPorts(BTreeMap<ContainerIdBuf, WatchedRun>);

struct WatchedRun {
    runs: Runs,
    first_seen: Instant,
    /// The container's process, after its ports have been open.
    process: Option<u32>,
    was_closed: bool,
}

impl Duty for ClosedPorts {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let inventory = services.site.inventory();
        let mut earlier = std::mem::take(&mut self.0);
        let upstreams = upstreams(&services.site.nodes());
        for known in inventory.containers.values() {
            let mut ports = known.url_claim().map(UrlClaim::ports).unwrap_or_default();
            if !upstreams.is_empty() {
                ports.extend(named_ports(
                    &upstreams,
                    &ServiceId::of(&known.name, known.labels()),
                ));
            }
            // A published closed port must end with the directives that have named it.
            let is_watched = !ports.is_empty() || known.closed_port().is_some();
            if is_watched && known.is_serving() && known.state().is_running() {
                let same = earlier
                    .remove(&known.id)
                    .filter(|it| it.runs == known.runs());
                let mut run = same.unwrap_or_else(|| WatchedRun {
                    runs: known.runs(),
                    first_seen: Instant::now(),
                    process: None,
                    was_closed: false,
                });
                // The next round repeats a check that has failed.
                let _ = run.check(services, known, ports).await;
                self.0.insert(known.id.clone(), run);
                sleep(CONTAINER_INTERVAL).await;
            }
        }
        if self.0.is_empty() {
            // The directives of a container on another node can begin to name one of this node.
            return Wake::AtLocalChange(Some(ROUND_INTERVAL * 4));
        }
        Wake::After(ROUND_INTERVAL)
    }
}

impl WatchedRun {
    /// A port counts as closed in its second round, so that a short reload of a server is no problem.
    async fn check(
        &mut self,
        services: &Services,
        known: &ContainerSummary,
        ports: BTreeSet<u16>,
    ) -> Result<()> {
        let (site, mut closed) = (&*services.site, None);
        if !self.is_open(site, &ports).await {
            let container = site.local.inspect(&known.id).await?;
            if container.status() != Status::Running {
                return Ok(());
            }
            closed = find_among(site, &container, ports).await;
            let is_starting = self.process.is_none()
                && self.first_seen.elapsed() < readiness::time_limit(&container);
            if closed.is_none() {
                self.process = container.process();
            } else if !std::mem::replace(&mut self.was_closed, true) || is_starting {
                return Ok(());
            }
        }
        self.was_closed = closed.is_some();
        if known.closed_port() == closed.as_ref() {
            return Ok(());
        }
        let publish = |details: &mut Details| {
            if details.runs == self.runs {
                details.closed_port = closed;
            }
        };
        services.inventories.amend_details(&known.id, publish).await
    }

    async fn is_open(&self, site: &Site, ports: &BTreeSet<u16>) -> bool {
        let Some(process) = self.process else {
            return false;
        };
        let sockets = Sockets::of_process(site, process).await;
        sockets.is_some_and(|sockets| sockets.listening.is_superset(ports))
    }
}
