//! Adds the ports that nodes forward to the lists and inspections of engines.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use arpanet_core::NodeAddr;
use arpanet_core::ingress::{IngressPort, PublicPort};
use serde_json::{Value, json};

use crate::docker::{Container, Json, Status};
use crate::transport::{Filters, Site};

/// A view that adds the forwarded ports to listed and inspected containers.
#[derive(Debug)]
pub(crate) struct PortDisplay<'a> {
    site: &'a Site,
    /// The ports that a container requests but does not get, because another service has them, or their home node
    /// was removed. Each entry has the container's node and name.
    lost: BTreeSet<(NodeAddr, String, PublicPort)>,
}

const fn protocol(port: IngressPort) -> &'static str {
    if port.public().is_udp() { "udp" } else { "tcp" }
}

impl<'a> PortDisplay<'a> {
    pub(crate) fn new(site: &'a Site) -> Self {
        let mut lost = BTreeSet::new();
        let (ingress, nodes) = (site.cluster.ingress(), site.nodes());
        let published = site.cluster.published_ports();
        for status in &published {
            if status.home.is_some_and(|home| !nodes.has(home))
                && ingress.iter().all(|other| other.port != status.port)
            {
                lost.extend(
                    status
                        .instances
                        .iter()
                        .map(|own| (own.node, own.container.to_string(), status.port)),
                );
            }
        }
        for status in [ingress, published].concat() {
            for problem in status.problems {
                if let Some(container) = problem.container {
                    lost.insert((problem.node, container.to_string(), status.port));
                }
            }
        }
        Self { site, lost }
    }

    /// Returns each address of each forwarded port of a running container.
    fn forwarded(&self, node: NodeAddr, container: &Container) -> Vec<(String, IngressPort)> {
        let (config, mut ports) = (container.labels().public_ports(), Vec::new());
        if ![Status::Running, Status::Paused].contains(&container.status()) {
            return ports;
        }
        if let Some(all) = &config.published {
            let ports_to_forward = all.ports.iter();
            for port in ports_to_forward.filter(|port| !all.bound.contains(&port.public())) {
                let forwarded = IngressPort::from(*port);
                match port.host_ip() {
                    Some(ip) => ports.push((ip.to_string(), forwarded)),
                    None => ports.extend(["0.0.0.0", "::"].map(|ip| (ip.to_owned(), forwarded))),
                }
            }
        }
        let has_address = !config.ingress.is_empty() && self.site.gives_address(container);
        for port in config.ingress.into_iter().filter(|_| has_address) {
            let everywhere = ("0.0.0.0".to_owned(), port);
            ports.extend((!ports.contains(&everywhere)).then_some(everywhere));
        }
        let name = container.name();
        ports.retain(|(_, port)| !self.lost.contains(&(node, name.to_string(), port.public())));
        ports
    }

    pub(crate) fn add_to_listed(&self, node: NodeAddr, container: &mut Container) {
        for (ip, port) in self.forwarded(node, container) {
            let (public, private) = (port.public().number(), port.container_port());
            let mut listed = container.json.field_mut("Ports").take().into_items();
            listed.retain(|entry| {
                entry["PrivatePort"] != private
                    || entry["Type"] != protocol(port)
                    || !entry["PublicPort"].is_null()
            });
            listed.push(json!({"IP": ip, "PrivatePort": private, "PublicPort": public, "Type": protocol(port)}));
            container.json["Ports"] = listed.into();
        }
    }

    pub(crate) fn add_to_inspected(
        &self,
        node: NodeAddr,
        container: &Container,
        shown: &mut Value,
    ) {
        for (ip, port) in self.forwarded(node, container) {
            let key = format!("{}/{}", port.container_port(), protocol(port));
            let all = shown.field_mut("NetworkSettings").field_mut("Ports");
            let mut bindings = all.field_mut(&key).take().into_items();
            bindings.push(json!({"HostIp": ip, "HostPort": port.public().number().to_string()}));
            all[key] = bindings.into();
        }
    }
}

/// The filters `publish` and `expose`. As on an engine, a container must match one of them.
#[derive(Debug)]
pub(crate) struct PortFilter(Vec<(&'static str, RangeInclusive<u64>, String)>);

impl PortFilter {
    /// Removes `publish` and `expose` from the filters, if `publish` is set. If a value is invalid,
    /// both filters stay, so that an engine reports the error.
    pub(crate) fn take(filters: &mut Filters) -> Option<Self> {
        filters.get("publish").first()?;
        let mut terms = Vec::new();
        for (name, field) in [("publish", "PublicPort"), ("expose", "PrivatePort")] {
            for value in filters.get(name) {
                let (range, protocol) = value.split_once('/').unwrap_or((value, "tcp"));
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                let range = first.parse().ok()?..=last.parse().ok()?;
                terms.push((field, range, protocol.to_lowercase()));
            }
        }
        filters.0.remove("publish");
        filters.0.remove("expose");
        Some(Self(terms))
    }

    pub(crate) fn allows(&self, listed: &Value) -> bool {
        listed["Ports"].items().iter().any(|port| {
            self.0.iter().any(|(field, range, protocol)| {
                let number = port[field].as_u64();
                port["Type"] == **protocol && number.is_some_and(|number| range.contains(&number))
            })
        })
    }
}
