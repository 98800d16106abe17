//! Explains why a packet does or does not arrive: traces its path by what the node knows, then sends one.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use arpanet_client::{Diagnosis, WhyQuery};
use arpanet_core::overlay::NetNamespace;
use arpanet_core::runtime::Container;
use arpanet_core::why::{self, NetworkSnapshot, StepOutcome, TraceStage, TraceStep};
use arpanet_core::{Cluster, Error, ErrorKind, NodeAddr, Result};
use arpanet_netlink::Namespace;
use arpanet_router::Pinger;
use axum::Json;
use axum::extract::{Query, State};

use crate::address_families::FamilyTable;
use crate::api_error::ApiResult;
use crate::node_builder::NodeParts;

const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// The first packet can get lost while it establishes a connection.
const PING_COUNT: usize = 2;
/// Exceeds the MTU of all common links, so the kernel sends full-size fragments.
const LARGE_PING_BYTES: u16 = 9_000;

pub(crate) async fn diagnose_path(
    State(state): State<NodeParts>,
    Query(query): Query<WhyQuery>,
) -> ApiResult<Diagnosis> {
    let families = state.family_table().await;
    Ok(Json(
        diagnose(&state.cluster, families.as_ref(), &query).await?,
    ))
}

async fn diagnose(
    cluster: &Cluster,
    families: Option<&FamilyTable>,
    query: &WhyQuery,
) -> Result<Diagnosis> {
    reject_ipv6(&query.from)?;
    reject_ipv6(&query.to)?;
    let snapshot = cluster.network_snapshot().await?;
    let containers = match cluster.runtime() {
        Ok(runtime) => runtime.list().await?,
        Err(_) => Vec::new(),
    };
    let from = resolve_sender(cluster, &snapshot, &query.from).await?;
    let (mut steps, to) = resolve_receiver(cluster, &snapshot, from, &query.to).await?;
    let mismatch =
        |receivers: &[NodeAddr]| families?.mismatch(node_of(&snapshot, from)?, receivers);
    let Some(to) = to else {
        // DNS excludes the instances of unreachable nodes.
        let mut instances = cluster.instances().await?;
        instances.retain(|instance| instance.has_name(without_port(&query.to)));
        let mut receivers: Vec<_> = instances.iter().map(|instance| instance.node).collect();
        receivers.sort_unstable();
        receivers.dedup();
        explain_mismatch(&mut steps, mismatch(&receivers));
        return Ok(Diagnosis {
            from,
            to,
            steps,
            is_reachable: false,
        });
    };
    steps.extend(why::trace_packet(&snapshot, from, to));
    explain_mismatch(&mut steps, mismatch(node_of(&snapshot, to).as_slice()));
    let is_blocked = steps.iter().any(|step| step.outcome == StepOutcome::Stops);
    let probe = probe(&snapshot, &containers, from, to, is_blocked).await;
    let is_reachable = match probe.outcome {
        StepOutcome::Passes => true,
        StepOutcome::Unknown => !is_blocked,
        _ => false,
    };
    steps.push(probe);
    Ok(Diagnosis {
        from,
        to: Some(to),
        steps,
        is_reachable,
    })
}

fn reject_ipv6(text: &str) -> Result<()> {
    if text.parse::<Ipv6Addr>().is_err() && !text.starts_with('[') {
        return Ok(());
    }
    let message = format!("{text} is an IPv6 address, and the overlay has only IPv4 addresses");
    Err(Error::new(ErrorKind::InvalidInput, message)
        .with_hint("to check the connection to a host, use the address of its node, such as 0.2"))
}

fn node_of(snapshot: &NetworkSnapshot, ip: Ipv4Addr) -> Option<NodeAddr> {
    let owner = NodeAddr::owner_of(ip).map(|(node, _)| node);
    owner.or_else(|| Some(snapshot.claims.get(&ip)?.node))
}

/// Replaces the steps that show only the effects of a missing common address family.
fn explain_mismatch(steps: &mut Vec<TraceStep>, mismatch: Option<Error>) {
    let Some(mismatch) = mismatch else { return };
    steps.retain(|step| match step.stage {
        TraceStage::Connection => false,
        TraceStage::Health | TraceStage::Member => step.outcome == StepOutcome::Passes,
        _ => true,
    });
    let hint = mismatch.hint().unwrap_or_default();
    steps.push(TraceStep::stops(
        TraceStage::Connection,
        mismatch.to_string(),
        hint,
    ));
}

/// Removes a port, which does not affect the path.
fn without_port(text: &str) -> &str {
    match text.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => text,
    }
}

