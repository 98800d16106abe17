//! Everything on a host that arpanet2 could change, to compare it before and after.

use std::collections::BTreeSet;

use arpanet_netlink::HostSnapshot;

use crate::test_lab::{TestLab, block_on};

/// Commands that list the host's resources, one per line. Excludes Docker's own files, and its bridge for networks without a
/// gateway, which remains after they are removed. Docker 28 also leaves an empty table `raw`. Mounts below /tmp belong to other tests on this machine.
const LISTINGS: [(&str, &str); 6] = [
    (
        "file",
        "find /etc /run /var/lib/arpanet2 -xdev -not -path '/run/docker*' -not -path '/run/containerd*' -not -path '/run/xtables.lock'",
    ),
    (
        "mount",
        "cut -d ' ' -f 5- /proc/self/mountinfo | grep -v -e docker -e '^/tmp/'",
    ),
    ("process", "ps -e -o args= | grep arpanet2 | grep -v grep"),
    (
        "firewall",
        "iptables-save | grep -v -e '^#' -e '^:' -e '^[*]' -e '^COMMIT' -e docker_gwbridge",
    ),
    (
        "docker network",
        "/usr/bin/docker network ls --format '{{.Name}} {{.Driver}}' | grep -v docker_gwbridge",
    ),
    ("container", "/usr/bin/docker ps -a --format '{{.Names}}'"),
];
const DOCKER_BRIDGE: &str = "docker0";
/// Docker's bridge for networks without a gateway.
const GATEWAY_BRIDGE: &str = "docker_gwbridge";

/// Whether Docker owns a link. An engine that is killed while it starts a container leaves a veth link behind.
fn is_docker_link(link: &str) -> bool {
    link == GATEWAY_BRIDGE || link.starts_with("veth")
}

#[derive(Debug)]
pub(crate) struct HostFootprint {
    network: HostSnapshot,
    listings: BTreeSet<String>,
}

impl HostFootprint {
    pub(crate) fn of(lab: &TestLab, host: &str) -> Self {
        let namespace = lab.namespace(host);
        let mut network = block_on(async || namespace.netlink().unwrap().snapshot().await).unwrap();
        let links = std::mem::take(&mut network.links).into_iter();
        let links = links.filter(|link| !is_docker_link(&link.name));
        network.links = links
            .map(|mut link| {
                // The index of the peer in the switch changes when the host is restarted.
                link.peer = None;
                if link.name == DOCKER_BRIDGE {
                    // The engine chooses a random address whenever it creates the bridge.
                    link.mac = None;
                }
                link
            })
            .collect();
        // The bridge gets a link-local address with its first container.
        network.addresses.retain(|address| {
            let is_generated = address.link == DOCKER_BRIDGE && address.address.addr().is_ipv6();
            !is_generated && !is_docker_link(&address.link)
        });
        network
            .routes
            .retain(|route| !route.to_string().contains(GATEWAY_BRIDGE));
        let mut listings = BTreeSet::new();
        for (kind, script) in LISTINGS {
            let listing = lab.try_run_args(host, &["sh", "-c", script]);
            listings.extend(listing.out.lines().map(|line| format!("{kind} {line}")));
        }
        Self { network, listings }
    }

    /// Fails if the host has other resources now.
    pub(crate) fn assert_unchanged(&self, lab: &TestLab, host: &str) {
        let now = Self::of(lab, host);
        let mut changes = self.network.difference(&now.network);
        let removed = self.listings.difference(&now.listings);
        changes.extend(removed.map(|line| format!("- {line}")));
        let added = now.listings.difference(&self.listings);
        changes.extend(added.map(|line| format!("+ {line}")));
        assert!(changes.is_empty(), "{host}:\n{}", changes.join("\n"));
    }
}
