//! Compares what Docker, the router, the network driver, the catalog and DNS report about the containers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::Ipv4Addr;

use super::plan::{ContainerConfig, HOSTS};
use crate::observation::{CatalogEntry, ContainerAddress, DnsAnswers, expected_answers};

/// The node addresses of the hosts.
pub(super) const NODES: [&str; 3] = ["0.1", "0.2", "0.14"];
/// The prefix of all network aliases.
pub(super) const ALIAS_PREFIX: &str = "alias-";

/// The containers as one host reports them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct HostView {
    /// Docker's running containers, with their address in the Docker network.
    pub(super) docker: BTreeMap<String, Option<Ipv4Addr>>,
    /// The aliases that Docker knows. An engine that is killed at the wrong time loses them.
    pub(super) aliases: BTreeSet<String>,
    /// The containers that are attached to the router.
    pub(super) links: BTreeSet<ContainerAddress>,
    /// The overlay addresses in the containers.
    pub(super) container_addresses: BTreeSet<ContainerAddress>,
    /// The addresses that the network driver has assigned.
    pub(super) driver_addresses: BTreeSet<Ipv4Addr>,
    /// The instances of containers on all hosts.
    pub(super) catalog: BTreeSet<CatalogEntry>,
    pub(super) dns: DnsAnswers,
}

/// Returns the names by which a container should be found. Docker's names are effective only in its own networks.
pub(super) fn dns_names(container: &ContainerConfig) -> Vec<String> {
    let mut names = vec![container.service.clone()];
    if container.uses_driver {
        names.extend([alias(container), container.name.clone()]);
    }
    names
}

pub(super) fn alias(container: &ContainerConfig) -> String {
    format!("{ALIAS_PREFIX}{}", container.name)
}

/// Describes all differences from Docker's containers, one per line.
pub(super) fn differences(containers: &[ContainerConfig], views: &[HostView]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut expected_catalog = BTreeSet::new();
    for ((view, host), node) in views.iter().zip(HOSTS).zip(NODES) {
        let running: BTreeSet<&String> = view.docker.keys().collect();
        let linked: BTreeSet<&String> = view.links.iter().map(|(name, _)| name).collect();
        lines.extend(compare(host, "links", &running, &linked));
        if view.links.len() != linked.len() {
            lines.push(format!(
                "{host}: several links of a container: {:?}",
                view.links
            ));
        }
        let addresses = &view.container_addresses;
        lines.extend(compare(host, "containers", &view.links, addresses));
        let in_network: BTreeSet<Ipv4Addr> = view.docker.values().flatten().copied().collect();
        let assigned = &view.driver_addresses;
        lines.extend(compare(host, "driver", &in_network, assigned));
        for (name, ip) in &view.links {
            if let Some(Some(docker_ip)) = view.docker.get(name)
                && docker_ip != ip
            {
                lines.push(format!(
                    "{host}: {name} has {docker_ip} in Docker and {ip} in its link"
                ));
            }
            let container = containers.iter().find(|container| container.name == *name);
            let Some(container) = container.filter(|_| running.contains(name)) else {
                continue;
            };
            let names = dns_names(container).into_iter();
            let names =
                names.filter(|name| !name.starts_with(ALIAS_PREFIX) || view.aliases.contains(name));
            expected_catalog
                .extend(names.map(|service| CatalogEntry::passing(&service, name, *ip, node)));
        }
    }
    let names = containers.iter().flat_map(dns_names);
    let expected_dns = expected_answers(names, &expected_catalog);
    // Names of containers are only in DNS.
    expected_catalog.retain(|entry| {
        containers
            .iter()
            .any(|container| container.service == entry.service)
    });
    for (view, host) in views.iter().zip(HOSTS) {
        lines.extend(compare(host, "catalog", &expected_catalog, &view.catalog));
        for (name, expected) in &expected_dns {
            let ips = view.dns.get(name).cloned().unwrap_or_default();
            lines.extend(compare(host, &format!("DNS for {name}"), expected, &ips));
        }
    }
    lines
}

