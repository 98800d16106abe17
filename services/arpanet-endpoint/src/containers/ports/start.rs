//! Starts a container with ports. Its home node does that, because it knows which ports are taken.

use std::collections::BTreeSet;
use std::time::Duration;

use arpanet_core::ingress::{HomePorts, IngressStatus, PublicPort, accepting_addresses};
use arpanet_core::replacement::Suffix;
use arpanet_core::runtime::PublishedPort;
use arpanet_core::{NodeAddr, label};
use hyper::StatusCode;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{Binding, has_address, parse_labels};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::relocation::homes;
use crate::removals::is_running;
use crate::request::ApiRequest;
use crate::response::Response;
use crate::{labels, locks, proxy};

/// The route that applies an `action` to the `container` on a `node`.
pub(crate) const START_PATH: &str = "/arpanet2/start";
/// Time in which a port becomes free after its container has stopped on another node.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time in which the home node learns of a started container.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The ports of an inspected container.
#[derive(Debug)]
struct Ports {
    name: String,
    /// The name by which the tables of ports know its service.
    service: String,
    ingress: BTreeSet<PublicPort>,
    published: Option<HomePorts>,
    /// The fixed ports that its engine binds.
    bound: BTreeSet<PublicPort>,
}

impl Ports {
    fn of(inspected: &Value) -> Self {
        let all = &inspected["Config"]["Labels"];
        let (config, name) = (
            parse_labels(all),
            inspected["Name"].text().trim_start_matches('/'),
        );
        let service = all[label::SERVICE].text().trim().trim_matches(['"', '\'']);
        let service = match (
            service,
            all[labels::PROJECT].as_str(),
            all[labels::SERVICE].as_str(),
        ) {
            _ if labels::is_one_off(all) => name.to_owned(),
            ("", Some(project), Some(service)) => format!("{project}/{service}"),
            ("", ..) => Suffix::split(name).0.to_owned(),
            (service, ..) => service.to_owned(),
        };
        let bindings = Binding::all(&inspected["HostConfig"]).into_iter();
        Self {
            name: name.to_owned(),
            service,
            ingress: config.ingress.iter().map(|it| it.public()).collect(),
            published: config.published,
            bound: bindings
                .filter_map(|it| Some(it.fixed()?.public()))
                .collect(),
        }
    }

    fn published(&self) -> &[PublishedPort] {
        self.published.as_ref().map_or(&[], |it| &it.ports)
    }

    /// Returns the ports that nodes forward.
    fn forwarded(&self) -> BTreeSet<PublicPort> {
        let published = self.published().iter().map(PublishedPort::public);
        &(&published.collect() | &self.ingress) - &self.bound
    }

    fn all(&self) -> BTreeSet<PublicPort> {
        &self.forwarded() | &self.bound
    }

    fn taken(&self, port: PublicPort, node: &str, holder: &str) -> ApiError {
        // Clients recognize Docker's words.
        let message = format!(
            "could not start {}: Bind for {node}:{port} failed: port is already allocated by {holder}",
            self.name
        );
        ApiError::internal(message).with_hint(
            "stop that, publish another port, or choose another node with the label arpanet.home",
        )
    }
}

/// Handles `start` and `restart`. While the home node is unreachable, the container starts without a check.
pub(crate) async fn start(
    context: &Context,
    action: &str,
    (engine, inspected): (&Engine, &Value),
    request: ApiRequest,
) -> ApiResult<Response> {
    let (ports, nodes) = (Ports::of(inspected), context.nodes());
    let id = inspected["Config"]["Labels"][labels::ID].text();
    let forwarded = ports.published.as_ref().filter(|it| it.bound.is_empty());
    let home = forwarded.map_or(engine.node, |it| {
        homes::current(&context.cluster, it.home, id)
    });
    let home = nodes
        .0
        .get(&home)
        .filter(|it| it.info().is_some_and(|it| it.forwards_ports));
    if let Some(home) = home
        .and_then(|it| it.engine.as_ref())
        .filter(|_| !ports.all().is_empty())
    {
        // Containers with different home nodes can request the same port of ingress.
        let names = ports.ingress.first().map(|port| format!("ingress {port}"));
        let _lock = locks::lock(context, names.into_iter().collect()).await;
        let mut delegated = request
            .head()
            .param("action", action)
            .param("node", engine.node);
        delegated.path = START_PATH.to_owned();
        let response = home
            .send(delegated.param("container", inspected["Id"].text()))
            .await;
        if response
            .as_ref()
            .is_ok_and(|it| it.status() != StatusCode::SERVICE_UNAVAILABLE)
        {
            return response;
        }
    }
    proxy::forward(context, engine, request).await
}

