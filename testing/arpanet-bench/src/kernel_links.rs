//! Links of the kernel without encryption, as an upper limit for all other systems.

use std::net::Ipv4Addr;
use std::sync::Arc;

use crate::failure::Outcome;
use crate::lab_hosts::LabHosts;
use crate::system::{System, SystemKind};
use crate::traffic::TrafficPath;

const VXLAN_LINK: &str = "bench-vxlan";
/// Docker Swarm uses the default port.
const VXLAN_PORT: u16 = 4790;

/// The veth links of the hosts, which carry the traffic of all other systems.
#[derive(Debug)]
pub(crate) struct Veth {
    pub(crate) hosts: Arc<LabHosts>,
}

impl System for Veth {
    fn kind(&self) -> SystemKind {
        SystemKind::Veth
    }

    fn traffic_path(&self) -> Outcome<TrafficPath> {
        self.hosts.path_between_hosts(LabHosts::ip(2))
    }
}

/// A VXLAN between the first two hosts.
#[derive(Debug)]
pub(crate) struct Vxlan {
    pub(crate) hosts: Arc<LabHosts>,
}

/// Returns the address of a host in the VXLAN.
const fn inner_ip(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(172, 31, 98, host)
}

impl System for Vxlan {
    fn kind(&self) -> SystemKind {
        SystemKind::Vxlan
    }

    fn prepare(&self) -> Outcome<()> {
        for (host, peer) in [(1, 2), (2, 1)] {
            let (ip, peer_ip) = (inner_ip(host), LabHosts::ip(peer));
            let script = format!(
                "ip link add {VXLAN_LINK} type vxlan id 98 dev eth0 remote {peer_ip} dstport {VXLAN_PORT} && \
                 ip address add {ip}/24 dev {VXLAN_LINK} && ip link set {VXLAN_LINK} up"
            );
            self.hosts.shell(host, &script)?;
        }
        Ok(())
    }

    fn traffic_path(&self) -> Outcome<TrafficPath> {
        self.hosts.path_between_hosts(inner_ip(2))
    }
}