fn compare<T: Ord + Debug>(
    host: &str,
    subject: &str,
    expected: &BTreeSet<T>,
    actual: &BTreeSet<T>,
) -> Vec<String> {
    let items = expected.symmetric_difference(actual);
    let lines = items.map(|item| match expected.contains(item) {
        true => format!("{host}: {subject}: missing {item:?}"),
        false => format!("{host}: {subject}: unexpected {item:?}"),
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a` is attached to node1 by labels, and `b` to node2 by the network driver.
    fn consistent() -> (Vec<ContainerConfig>, Vec<HostView>) {
        let containers =
            [("a", 0, false), ("b", 1, true)].map(|(name, host, uses_driver)| ContainerConfig {
                name: name.to_owned(),
                host,
                service: "web".to_owned(),
                uses_driver,
                restarts: false,
            });
        let ips = ["10.1.0.5", "10.1.0.6"].map(|ip| ip.parse::<Ipv4Addr>().unwrap());
        let services = [("web", 0), ("web", 1), ("alias-b", 1), ("b", 1)];
        let mut catalog: BTreeSet<CatalogEntry> = services
            .map(|(service, host)| {
                CatalogEntry::passing(service, &containers[host].name, ips[host], NODES[host])
            })
            .into();
        let dns = expected_answers([], &catalog);
        catalog.retain(|entry| entry.service == "web");
        let views = containers.iter().zip(ips).map(|(container, ip)| {
            let docker_ip = container.uses_driver.then_some(ip);
            let address = (container.name.clone(), ip);
            HostView {
                docker: [(container.name.clone(), docker_ip)].into(),
                aliases: docker_ip.map(|_| alias(container)).into_iter().collect(),
                links: [address.clone()].into(),
                container_addresses: [address].into(),
                driver_addresses: docker_ip.into_iter().collect(),
                catalog: catalog.clone(),
                dns: dns.clone(),
            }
        });
        let views = views.collect();
        (containers.into(), views)
    }

    #[test]
    fn accepts_consistent_views() {
        let (containers, views) = consistent();
        assert_eq!(differences(&containers, &views), Vec::<String>::new());
    }

    #[test]
    fn finds_each_kind_of_difference() {
        type Change = fn(&mut HostView);
        let changes: [(Change, &str); 9] = [
            (|view| view.docker.clear(), "links: unexpected \"b\""),
            (|view| view.links.clear(), "links: missing \"b\""),
            (
                |view| view.container_addresses.clear(),
                "containers: missing",
            ),
            (|view| view.driver_addresses.clear(), "driver: missing"),
            (
                |view| {
                    view.links
                        .insert(("b".to_owned(), "10.1.0.7".parse().unwrap()));
                },
                "several links of a container",
            ),
            (
                |view| {
                    let ip = "10.1.0.7".parse().unwrap();
                    view.docker.insert("b".to_owned(), Some(ip));
                },
                "b has 10.1.0.7 in Docker and 10.1.0.6 in its link",
            ),
            (|view| drop(view.catalog.pop_first()), "catalog"),
            (|view| drop(view.dns.remove("alias-b")), "DNS for alias-b"),
            (
                |view| {
                    let ips = view.dns.get_mut("web").unwrap();
                    ips.insert("10.1.0.9".parse().unwrap());
                },
                "DNS for web: unexpected 10.1.0.9",
            ),
        ];
        for (change, expected) in changes {
            let (containers, mut views) = consistent();
            change(&mut views[1]);
            let lines = differences(&containers, &views);
            let mut lines_of_host = lines.iter().filter(|line| line.starts_with("node2"));
            let is_found = lines_of_host.any(|line| line.contains(expected));
            assert!(is_found, "{expected}: {lines:?}");
        }
    }
}
