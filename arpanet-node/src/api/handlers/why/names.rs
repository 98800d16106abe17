//! Resolves the name of a receiver as its sender does, and explains the result by the catalog.

use std::net::{IpAddr, Ipv4Addr};

use arpanet_core::discovery::{Health, Instance, MemberState, NameForm};
use arpanet_core::leadership::{GroupMember, Leadership};
use arpanet_core::why::{self, StepOutcome, TraceStage, TraceStep};
use arpanet_core::{AppNet, NodeAddr};
use itertools::Itertools;
use tokio::time::timeout;

use super::ClusterState;
use super::sender::Sender;
use super::stub_resolver::{self, Lookup, QUERY_TIMEOUT};
use crate::dns::ClusterDns;

/// A name, and what the cluster has under it.
pub(super) struct TargetName<'a> {
    state: &'a ClusterState<'a>,
    text: &'a str,
    /// The name without tag, network and domain.
    short: &'a str,
    /// Instances of any health and network.
    pub(super) instances: Vec<Instance>,
    node: Option<NodeAddr>,
    form: NameForm,
    /// The sender's network from which DNS answers.
    network: Option<AppNet>,
    /// The addresses that have the name in the sender's other networks.
    shadowed: Vec<Ipv4Addr>,
}

impl<'a> TargetName<'a> {
    pub(super) fn new(state: &'a ClusterState<'a>, text: &'a str) -> Self {
        let name = text.trim_end_matches('.');
        let domain = state.cluster.domain().trim_matches('.');
        let in_zone = |zone: &str| strip_domain(name, &format!("{zone}.{domain}"));
        let mut instances = state.instances.clone();
        let mut short = name;
        if let Some(service) = in_zone("service") {
            let tag;
            (tag, short) = service.rsplit_once('.').unwrap_or(("", service));
            let has_tag = |one: &Instance| {
                tag.is_empty()
                    || one
                        .tags
                        .iter()
                        .any(|own| tag.eq_ignore_ascii_case(own.as_str()))
            };
            instances.retain(|one| one.is_service() && has_tag(one));
        } else if !instances.iter().any(|one| one.has_name(name)) {
            for network in state.cluster.networks() {
                if let Some(container) = strip_domain(name, &network.name) {
                    short = container;
                    instances.retain(|one| !one.is_service() && one.net == Some(network.net));
                    break;
                }
            }
        }
        instances.retain(|one| one.has_name(short));
        Self {
            state,
            text,
            short,
            instances,
            node: state.node_named(in_zone("node").unwrap_or(name)),
            form: in_zone("service").map_or(NameForm::Bare, |_| NameForm::Service),
            network: None,
            shadowed: Vec::new(),
        }
    }

    /// Keeps only the instances in the first of the sender's networks that has the name, if there is one.
    fn select_network(&mut self, sender: &Sender, dns: &ClusterDns) {
        let mut networks = Vec::from_iter(self.networks_of(sender));
        let is_in_networks = |one: &Instance| one.net.is_some_and(|net| networks.contains(&net));
        // A tag can exclude all of them.
        if !self.instances.iter().any(is_in_networks) {
            return;
        }
        let plumbing = self.state.cluster.plumbing();
        plumbing.sort_for_lookups(&mut networks, &sender.network_order);
        // A name such as `web.shop` selects its network by itself.
        let name = match self.form {
            NameForm::Bare => self.text.trim_end_matches('.'),
            _ => self.short,
        };
        let server = dns.server();
        self.network = server.and_then(|it| it.network_of_name(name, self.form, &networks));
        if self.network.is_some() {
            let others = self.instances.extract_if(.., |one| one.net != self.network);
            let others = others.filter(|one| one.net.is_some_and(|net| networks.contains(&net)));
            self.shadowed = others.map(|one| one.ip).unique().collect();
        }
    }

    /// Explains why the sender does not get the addresses in its other networks.
    fn explain_order(&self) -> Option<TraceStep> {
        let net = self.network.filter(|_| !self.shadowed.is_empty())?;
        let mut networks = self.state.cluster.networks().into_iter();
        let network = networks.find(|network| network.net == net);
        let finding = format!(
            "{} is the sender's first network with the name {}, so DNS omits {} of its other networks",
            network.map_or_else(|| net.to_string(), |network| network.name),
            self.short,
            self.shadowed.iter().join(", ")
        );
        Some(TraceStep::passes(TraceStage::Name, finding))
    }

