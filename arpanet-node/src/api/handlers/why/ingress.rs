//! Follows a client outside of the cluster through a public port to its instances.

use std::net::{IpAddr, Ipv4Addr};

use arpanet_client::Diagnosis;
use arpanet_core::cluster::NodeStatus;
use arpanet_core::discovery::MemberState;
use arpanet_core::ingress::{
    IngressInstance, IngressStatus, InstanceState, PublicPort, accepting_addresses,
};
use arpanet_core::why::{TraceStage, TraceStep};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_netlink::Namespace;
use itertools::Itertools;

use super::probe::Probe;
use super::target::{Port, Target};
use super::{ClusterState, PROBE_TIMEOUT, is_stopped};
use crate::host::underlay_addresses;

/// The sender that stands for any client.
pub(super) const OUTSIDE: &str = "outside";
const HOME_HINT: &str = "the label arpanet.home=NODE opens the ports of a service on another node, and arpanet.ingress=ports on all";
const MAX_LISTED_INSTANCES: usize = 5;

/// The node that a client connects to.
struct Entry {
    node: NodeStatus,
    ip: Ipv4Addr,
}

/// Returns `None` unless the sender is outside of the cluster, and the target is a port of a node.
pub(super) async fn diagnose(
    state: &ClusterState<'_>,
    from: &str,
    target: &Target<'_>,
) -> Result<Option<Diagnosis>> {
    // A container or a node can have this name.
    let is_any = from == OUTSIDE
        && state.node_named(from).is_none()
        && !state.instances.iter().any(|it| it.has_name(from));
    let client = from.parse().ok().filter(|ip| !state.uses(*ip));
    if !is_any && client.is_none() {
        return Ok(None);
    }
    let (Some(port), Some(entry)) = (target.port, find_entry(state, target.host).await?) else {
        let message = match target.port {
            Some(_) => format!("{} is not a node with an IPv4 address", target.host),
            None => "the target of an outside client must be a port of a node".to_owned(),
        };
        let error = Error::new(ErrorKind::InvalidInput, message)
            .with_hint("name one as in node1:8080, 0.1:53/udp or 192.168.8.120:8080");
        return if is_any { Err(error) } else { Ok(None) };
    };
    let public = match port {
        Port::Tcp(number) => PublicPort::tcp(number),
        Port::Udp(number) => PublicPort::udp(number),
    };
    let ports = [state.cluster.ingress(), state.cluster.published_ports()].concat();
    let ports = ports.into_iter().filter(|status| status.port == public);
    let rank = |it: &IngressStatus| it.home.map(|home| home != entry.node.address);
    let mut steps = match ports.min_by_key(rank) {
        Some(status) => trace(&entry, &status)?,
        None => vec![TraceStep::stops(
            TraceStage::Name,
            format!("no running container has the ingress port {public}"),
            "arpanet2 ingress lists the ports, of which those for UDP need /udp here; arpanet2 ps --cluster shows invalid labels",
        )],
    };
    if !is_stopped(&steps) {
        let probe = Probe {
            namespace: &Namespace::current()?,
            to: entry.ip,
            port: Some(port),
            service_port: None,
            is_in_cluster: false,
            is_blocked: false,
            // A refusal arrives after the second attempt.
            timeout: 2 * PROBE_TIMEOUT,
        };
        steps.extend(
            probe
                .test_port()
                .await
                .map(|step| explain(step, state, &entry)),
        );
    }
    let is_reachable = !is_stopped(&steps);
    Ok(Some(Diagnosis::new(
        client.unwrap_or(Ipv4Addr::UNSPECIFIED),
        Some(entry.ip),
        steps,
        is_reachable,
    )))
}

/// Finds a node by its name, its node address or an address of its host.
async fn find_entry(state: &ClusterState<'_>, host: &str) -> Result<Option<Entry>> {
    let own = underlay_addresses(&Namespace::current()?.netlink()?).await?;
    let named = host.parse::<NodeAddr>().ok().or(state.node_named(host));
    let literal = host.parse::<Ipv4Addr>().ok();
    for node in state.cluster.nodes().await? {
        let accepting = accepting_addresses(&node.labels).unwrap_or_default();
        let mut known = Vec::from_iter(node.endpoint.map(|it| it.ip().to_canonical()));
        if node.address == state.snapshot.local_node {
            known.extend(&own);
        }
        let labelled = accepting.iter().filter(|it| it.prefix_len() == 32);
        known.extend(labelled.map(|it| IpAddr::from(it.addr())));
        let ips = known.into_iter().filter_map(|ip| match ip {
            IpAddr::V4(ip) if named == Some(node.address) || literal == Some(ip) => Some(ip),
            _ => None,
        });
        if let Some(ip) = ips.min_by_key(|ip| !accepting.iter().any(|it| it.contains(ip))) {
            return Ok(Some(Entry { node, ip }));
        }
    }
    Ok(None)
}