/// Resolves an IP address, a node by its address or name, or a container of this host.
async fn resolve_address(
    cluster: &Cluster,
    snapshot: &NetworkSnapshot,
    text: &str,
) -> Result<Option<Ipv4Addr>> {
    if let Ok(ip) = text.parse() {
        return Ok(Some(ip));
    }
    if let Ok(node) = text.parse::<NodeAddr>() {
        return Ok(Some(node.overlay()));
    }
    let mut attached = snapshot.attached.iter();
    if let Some((ip, _)) = attached.find(|(_, container)| container.as_str() == text) {
        return Ok(Some(*ip));
    }
    let nodes = cluster.nodes().await?;
    let node = nodes.into_iter().find(|node| node.name.as_str() == text);
    Ok(node.map(|node| node.address.overlay()))
}

async fn resolve_sender(
    cluster: &Cluster,
    snapshot: &NetworkSnapshot,
    text: &str,
) -> Result<Ipv4Addr> {
    if let Some(ip) = resolve_address(cluster, snapshot, text).await? {
        return Ok(ip);
    }
    let instances = cluster.instances().await?;
    let instance = instances
        .into_iter()
        .filter(|instance| instance.has_name(text))
        .min_by_key(|instance| instance.spelling_distance(text).unwrap_or(0));
    instance.map(|instance| instance.ip).ok_or_else(|| {
        Error::new(
            ErrorKind::NotFound,
            format!("{text} is not an address, node, service, or container of this host in an arpanet network"),
        )
        .with_hint("arpanet2 ps, arpanet2 nodes and arpanet2 services list them")
    })
}

/// Prefers services to other names, because clients on other hosts use service names.
async fn resolve_receiver(
    cluster: &Cluster,
    snapshot: &NetworkSnapshot,
    from: Ipv4Addr,
    text: &str,
) -> Result<(Vec<TraceStep>, Option<Ipv4Addr>)> {
    let text = without_port(text);
    let instances = cluster.instances().await?;
    let is_service = instances.iter().any(|instance| {
        instance.has_name(text) && instance.spelling_distance(text).unwrap_or(0) == 0
    });
    if !is_service && let Some(ip) = resolve_address(cluster, snapshot, text).await? {
        return Ok((Vec::new(), Some(ip)));
    }
    let net = snapshot.claims.get(&from).and_then(|claim| claim.net());
    Ok(why::trace_name(text, net, &instances))
}

/// Pings the receiver from the namespace of the sender if that is on this node.
async fn probe(
    snapshot: &NetworkSnapshot,
    containers: &[Container],
    from: Ipv4Addr,
    to: Ipv4Addr,
    is_blocked: bool,
) -> TraceStep {
    let skipped = |reason: String, hint: &str| TraceStep::unknown(TraceStage::Probe, reason, hint);
    let namespace = if from == snapshot.local_node.overlay() {
        Namespace::current()
    } else if let Some(name) = snapshot.attached.get(&from) {
        let mut containers = containers.iter();
        let container = containers.find(|container| container.name == *name);
        match container.and_then(|container| container.namespace.as_ref()) {
            Some(NetNamespace::Path(path)) => Namespace::open(path),
            _ => {
                let reason = format!("no packet was sent: {name} has no network namespace");
                return skipped(reason, "start the container");
            }
        }
    } else {
        let node = snapshot.local_node;
        return skipped(
            format!("no packet was sent: {from} is not on node {node}"),
            "run arpanet2 why on the node of the sender",
        );
    };
    let pinger = match namespace.and_then(|namespace| Pinger::new(&namespace)) {
        Ok(pinger) => pinger,
        Err(error) => {
            let reason = format!("no packet could be sent: {error}");
            return skipped(reason, "run the agent as root");
        }
    };
    if let Some(time) = ping(&pinger, to, 0).await {
        if ping(&pinger, to, LARGE_PING_BYTES).await.is_none() {
            return TraceStep::stops(
                TraceStage::Probe,
                format!("{to} replies to small packets, but full-size packets are lost"),
                "the path between the hosts has a smaller MTU than their links; the nodes adapt to it, so try again in a minute",
            );
        }
        let milliseconds = time.as_secs_f64() * 1_000.0;
        let mut finding = format!("{to} replied in {milliseconds:.2} ms");
        if is_blocked {
            finding.push_str(", although an earlier step fails");
        }
        return TraceStep::passes(TraceStage::Probe, finding);
    }
    let seconds = PING_TIMEOUT.as_secs() * 2;
    let hint = if is_blocked {
        "an earlier step explains it"
    } else {
        "all other steps pass: the receiver may ignore ICMP echo requests, or have stopped just now"
    };
    TraceStep::stops(
        TraceStage::Probe,
        format!("{to} did not reply within {seconds} s"),
        hint,
    )
}

async fn ping(pinger: &Pinger, to: Ipv4Addr, size: u16) -> Option<Duration> {
    for _ in 0..PING_COUNT {
        if let Some(time) = pinger.ping_with_size(to, size, PING_TIMEOUT).await {
            return Some(time);
        }
    }
    None
}
