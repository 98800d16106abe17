//! Published ports open on the home node, wherever their container runs.
//!
//! This file reads a request. [`publication`] decides what the engine binds and what the home node forwards, [`start`] finds conflicts,
//! and [`display`] adds the forwarded ports to lists and inspections.

pub(super) mod display;
pub(super) mod publication;
pub(crate) mod start;

use std::collections::BTreeMap;

use arpanet_core::ingress::{HomePorts, IngressPort, PublicPort};
use arpanet_core::label::{self, ALL_PUBLISHED_PORTS, LabelConfig};
use arpanet_core::runtime::PublishedPort;
use serde_json::{Value, json};

use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::labels;

/// An item of `PortBindings`.
#[derive(Debug, Clone)]
pub(super) struct Binding {
    /// The port in the container, such as `80/tcp`.
    key: String,
    value: Value,
}

impl Binding {
    fn all(host_config: &Value) -> Vec<Self> {
        let mut all = Vec::new();
        for (key, values) in host_config.field("PortBindings").entries() {
            all.extend(values.items().iter().map(|value| Self {
                key: key.clone(),
                value: value.clone(),
            }));
        }
        all
    }

    fn host_ip(&self) -> &str {
        self.value.field("HostIp").text()
    }

    fn host_port(&self) -> &str {
        self.value.field("HostPort").text()
    }

    fn is_random(&self) -> bool {
        ["", "0"].contains(&self.host_port())
    }

    /// Returns `None` for a random port, a range and an unknown protocol.
    fn fixed(&self) -> Option<PublishedPort> {
        self.with_number(self.host_port())
    }

    fn with_number(&self, number: &str) -> Option<PublishedPort> {
        let text = match self.host_ip() {
            "" => format!("{number}:{}", self.key),
            ip => format!("[{ip}]:{number}:{}", self.key),
        };
        text.parse().ok()
    }

    /// Returns what keeps a node from forwarding this port.
    fn engine_feature(&self) -> Option<String> {
        let number = if self.is_random() {
            "1"
        } else {
            self.host_port()
        };
        match self.with_number(number) {
            Some(port) if HomePorts::supports(port.host_ip()) => None,
            Some(_) => Some(format!("at the address {}", self.host_ip())),
            None if self.host_port().contains('-') => Some("from a range".to_owned()),
            None => Some(format!("as {}", self.key)),
        }
    }
}

/// The ports in the request for a container.
#[derive(Debug, Default)]
pub(crate) struct RequestedPorts {
    bindings: Vec<Binding>,
    /// Whether it has `-P`.
    publishes_all: bool,
    /// The ports that its label lists.
    ingress: Vec<IngressPort>,
    /// Whether its label stands for its published ports.
    has_ingress_for_all: bool,
}

