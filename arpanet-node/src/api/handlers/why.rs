//! Explains why a connection works or fails.
//!
//! A real lookup and real packets on the sender's host decide the result. The knowledge of that node explains it.

mod ingress;
mod names;
mod probe;
mod remote;
mod sender;
mod stub_resolver;
mod target;
mod url;

use std::net::Ipv4Addr;
use std::time::Duration;

use arpanet_client::{Diagnosis, WhyQuery};
use arpanet_core::discovery::{Instance, MemberState};
use arpanet_core::roster::Roster;
use arpanet_core::why::{self, NetworkSnapshot, StepOutcome, TraceStage, TraceStep};
use arpanet_core::{AppNet, Cluster, Error, NodeAddr, Result, SystemSubnet};
use axum::Json;
use axum::extract::{Query, State};
use futures_util::future::join_all;
use itertools::Itertools;

use self::names::TargetName;
use self::probe::Probe;
pub(crate) use self::remote::serve_diagnoses;
use self::sender::{Sender, parse_address};
use self::target::{Port, Target, reject_ipv6};
use crate::api::error::ApiResult;
use crate::backends::address_families::FamilyTable;
use crate::parts::NodeParts;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit for a node that is known to be down. Its containers can still respond while only its agent is stopped.
const DOWN_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Limits the addresses of a name that are tested.
const MAX_ADDRESSES: usize = 32;

/// The nodes that can run a diagnosis.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Cluster,
    /// Another node has requested it, so this one must not pass it on.
    Node,
}

pub(crate) async fn diagnose_path(
    State(parts): State<NodeParts>,
    Query(query): Query<WhyQuery>,
) -> ApiResult<Diagnosis> {
    Ok(Json(diagnose(&parts, &query, Scope::Cluster).await?))
}

async fn diagnose(parts: &NodeParts, query: &WhyQuery, scope: Scope) -> Result<Diagnosis> {
    reject_ipv6(&query.from)?;
    if let Some(diagnosis) = url::diagnose(parts, &query.from, &query.to).await? {
        return Ok(diagnosis);
    }
    let target = Target::parse(&query.to)?;
    let cluster = &parts.cluster;
    let mut families = parts.family_table().await;
    if let Some(table) = families.as_mut().filter(|table| table.is_mixed()) {
        for (node, peers) in cluster.relayed_nodes_of_all().await {
            table
                .relayed_pairs
                .extend(peers.into_keys().map(|peer| (node, peer)));
        }
    }
    let mut state = ClusterState {
        cluster,
        snapshot: cluster.network_snapshot().await?,
        instances: [cluster.instances().await?, cluster.plumbing().group_names()].concat(),
        roster: cluster.discovery().roster().await?,
        families,
        remote_error: None,
    };
    if let Some(diagnosis) = ingress::diagnose(&state, &query.from, &target).await? {
        return Ok(diagnosis);
    }
    let sender = Sender::find(&state, &query.from).await?;
    let from = first_address(&sender);
    let is_remote = |node: &NodeAddr| {
        scope == Scope::Cluster && sender.namespace.is_none() && *node != cluster.local_node()
    };
    if let Some(node) = state.node_of(from).filter(is_remote) {
        let (from, to) = (from.to_string(), query.to.clone());
        match remote::request(parts, node, &WhyQuery::new(from, to)).await {
            Ok(diagnosis) => return Ok(diagnosis),
            Err(error) => state.remote_error = Some((node, error)),
        }
    }
    let mut name = TargetName::new(&state, target.host);
    let (mut steps, addresses) = match parse_address(target.host) {
        Some(ip) => (Vec::new(), vec![ip]),
        None => name.resolve(&sender, &parts.dns).await,
    };
    let paths = addresses.iter().take(MAX_ADDRESSES).map(|to| {
        let mut services = name.instances.iter().filter(|one| one.is_service());
        let service = services.find(|one| one.ip == *to && one.port != 0);
        state.follow(&sender, *to, target.port, service.map(|one| one.port))
    });
    let paths = join_all(paths).await;
    steps.extend(summarize(&paths, addresses.len()));
    // A client can get any of the addresses, so a failing one is shown.
    if let Some(mut path) = paths.into_iter().min_by_key(|path| path.is_reachable) {
        path.steps.splice(..0, steps);
        return Ok(path);
    }
    // DNS excludes the instances of unreachable nodes.
    let receivers = name.instances.iter().map(|instance| instance.node);
    let receivers: Vec<_> = receivers.sorted().dedup().collect();
    explain_mismatch(&mut steps, state.mismatch(from, &receivers));
    Ok(Diagnosis::new(from, None, steps, false))
}

/// Counts the addresses of a name that work, if there are several and packets were sent.
fn summarize(paths: &[Diagnosis], total: usize) -> Option<TraceStep> {
    let working = paths.iter().filter(|path| path.is_reachable).count();
    let is_tested =
        |step: &TraceStep| step.stage == TraceStage::Probe && step.outcome != StepOutcome::Unknown;
    (total > 1 && paths[0].steps.iter().any(is_tested)).then(|| {
        let (count, tested) = (
            paths.len(),
            if paths.len() < total { " tested" } else { "" },
        );
        let example = if working < count {
            "one that fails"
        } else {
            "the first"
        };
        let finding =
            format!("{working} of {count}{tested} addresses work; the next steps follow {example}");
        TraceStep::passes(TraceStage::Name, finding)
    })
}

fn first_address(sender: &Sender) -> Ipv4Addr {
    let first = sender.addresses.first();
    first.copied().unwrap_or(Ipv4Addr::UNSPECIFIED)
}