/// Returns the steps up to the first one that stops.
fn trace(Entry { node, ip }: &Entry, status: &IngressStatus) -> Result<Vec<TraceStep>> {
    let (address, port, service) = (node.address, status.port, &status.service);
    let mut steps = vec![TraceStep::passes(
        TraceStage::Name,
        match status.home {
            Some(home) => format!("{service} publishes the port {port} on node {home}"),
            None => format!("the ingress port {port} belongs to {service}"),
        },
    )];
    let (name, mut problems) = (&node.name, status.problems.iter());
    let problem = problems.find(|it| it.node == address && it.container.is_none());
    let accepts = accepting_addresses(&node.labels)?;
    steps.push(match problem {
        _ if node.state == MemberState::Down => TraceStep::stops(
            TraceStage::Member,
            format!("{name} is down"),
            match status.home {
                Some(_) => HOME_HINT,
                None => "clients must use another node until it returns",
            },
        ),
        _ if status.home.is_some_and(|home| home != address) => TraceStep::stops(
            TraceStage::Rule,
            format!("{name} is not the home node of that port"),
            HOME_HINT,
        ),
        _ if status.home.is_none() && node.has_closed_ingress => TraceStep::stops(
            TraceStage::Rule,
            format!("{name} is drained, and has closed its ports of ingress"),
            format!("arpanet2 undrain {name} opens them"),
        ),
        _ if status.home.is_none() && !accepts.iter().any(|prefix| prefix.contains(ip)) => {
            TraceStep::stops(
                TraceStage::Rule,
                format!("the label arpanet.ingress of {name} excludes {ip}"),
                format!("arpanet2 label {name} arpanet.ingress- removes that limit"),
            )
        }
        Some(problem) => TraceStep::stops(TraceStage::Rule, &problem.message, &problem.hint),
        None => TraceStep::passes(
            TraceStage::Rule,
            format!("{name} forwards it from {ip}, and keeps the client's address"),
        ),
    });
    if !is_stopped(&steps) {
        steps.push(trace_instances(address, status));
    }
    Ok(steps)
}

fn trace_instances(entry: NodeAddr, status: &IngressStatus) -> TraceStep {
    let describe = |instances: &[&IngressInstance]| {
        let listed = instances.iter().take(MAX_LISTED_INSTANCES);
        let mut listed = listed.map(|it| {
            format!(
                "{} on node {} ({}, {})",
                it.container, it.node, it.address, it.state
            )
        });
        match instances.len().saturating_sub(MAX_LISTED_INSTANCES) {
            0 => listed.join(", "),
            more => format!("{}, and {more} more", listed.join(", ")),
        }
    };
    let all = Vec::from_iter(&status.instances);
    let rank = |it: &&IngressInstance| {
        let is_remote = status.prefers_local && it.node != entry;
        (it.state != InstanceState::Passing, is_remote)
    };
    let is_usable = |it: &&IngressInstance| {
        matches!(it.state, InstanceState::Passing | InstanceState::Starting)
            || (status.home.is_some()
                && matches!(it.state, InstanceState::Drained | InstanceState::Failing))
    };
    match &all.iter().copied().filter(is_usable).min_set_by_key(rank)[..] {
        [] if all
            .iter()
            .any(|instance| instance.state == InstanceState::Standby) =>
        {
            TraceStep::stops(
                TraceStage::Health,
                format!(
                    "clients are refused, because no instance is the only leader of its group: {}",
                    describe(&all)
                ),
                "arpanet2 status lists the role of each member",
            )
        }
        [] => TraceStep::stops(
            TraceStage::Health,
            format!(
                "clients are refused, because no instance is healthy: {}",
                describe(&all)
            ),
            "arpanet2 ps --cluster shows the failed checks, and arpanet2 undrain returns a node",
        ),
        chosen => TraceStep::passes(
            TraceStage::Health,
            format!("new connections go to {}", describe(chosen)),
        ),
    }
}

/// States where the probe came from, and replaces the hints for a direct connection.
fn explain(mut step: TraceStep, state: &ClusterState<'_>, entry: &Entry) -> TraceStep {
    step.finding.insert_str(0, "from this host, ");
    if entry.node.address == state.snapshot.local_node {
        step.finding
            .push_str("; run this on another node to test the firewall, too");
    }
    if is_stopped(std::slice::from_ref(&step)) {
        step.hint = Some(
            "the instances must listen on their port at 0.0.0.0, the node needs a version with ingress, and its firewall must forward packets to arpanet0".to_owned(),
        );
    }
    step
}