/// Handles [`START_PATH`] on the home node.
pub(crate) async fn respond(context: &Context, mut request: ApiRequest) -> ApiResult<Response> {
    let (nodes, node) = (context.nodes(), request.query.get("node").parse()?);
    let is_down = || ApiError::unavailable(format!("{} is down", nodes.name(node)));
    let engine = nodes.engine(node).ok_or_else(is_down)?;
    let path = format!("/containers/{}", request.query.get("container"));
    let inspect = || engine.json(ApiRequest::get(format!("{path}/json")));
    let inspected = inspect().await?;
    let (ports, mut claims) = (Ports::of(&inspected), Vec::new());
    for port in ports.all() {
        claims.push(
            context
                .locks
                .get(&format!("port {port}"))
                .lock_owned()
                .await,
        );
    }
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while !is_running(&inspected)
        && let Err(error) = check_free(context, &ports).await
    {
        match Instant::now() < deadline {
            true => sleep(POLL_INTERVAL).await,
            false => return Err(error),
        }
    }
    request.path = format!("{path}/{}", request.query.get("action"));
    let response = engine.call(request).await?;
    let deadline = Instant::now() + OPEN_TIMEOUT;
    loop {
        match is_open(context, &ports, node).await {
            Ok(false)
                if Instant::now() < deadline
                    && inspect().await.is_ok_and(|it| can_open(context, &it)) =>
            {
                sleep(POLL_INTERVAL).await;
            }
            Err(error) if !is_running(&inspected) => {
                let _ = engine.json(ApiRequest::post(format!("{path}/stop"))).await;
                return Err(error);
            }
            _ => return Ok(response),
        }
    }
}

/// Whether a container still runs, and gets an address in the cluster.
fn can_open(context: &Context, inspected: &Value) -> bool {
    inspected["State"]["Status"] == "running"
        && has_address(context, inspected, &inspected["Config"])
}

/// Returns the entries of all nodes for the container's ports.
async fn entries(context: &Context, ports: &Ports) -> Vec<IngressStatus> {
    let (cluster, own) = (&context.cluster, ports.all());
    let mut all = [cluster.ingress(), cluster.published_ports()].concat();
    all.retain(|it| own.contains(&it.port));
    cluster.wait_for_ports().await;
    all
}

async fn check_free(context: &Context, ports: &Ports) -> ApiResult<()> {
    let (entries, local) = (entries(context, ports).await, context.local.node);
    let statuses = context.cluster.nodes().await?;
    let has_ingress = |node: NodeAddr| {
        let mut found = statuses.iter().filter(|it| it.address == node);
        found.all(|it| accepting_addresses(&it.labels).is_ok_and(|it| !it.is_empty()))
    };
    let applies = |entry: &&IngressStatus| match entry.home {
        Some(home) if ports.ingress.contains(&entry.port) && has_ingress(home) => true,
        // The engine finds the conflicts of its other bindings, because the home node holds the socket.
        Some(home) => home == local && ports.published().iter().any(|it| it.public() == entry.port),
        None => has_ingress(local) || ports.ingress.contains(&entry.port),
    };
    let mut applying = entries.iter().filter(applies);
    if let Some(other) = applying.find(|it| !it.service.eq_ignore_ascii_case(&ports.service)) {
        let node = context.nodes().name(other.home.unwrap_or(local));
        return Err(ports.taken(other.port, &node, &other.service));
    }
    for port in ports.published() {
        let is_shared = entries
            .iter()
            .any(|it| it.port == port.public() && it.home == Some(local));
        let needs_socket = !is_shared || ports.bound.contains(&port.public());
        if needs_socket && !context.host.is_port_free(*port) {
            return Err(ports.taken(
                port.public(),
                &context.local.name,
                "another program or container",
            ));
        }
    }
    Ok(())
}

/// Whether this node forwards all ports to the container.
///
/// # Errors
/// If another service has one of them, or the host does not forward a published one.
async fn is_open(context: &Context, ports: &Ports, node: NodeAddr) -> ApiResult<bool> {
    let (entries, mut missing) = (entries(context, ports).await, ports.forwarded());
    let is_own = |at: NodeAddr, name: &str| at == node && name == ports.name;
    let local = entries
        .iter()
        .filter(|it| it.home.is_none_or(|it| it == context.local.node));
    for entry in local.filter(|it| !ports.bound.contains(&it.port)) {
        let mut losers = entry.problems.iter();
        if losers.any(|it| {
            it.container
                .as_ref()
                .is_some_and(|name| is_own(it.node, name.as_str()))
        }) {
            return Err(ports.taken(entry.port, &context.local.name, &entry.service));
        }
        if entry
            .instances
            .iter()
            .any(|it| is_own(it.node, it.container.as_str()))
        {
            missing.remove(&entry.port);
        }
    }
    if !missing.is_empty() {
        return Ok(false);
    }
    let problems = context.cluster.overlay().ingress_problems().await?;
    let published = ports.published().iter().map(PublishedPort::public);
    let mut required =
        published.filter(|it| !ports.bound.contains(it) && !ports.ingress.contains(it));
    match required.find_map(|port| problems.get_key_value(&port)) {
        Some((port, problem)) => {
            let (name, node) = (&ports.name, &context.local.name);
            let message = format!(
                "could not start {name}: {node} does not forward the port {port}: {problem}"
            );
            Err(ApiError::internal(message).with_hint(problem.hint().unwrap_or_default()))
        }
        None => Ok(true),
    }
}
