//! Compares the views of all hosts with the expected state and with each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::plan::{CONTESTED_ADDRESSES, HOSTS, NODES, SLOTS};
use crate::observation::{CatalogEntry, ContainerAddress, DnsAnswers, expected_answers};

/// The service of all containers.
pub(super) const WEB_SERVICE: &str = "web";
/// The service of all nodes.
const NODE_SERVICE: &str = "arpanet2";
/// The service of all nodes with a Docker engine.
const DOCKER_SERVICE: &str = "docker";

/// The state that successful commands have requested. Hosts, slots and addresses are indexes.
#[derive(Debug, Clone, Default)]
pub(super) struct ExpectedState {
    /// Registered services, by host and slot.
    pub(super) services: BTreeSet<(usize, usize)>,
    /// Running containers, by host and slot.
    pub(super) containers: BTreeSet<(usize, usize)>,
    /// Hosts that have requested a contested address for a container.
    pub(super) claims: BTreeMap<usize, BTreeSet<usize>>,
    pub(super) failed_host: Option<usize>,
    pub(super) has_engines: bool,
}

/// The cluster as one host reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct HostView {
    /// The id of the cluster key. Older builds do not report it.
    pub(super) key: Option<u32>,
    /// Name and role, and the state of each node.
    pub(super) nodes: BTreeMap<String, (String, String)>,
    pub(super) catalog: BTreeSet<CatalogEntry>,
    pub(super) dns: DnsAnswers,
    /// The containers that are attached to its router.
    pub(super) links: BTreeSet<ContainerAddress>,
}

/// Returns the name of the service in a host's slot.
pub(super) fn service_name(host: usize, slot: usize) -> String {
    format!("r{host}-{slot}")
}

/// Returns the name of the container in a host's slot.
pub(super) fn container_name(host: usize, slot: usize) -> String {
    format!("w{host}-{slot}")
}

/// Returns the name of a host's container with a contested address.
pub(super) fn claimant_name(host: usize, address: usize) -> String {
    format!("c{host}-{address}")
}

pub(super) fn contested_address(address: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 1, 7, 7 + u8::try_from(address).unwrap())
}

/// Returns all names to query by DNS.
pub(super) fn dns_names() -> Vec<String> {
    let slots = (0..HOSTS.len()).flat_map(|host| (0..SLOTS).map(move |slot| (host, slot)));
    let services = slots.map(|(host, slot)| service_name(host, slot));
    let common = [WEB_SERVICE, NODE_SERVICE, DOCKER_SERVICE].map(str::to_owned);
    services.chain(common).collect()
}

/// Describes all differences, one per line.
pub(super) fn differences(
    expected: &ExpectedState,
    views: &BTreeMap<usize, HostView>,
) -> Vec<String> {
    let mut lines = Vec::new();
    let mut holders: BTreeMap<Ipv4Addr, Vec<&str>> = BTreeMap::new();
    for (host, view) in views {
        let name = HOSTS[*host];
        let differences = expected_differences(expected, view).into_iter();
        lines.extend(differences.map(|line| format!("{name}: {line}")));
        for (container, ip) in &view.links {
            holders.entry(*ip).or_default().push(container);
        }
        let own =
            |entry: &&CatalogEntry| entry.service == WEB_SERVICE && entry.node == NODES[*host];
        let published: BTreeSet<ContainerAddress> = view
            .catalog
            .iter()
            .filter(own)
            .map(|entry| (entry.container.clone(), entry.ip))
            .collect();
        if published != view.links {
            lines.push(format!(
                "{name}: published {published:?}, attached {:?}",
                view.links
            ));
        }
    }
    for (ip, names) in holders.iter().filter(|(_, names)| names.len() > 1) {
        lines.push(format!("{ip} is held by {}", names.join(" and ")));
    }
    let Some((first, first_view)) = views.first_key_value() else {
        return lines;
    };
    for (host, view) in views {
        let hosts = format!("{} and {}", HOSTS[*first], HOSTS[*host]);
        let mut report = |text| lines.push(format!("{hosts} disagree: {text}"));
        if let (Some(first), Some(key)) = (first_view.key, view.key)
            && first != key
        {
            report(format!("the keys are {first} and {key}"));
        }
        if first_view.nodes != view.nodes {
            report(format!("nodes: {:?}; {:?}", first_view.nodes, view.nodes));
        }
        for entry in first_view.catalog.symmetric_difference(&view.catalog) {
            report(format!("catalog: {entry:?}"));
        }
    }
    lines
}