fn is_stopped(steps: &[TraceStep]) -> bool {
    steps.iter().any(|step| step.outcome == StepOutcome::Stops)
}

/// The knowledge of this node at the time of a query.
struct ClusterState<'a> {
    cluster: &'a Cluster,
    snapshot: NetworkSnapshot,
    instances: Vec<Instance>,
    roster: Roster,
    families: Option<FamilyTable>,
    /// The node of the sender, and why it has not run the diagnosis.
    remote_error: Option<(NodeAddr, Error)>,
}

impl ClusterState<'_> {
    /// Traces and tests the path to one address.
    async fn follow(
        &self,
        sender: &Sender,
        to: Ipv4Addr,
        port: Option<Port>,
        service_port: Option<u16>,
    ) -> Diagnosis {
        let source = sender.source_for(to);
        let overlay_source = source.filter(|ip| sender.addresses.contains(ip));
        let is_in_cluster = self.uses(to)
            || (overlay_source.is_some() && arpanet_core::addr::OVERLAY.contains(&to));
        let from = match is_in_cluster {
            true => overlay_source
                .or_else(|| {
                    let shares_network =
                        |ip: &Ipv4Addr| self.network_of(*ip).is_some_and(|net| net.contains(to));
                    sender.addresses.iter().copied().find(shares_network)
                })
                .or(sender.addresses.first().copied())
                .or(source),
            false => source,
        };
        let from = from.unwrap_or_else(|| first_address(sender));
        let mut steps = match (is_in_cluster, source) {
            (true, _) if sender.addresses.is_empty() => vec![TraceStep::stops(
                TraceStage::Attachment,
                format!("{to} belongs to the cluster, and the sender has no address in it"),
                "arpanet2 networks lists the networks, and docker network connect adds a container to one",
            )],
            (true, _) => why::trace_packet(&self.snapshot, from, to),
            (false, None) if sender.namespace.is_some() => vec![TraceStep::stops(
                TraceStage::Rule,
                format!("{to} is outside of the cluster, and the sender has no route to it"),
                "a container needs a default route, which internal networks and the process runtime do not provide",
            )],
            (false, _) => vec![TraceStep::passes(
                TraceStage::Claim,
                format!("{to} is outside of the cluster, so the ordinary routes apply"),
            )],
        };
        let receiver = self.node_of(to).filter(|_| is_in_cluster);
        explain_mismatch(&mut steps, self.mismatch(from, receiver.as_slice()));
        let is_blocked = is_stopped(&steps);
        let is_reachable = if let Some(namespace) = &sender.namespace {
            let is_down = receiver.is_some_and(|node| {
                matches!(
                    self.snapshot.members.get(&node),
                    None | Some(MemberState::Down)
                )
            });
            let probe = Probe {
                namespace,
                to,
                port,
                service_port,
                is_in_cluster,
                is_blocked,
                timeout: if is_down {
                    DOWN_PROBE_TIMEOUT
                } else {
                    PROBE_TIMEOUT
                },
            };
            let results = probe.run().await;
            let is_reachable = !is_stopped(&results);
            steps.extend(results);
            is_reachable
        } else {
            steps.push(self.explain_missing_probe(from));
            false
        };
        Diagnosis::new(from, Some(to), steps, is_reachable)
    }

    fn explain_missing_probe(&self, from: Ipv4Addr) -> TraceStep {
        let local_node = self.snapshot.local_node;
        let (reason, hint) = match &self.remote_error {
            Some((node, error)) => (
                format!("node {node} has not run the test: {error}"),
                format!("run the same command on node {node}"),
            ),
            None => (
                format!("{from} is not node {local_node} or one of its running containers"),
                "name a container or a node as the sender".to_owned(),
            ),
        };
        TraceStep::unknown(
            TraceStage::Probe,
            format!("no packet was sent: {reason}"),
            hint,
        )
    }

    /// Whether the cluster uses an address. The other parts of 10.0.0.0/8 can belong to the hosts' own network.
    fn uses(&self, ip: Ipv4Addr) -> bool {
        match NodeAddr::owner_of(ip) {
            Some((node, SystemSubnet::Plugin(_))) => {
                self.roster.holder(node).is_some()
                    && self.instances.iter().any(|instance| instance.ip == ip)
            }
            Some(_) => true,
            None => {
                let claims = &self.snapshot.claims;
                let of_containers = claims.values().filter_map(|claim| claim.net());
                let mut networks = of_containers.chain(self.cluster.plumbing().network_subnets());
                claims.contains_key(&ip) || networks.any(|net| net.contains(ip))
            }
        }
    }

    fn node_of(&self, ip: Ipv4Addr) -> Option<NodeAddr> {
        let owner = NodeAddr::owner_of(ip).map(|(node, _)| node);
        owner.or_else(|| Some(self.snapshot.claims.get(&ip)?.node))
    }

    /// Finds a node, also a stopped one.
    fn node_named(&self, name: &str) -> Option<NodeAddr> {
        let mut holders = self.roster.holders();
        let holder = holders.find(|holder| holder.name.as_str().eq_ignore_ascii_case(name));
        Some(holder?.node)
    }

    fn network_of(&self, ip: Ipv4Addr) -> Option<AppNet> {
        self.snapshot.claims.get(&ip)?.net()
    }

    fn mismatch(&self, from: Ipv4Addr, receivers: &[NodeAddr]) -> Option<Error> {
        self.families
            .as_ref()?
            .mismatch(self.node_of(from)?, receivers)
    }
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