impl RequestedPorts {
    /// # Errors
    /// 400 for an invalid label.
    pub(super) fn parse(body: &Value) -> ApiResult<Self> {
        let (host, all_labels) = (body.field("HostConfig"), body.field("Labels"));
        let is_short = |item: &&str| item.eq_ignore_ascii_case(ALL_PUBLISHED_PORTS);
        let text = all_labels[label::INGRESS].text();
        let short = text.split([',', ' ', '"', '\'']).find(is_short);
        let mut listed = all_labels.clone();
        if let Some(short) = short {
            listed[label::INGRESS] = text.replace(short, "").into();
        }
        listed.object_mut().remove(label::PUBLISHED);
        let config = parse_labels(&listed);
        if let Some(problem) = config.problems.into_iter().next() {
            return Err(ApiError::invalid(problem));
        }
        let ports = Self {
            bindings: Binding::all(host),
            publishes_all: host.field("PublishAllPorts") == true,
            ingress: config.ingress,
            has_ingress_for_all: short.is_some() && !labels::is_one_off(all_labels),
        };
        let public = ports.bindings.iter().filter(|it| ports.is_for_ingress(it));
        match public.count() {
            count if ports.has_ingress_for_all && !(1..=HomePorts::MAX_PORTS).contains(&count) => {
                let (name, limit) = (label::INGRESS, HomePorts::MAX_PORTS);
                let message = format!(
                    "{name}={ALL_PUBLISHED_PORTS} needs 1 to {limit} published ports without an address, and the container has {count}"
                );
                Err(ApiError::invalid(message)
                    .with_hint(format!("list the ports, as in {name}=8080:80")))
            }
            _ => Ok(ports),
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.bindings.is_empty() && !self.publishes_all
    }

    /// Whether ingress serves a binding. One at an address would become public.
    fn is_for_ingress(&self, binding: &Binding) -> bool {
        let is_listed = |port: PublicPort| self.ingress.iter().any(|it| it.public() == port);
        let is_everywhere = ["", "0.0.0.0", "::"].contains(&binding.host_ip());
        let fixed = binding.fixed().map(|it| it.public());
        let is_possible = fixed.is_some() || binding.engine_feature().is_none();
        is_everywhere && (fixed.is_some_and(is_listed) || (self.has_ingress_for_all && is_possible))
    }
}

/// Reads the labels that define the public ports of a container.
fn parse_labels(all: &Value) -> LabelConfig {
    let names = [label::INGRESS, label::PUBLISHED, labels::ONE_OFF];
    let found = names.map(|name| Some((name, all[name].as_str().filter(|it| !it.is_empty())?)));
    let found = found.into_iter().flatten();
    let found = found.map(|(name, value)| (name.to_owned(), value.to_owned()));
    label::parse(&BTreeMap::from_iter(found), None)
}

/// Whether a listed or inspected container gets an address in the cluster. `settings` has its labels.
pub(crate) fn has_address(context: &Context, container: &Value, settings: &Value) -> bool {
    let mut networks = container["NetworkSettings"]["Networks"].entries();
    networks.any(|it| context.cluster.engine_network(it.0).is_some())
        || labels::requests_address(settings)
}

/// Returns the ports of a container on its home node.
pub(crate) fn home_ports(all_labels: &Value) -> Option<HomePorts> {
    all_labels[label::PUBLISHED].as_str()?.parse().ok()
}

/// Returns the ports that an inspected container of this node has after a move, or a clause about one that only its engine can bind.
pub(crate) fn forwarded_ports(
    context: &Context,
    inspected: &Value,
) -> Result<Option<HomePorts>, String> {
    let host = &inspected["HostConfig"];
    let published = home_ports(&inspected["Config"]["Labels"]);
    let mut all = published
        .unwrap_or_else(|| HomePorts::new(context.local.node, Vec::new(), Default::default()));
    let mut networks = inspected["NetworkSettings"]["Networks"].entries();
    let is_reachable = networks.any(|it| {
        context
            .cluster
            .engine_network(it.0)
            .is_some_and(|it| !it.settings.internal)
    });
    let refusal = |feature: &str| format!("it publishes a port {feature}");
    if host["PublishAllPorts"] == true {
        return Err(refusal("with -P"));
    }
    for binding in Binding::all(host) {
        if let Some(feature) = binding.engine_feature() {
            return Err(refusal(&feature));
        } else if !is_reachable {
            return Err(refusal("without a cluster network"));
        }
        let assigned = inspected["NetworkSettings"]["Ports"][&binding.key][0]["HostPort"].text();
        let port = binding.fixed().or_else(|| binding.with_number(assigned));
        let port = port.ok_or_else(|| refusal("that has no number while it is stopped"))?;
        all.ports.retain(|it| *it != port);
        all.ports.push(port);
    }
    all.bound.clear();
    match json!(all).to_string().parse::<HomePorts>() {
        Ok(all) => Ok(Some(all).filter(|it| !it.ports.is_empty())),
        Err(_) => Err(refusal("at several addresses, or beside too many others")),
    }
}