/// Compares the view of one host with the expected state.
fn expected_differences(expected: &ExpectedState, view: &HostView) -> Vec<String> {
    let mut lines = Vec::new();
    let failed_node = expected.failed_host.map(|host| NODES[host]);
    for node in NODES {
        let expected = if failed_node == Some(node) {
            "down"
        } else {
            "alive"
        };
        let state = view.nodes.get(node).map(|(_, state)| &**state);
        if state != Some(expected) {
            lines.push(format!("{node} is {state:?} instead of {expected}"));
        }
    }
    if view.nodes.len() != NODES.len() {
        lines.push(format!("unexpected nodes: {:?}", view.nodes.keys()));
    }

    // Service, container and host of entries that must exist.
    let mut missing: BTreeSet<(String, String, usize)> = BTreeSet::new();
    for host in 0..HOSTS.len() {
        missing.insert((NODE_SERVICE.to_owned(), String::new(), host));
        if expected.has_engines {
            missing.insert((DOCKER_SERVICE.to_owned(), String::new(), host));
        }
    }
    let services = expected.services.iter();
    missing.extend(services.map(|(host, slot)| (service_name(*host, *slot), String::new(), *host)));
    let containers = expected.containers.iter();
    missing.extend(containers.map(|(host, slot)| {
        let container = container_name(*host, *slot);
        (WEB_SERVICE.to_owned(), container, *host)
    }));

    let mut holder_counts: BTreeMap<usize, usize> = BTreeMap::new();
    for entry in &view.catalog {
        let is_failed = failed_node == Some(&*entry.node);
        let expected_health = if is_failed { "suspended" } else { "passing" };
        let name = format!("{} {} on {}", entry.service, entry.container, entry.node);
        if entry.health != expected_health {
            lines.push(format!(
                "{name} is {} instead of {expected_health}",
                entry.health
            ));
        }
        let host = NODES.iter().position(|node| *node == entry.node);
        let host = host.unwrap_or(usize::MAX);
        if missing.remove(&(entry.service.clone(), entry.container.clone(), host)) {
            continue;
        }
        let claimed = (0..CONTESTED_ADDRESSES).find(|address| {
            let claims = expected.claims.get(address);
            claimant_name(host, *address) == entry.container
                && contested_address(*address) == entry.ip
                && claims.is_some_and(|hosts| hosts.contains(&host))
        });
        match claimed {
            Some(address) => *holder_counts.entry(address).or_default() += 1,
            None => lines.push(format!("unexpected entry: {name} at {}", entry.ip)),
        }
    }
    for (service, container, host) in missing {
        lines.push(format!(
            "missing entry: {service} {container} of {}",
            HOSTS[host]
        ));
    }
    for (address, hosts) in &expected.claims {
        let count = holder_counts.get(address).copied().unwrap_or(0);
        if count != 1 && !hosts.is_empty() {
            let ip = contested_address(*address);
            lines.push(format!("{ip} has {count} holders among {hosts:?}"));
        }
    }
    let is_alive = |entry: &&CatalogEntry| failed_node != Some(&*entry.node);
    let expected_dns = expected_answers(dns_names(), view.catalog.iter().filter(is_alive));
    for (name, ips) in &view.dns {
        let expected = &expected_dns[name];
        if ips != expected {
            lines.push(format!(
                "DNS returns {ips:?} for {name} instead of {expected:?}"
            ));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_lab::assert_contains;

    fn entry(service: &str, container: &str, ip: &str, node: &str) -> CatalogEntry {
        CatalogEntry::passing(service, container, ip.parse().unwrap(), node)
    }

    /// `node1` has a service and a container. `node2` and `node4` have claimed an address, which `node4` holds.
    fn consistent() -> (ExpectedState, BTreeMap<usize, HostView>) {
        let expected = ExpectedState {
            services: [(0, 1)].into(),
            containers: [(0, 0)].into(),
            claims: [(1, [1, 3].into())].into(),
            ..ExpectedState::default()
        };
        let mut catalog: BTreeSet<CatalogEntry> = [
            entry("r0-1", "", "10.255.0.1", "0.1"),
            entry(WEB_SERVICE, "w0-0", "10.1.0.2", "0.1"),
            entry(WEB_SERVICE, "c3-1", "10.1.7.8", "0.3"),
        ]
        .into();
        catalog.extend(NODES.map(|node| entry(NODE_SERVICE, "", &format!("10.255.{node}"), node)));
        let dns = expected_answers(dns_names(), &catalog);
        let view = HostView {
            key: Some(1),
            nodes: NODES
                .map(|node| (node.to_owned(), (node.to_owned(), "alive".to_owned())))
                .into(),
            catalog,
            dns,
            links: BTreeSet::new(),
        };
        let mut views: BTreeMap<usize, HostView> =
            (0..HOSTS.len()).map(|host| (host, view.clone())).collect();
        for (host, container, ip) in [(0, "w0-0", "10.1.0.2"), (3, "c3-1", "10.1.7.8")] {
            let links = &mut views.get_mut(&host).unwrap().links;
            links.insert((container.to_owned(), ip.parse().unwrap()));
        }
        (expected, views)
    }

    #[test]
    fn accepts_consistent_views() {
        let (expected, views) = consistent();
        assert_eq!(differences(&expected, &views), Vec::<String>::new());
    }

    #[test]
    fn a_failed_node_is_down_and_its_services_are_suspended() {
        let (mut expected, mut views) = consistent();
        expected.failed_host = Some(0);
        views.remove(&0);
        let lines = differences(&expected, &views).join("\n");
        assert_contains(
            &lines,
            &[
                "0.1 is Some(\"alive\") instead of down",
                "w0-0 on 0.1 is passing",
                "DNS returns",
            ],
        );
        for view in views.values_mut() {
            view.nodes.get_mut("0.1").unwrap().1 = "down".to_owned();
            let catalog = std::mem::take(&mut view.catalog).into_iter();
            view.catalog = catalog
                .map(|mut entry| {
                    if entry.node == "0.1" {
                        entry.health = "suspended".to_owned();
                        view.dns.get_mut(&entry.service).unwrap().remove(&entry.ip);
                    }
                    entry
                })
                .collect();
        }
        assert_eq!(differences(&expected, &views), Vec::<String>::new());
    }

    #[test]
    fn finds_each_kind_of_difference() {
        type Change = fn(&mut HostView);
        let changes: [(Change, &str); 7] = [
            (|view| view.key = Some(2), "disagree: the keys are 1 and 2"),
            (|view| drop(view.nodes.remove("0.3")), "0.3 is None"),
            (
                |view| view.catalog.retain(|entry| entry.service != "r0-1"),
                "missing entry: r0-1  of node1",
            ),
            (
                |view| view.catalog.retain(|entry| entry.container != "c3-1"),
                "10.1.7.8 has 0 holders",
            ),
            (
                |view| {
                    view.catalog
                        .insert(entry(WEB_SERVICE, "c1-1", "10.1.7.8", "0.2"));
                },
                "10.1.7.8 has 2 holders",
            ),
            (
                |view| view.dns.get_mut(WEB_SERVICE).unwrap().clear(),
                "DNS returns {} for web",
            ),
            (
                |view| {
                    view.links.insert(("c1-1".to_owned(), contested_address(1)));
                },
                "10.1.7.8 is held by c1-1 and c3-1",
            ),
        ];
        for (change, expected_line) in changes {
            let (expected, mut views) = consistent();
            change(views.get_mut(&1).unwrap());
            let lines = differences(&expected, &views).join("\n");
            assert!(lines.contains(expected_line), "{expected_line}: {lines}");
        }
    }
}