    /// Returns the steps of the lookup, and the addresses that the sender gets.
    pub(super) async fn resolve(
        &mut self,
        sender: &Sender,
        dns: &ClusterDns,
    ) -> (Vec<TraceStep>, Vec<Ipv4Addr>) {
        self.select_network(sender, dns);
        let mut lookup = None;
        if let (Some(namespace), Some(root)) = (&sender.namespace, &sender.root) {
            lookup = stub_resolver::look_up(namespace, root, self.text).await;
        }
        let lookup = match lookup {
            Some(lookup) => lookup,
            None => self.predict(sender, dns).await,
        };
        if let Lookup::Dns(ips) = &lookup
            && let Some(step) = self.explain_leader(sender, ips)
        {
            return (
                Vec::from_iter(self.explain_order().into_iter().chain([step])),
                ips.clone(),
            );
        }
        match lookup {
            Lookup::HostsFile(ips) => {
                let finding = format!("/etc/hosts of the sender has {}", ips.iter().join(", "));
                (vec![TraceStep::passes(TraceStage::Name, finding)], ips)
            }
            Lookup::Dns(ips) if !ips.is_empty() => {
                let ips: Vec<_> = ips.into_iter().sorted().dedup().collect();
                (self.explain_addresses(&ips), ips)
            }
            Lookup::Dns(_) => (self.explain_failure(sender, None), Vec::new()),
            Lookup::Failed(cause) => (self.explain_failure(sender, Some(cause)), Vec::new()),
        }
    }

    /// Explains the addresses of a name that belongs to a group in the sender's network, unless something else has decided them.
    fn explain_leader(&self, sender: &Sender, ips: &[Ipv4Addr]) -> Option<TraceStep> {
        let net = self.network.or_else(|| self.networks_of(sender).next())?;
        let ip_of = |member: &GroupMember| {
            let mut addresses = member.addresses.iter();
            addresses
                .find(|addr| addr.net() == Some(net))
                .map(|addr| addr.ip())
        };
        let group = self.state.cluster.groups().into_iter().find(|group| {
            let name = self.short.split('.').next().unwrap_or_default();
            group.host_name().eq_ignore_ascii_case(name)
                && (group.members.iter().filter_map(ip_of))
                    .any(|ip| self.instances.iter().any(|one| one.ip == ip))
        })?;
        let (name, describe) = (group.name(), |member: &GroupMember| {
            format!("{} on node {}", member.container, member.node)
        });
        let finding = match (group.leadership(), ips) {
            (Leadership::One(leader), [ip]) if ip_of(leader) == Some(*ip) => {
                let leader = describe(leader);
                let finding = format!("DNS returns {ip}, because {leader} leads the group {name}");
                return Some(TraceStep::passes(TraceStage::Name, finding));
            }
            (Leadership::None, []) => {
                format!("no member of the group {name} passes its leader check")
            }
            (Leadership::Several(all), []) => {
                let all = all.into_iter().map(describe).join(" and ");
                format!(
                    "{all} pass the leader check of the group {name}, so DNS returns none of them"
                )
            }
            _ => return None,
        };
        let hint = "arpanet2 status lists the role of each member, and arpanet2 logs CONTAINER shows its election";
        Some(TraceStep::stops(TraceStage::Health, finding, hint))
    }

    /// Resolves the name for a host, or for a container whose resolver is out of reach.
    async fn predict(&self, sender: &Sender, dns: &ClusterDns) -> Lookup {
        let is_in_network = self.networks_of(sender).next().is_some();
        if self.network.is_some() || (is_in_network && !self.instances.is_empty()) {
            return Lookup::Dns(Vec::from_iter(self.trace(sender).1));
        }
        let mut ips = dns.resolve(self.text).await.unwrap_or_default();
        if ips.is_empty() && self.instances.is_empty() {
            let known = self.node.map(NodeAddr::overlay);
            ips = match known.or(self.local_container()) {
                Some(ip) => vec![ip],
                None => resolve_on_host(self.text).await,
            };
        }
        Lookup::Dns(ips)
    }

    fn networks_of(&self, sender: &Sender) -> impl Iterator<Item = AppNet> {
        let addresses = sender.addresses.iter();
        addresses.filter_map(|ip| self.state.network_of(*ip))
    }

    fn trace(&self, sender: &Sender) -> (Vec<TraceStep>, Option<Ipv4Addr>) {
        let network = self.network.or_else(|| self.networks_of(sender).next());
        why::trace_name(self.short, network, &self.instances)
    }

    fn local_container(&self) -> Option<Ipv4Addr> {
        let mut attached = self.state.snapshot.attached.iter();
        Some(*attached.find(|(_, name)| name.as_str() == self.text)?.0)
    }

