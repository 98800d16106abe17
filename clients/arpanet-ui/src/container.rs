//! The parts of a container that the page shows.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::UNIX_EPOCH;

use arpanet_core::health::ContainerHealth;
use arpanet_core::runtime::{Container, ContainerState, EngineHealth};
use arpanet_core::{AppNet, Cluster, NodeAddr, label};
use serde::Serialize;

/// The page shows the effects of these labels instead.
const OWN_LABEL_PREFIX: &str = "arpanet.";

/// A container without its environment. It also lacks the arguments of commands, into which Compose copies variables.
#[derive(Debug, Serialize)]
pub(crate) struct ShownContainer {
    name: String,
    id: String,
    image: Option<String>,
    program: Option<String>,
    state: ContainerState,
    failure: Option<String>,
    engine_health: Option<EngineHealth>,
    /// In seconds since 1970.
    created: u64,
    addresses: Vec<Address>,
    service: Option<String>,
    checks: Vec<ShownCheck>,
    /// The ports of its own host.
    ports: Vec<String>,
    ingress: Vec<String>,
    /// The condition that its node had to meet.
    constraint: Option<String>,
    /// The reasons for which the cluster endpoint has chosen its node.
    placement: Option<String>,
    labels: BTreeMap<String, String>,
    problems: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Address {
    ip: Ipv4Addr,
    /// `None` for flat and plugin addresses.
    net: Option<AppNet>,
    names: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ShownCheck {
    probe: String,
    interval_s: f64,
    fall: u32,
}

impl ShownContainer {
    pub(crate) fn new(node: NodeAddr, container: &Container) -> Self {
        let spec = &container.spec;
        let addresses = Cluster::container_addresses(container).into_iter();
        let addresses = addresses.map(|address| (address.ip(), address.net()));
        let addresses = addresses.chain(spec.plugin.map(|block| (node.plugin(block), None)));
        let checks = spec.checks.iter().map(|check| ShownCheck {
            probe: without_arguments(&check.probe.to_string()),
            interval_s: check.interval().as_secs_f64(),
            fall: check.fall(),
        });
        let mut labels = spec.labels.clone();
        labels.retain(|name, _| !name.starts_with(OWN_LABEL_PREFIX));
        Self {
            name: container.name.to_string(),
            id: container.id.clone(),
            image: spec.image.clone(),
            program: spec.command.first().map(|first| without_arguments(first)),
            state: container.state,
            failure: container.failure.clone(),
            engine_health: container.health,
            created: container
                .created
                .duration_since(UNIX_EPOCH)
                .map_or(0, |it| it.as_secs()),
            addresses: Vec::from_iter(addresses.map(|(ip, net)| Address {
                ip,
                net,
                names: names(container, ip),
            })),
            service: spec
                .service
                .as_ref()
                .map(|service| service.name.to_string()),
            checks: checks.collect(),
            ports: to_texts(&spec.ports),
            ingress: to_texts(&spec.ingress),
            constraint: spec.labels.get(label::NODE).cloned(),
            placement: spec.labels.get(label::PLACEMENT).cloned(),
            labels,
            problems: container.problems.clone(),
        }
    }
}

/// Returns the DNS names of one address, without the name of the service.
fn names(container: &Container, ip: Ipv4Addr) -> Vec<String> {
    let exact = container.exact_names_by_ip.get(&ip).map(|it| to_texts(it));
    let names = exact.or_else(|| container.names_by_ip.get(&ip).map(|it| to_texts(it)));
    [names.unwrap_or_default(), to_texts(&container.spec.aliases)].concat()
}

pub(crate) fn hide_check_arguments(health: &mut ContainerHealth) {
    if let ContainerHealth::Failing { why } | ContainerHealth::Starting { why: Some(why) } = health
    {
        shorten_check_result(why);
    }
}

/// Removes the arguments from the result of a check, which has the form `PROBE: REASON`.
pub(crate) fn shorten_check_result(why: &mut String) {
    // A command can contain the separator, unlike a path.
    let parts = match why.split_once(':') {
        Some(("cmd", _)) => why.rsplit_once(": "),
        Some(("http", _)) => why.split_once(": "),
        _ => None,
    };
    if let Some((probe, reason)) = parts {
        *why = format!("{}: {reason}", without_arguments(probe));
    }
}

/// Removes the arguments of a check from the cause of a failed deploy. That text can end anywhere in the result of the check.
pub(crate) fn shorten_cause(cause: &mut String) {
    let separators = ["health check: ", "health check fails: "];
    let ends = separators.map(|text| Some(cause.find(text)? + text.len()));
    if let Some(start) = ends.into_iter().flatten().min() {
        let mut why = cause.split_off(start);
        if why.starts_with("cmd:") || !why.contains(": ") {
            why = without_arguments(&why);
        }
        shorten_check_result(&mut why);
        cause.push_str(&why);
    }
}

/// Shortens a command line to its program, and a path to the part before its query.
fn without_arguments(line: &str) -> String {
    match line.find([' ', '\t', '\n', '?', '=']) {
        Some(end) => format!("{} …", &line[..end]),
        None => line.to_owned(),
    }
}

fn to_texts(values: &[impl ToString]) -> Vec<String> {
    values.iter().map(ToString::to_string).collect()
}

#[test]
fn the_result_of_a_check_has_no_arguments() {
    let failing = |why: &str| ContainerHealth::Failing {
        why: why.to_owned(),
    };
    for (why, expected) in [
        (
            "http:/health?key=secret: status 404: gone",
            "http:/health …: status 404: gone",
        ),
        (
            "cmd:curl -H 'Key: secret' localhost: refused",
            "cmd:curl …: refused",
        ),
        ("drained", "drained"),
    ] {
        let mut health = failing(why);
        hide_check_arguments(&mut health);
        assert_eq!(health, failing(expected));
    }
}