    fn explain_addresses(&self, ips: &[Ipv4Addr]) -> Vec<TraceStep> {
        let mut finding = format!("DNS returns {}", ips.iter().join(", "));
        let instances = self.instances.iter();
        if !instances.clone().any(|one| ips.contains(&one.ip)) {
            return vec![TraceStep::passes(TraceStage::Name, finding)];
        }
        let excluded = instances
            .clone()
            .filter(|one| one.health != Health::Passing && !ips.contains(&one.ip))
            .map(|one| match self.is_drained(one) {
                true => format!("{} on node {} is drained", one.ip, one.node),
                false => format!("{} on node {} is {}", one.ip, one.node, one.health),
            })
            .unique()
            .join(", ");
        if !excluded.is_empty() {
            finding = format!("{finding}; excluded: {excluded}");
        }
        let registered = instances.map(|one| one.ip).unique().join(", ");
        let mut steps = Vec::from_iter(self.explain_order());
        steps.extend([
            TraceStep::passes(
                TraceStage::Name,
                format!("{} is registered at {registered}", self.short),
            ),
            TraceStep::passes(TraceStage::Health, finding),
        ]);
        steps
    }

    /// Explains a lookup without addresses. `cause` is the failure of the DNS servers, if any.
    fn explain_failure(&self, sender: &Sender, cause: Option<String>) -> Vec<TraceStep> {
        let (mut steps, expected) = self.trace(sender);
        let text = self.text;
        let missing = cause.clone();
        let missing = missing.unwrap_or_else(|| format!("DNS has no IPv4 address for {text}"));
        let stops = |finding, hint: &str| vec![TraceStep::stops(TraceStage::Name, finding, hint)];
        if expected.is_some() {
            steps.retain(|step| step.stage == TraceStage::Name);
            steps.extend(stops(
                format!("the sender does not get that address: {missing}"),
                "a container resolves names of the cluster only in an arpanet network, and with labels only without its own --dns; see its /etc/resolv.conf",
            ));
        } else if !self.instances.is_empty() {
            self.explain_drain(&mut steps);
        } else if self.network.is_some() {
            steps = stops(
                format!("no container with the name {text} runs in that network"),
                "start one, or remove the stopped ones; docker ps --all lists them",
            );
        } else if let Some(node) = self.node {
            steps = match self.state.snapshot.members.get(&node) {
                None | Some(MemberState::Down) => stops(
                    format!("node {node} is down or stopped, so DNS omits its name"),
                    "bring that node back; arpanet2 status shows its problem",
                ),
                Some(_) => stops(
                    format!("{missing}, although that node is up"),
                    "use the address of the node; arpanet2 nodes lists it",
                ),
            };
        } else if let Some(ip) = self.local_container() {
            steps = stops(
                format!("{missing}: the container with that name has only the address {ip}"),
                "use the address, or give the container a service name",
            );
        } else if self.short.contains('.') {
            steps = stops(
                missing,
                "check the spelling; names outside of the cluster need the DNS servers of the host",
            );
        } else if let Some(step) = steps.last_mut() {
            step.finding = format!("no instance is registered as {text}");
            step.finding
                .extend(cause.map(|cause| format!(", and {cause}")));
        }
        steps.splice(..0, self.explain_order());
        steps
    }

    fn is_drained(&self, instance: &Instance) -> bool {
        instance.health == Health::Critical && self.state.cluster.is_drained(instance.node)
    }

    /// Corrects the step that takes drained instances for unhealthy ones.
    fn explain_drain(&self, steps: &mut [TraceStep]) {
        let drained = self.instances.iter().filter(|one| self.is_drained(one));
        let Some(step) = steps
            .last_mut()
            .filter(|step| step.stage == TraceStage::Health && step.outcome == StepOutcome::Stops)
        else {
            return;
        };
        for node in drained.map(|one| one.node) {
            let [critical, drained] =
                ["critical", "drained"].map(|health| format!("on node {node} is {health}"));
            step.finding = step.finding.replace(&critical, &drained);
            step.hint = Some(format!("to end the drain, run: arpanet2 undrain {node}"));
        }
    }
}

/// Removes a domain from the end of a name, regardless of case.
fn strip_domain<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    let (start, end) = name.split_at_checked(name.len().checked_sub(domain.len())?)?;
    start
        .strip_suffix('.')
        .filter(|_| end.eq_ignore_ascii_case(domain))
}

async fn resolve_on_host(name: &str) -> Vec<Ipv4Addr> {
    let Ok(Ok(addresses)) = timeout(QUERY_TIMEOUT, tokio::net::lookup_host((name, 0))).await else {
        return Vec::new();
    };
    addresses
        .filter_map(|address| match address.ip() {
            IpAddr::V4(ip) => Some(ip),
            IpAddr::V6(_) => None,
        })
        .collect()
}
