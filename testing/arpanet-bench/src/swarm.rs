//! Docker Swarm, on the Docker engines that also run the containers of arpanet2.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arpanet_lab::IMAGE;
use arpanet_netlink::Namespace;
use ipnet::Ipv4Net;

use crate::dns_query::DnsQuery;
use crate::failure::Outcome;
use crate::lab_hosts::{HOST_COUNT, LabHosts, open_namespace, retry};
use crate::system::{System, SystemKind};
use crate::traffic::TrafficPath;

const ADDRESS_POOL: &str = "172.30.0.0/16";
pub(crate) const NETWORK: &str = "bench-swarm";
/// A container on each of the first two hosts, for DNS queries and for the measurements of traffic.
const CONTAINER: &str = "bench-swarm-traffic";
/// Workers learn about a new network with a delay.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Swarm {
    pub(crate) hosts: Arc<LabHosts>,
}

impl Swarm {
    /// Removes the containers of [`prepare`](System::prepare).
    pub(crate) fn remove_containers(&self) -> Outcome<()> {
        let remove = |host| self.hosts.docker(host, &format!("rm -f {CONTAINER}"));
        remove(1).and(remove(2)).map(drop)
    }

    fn container_namespace(&self, host: u8) -> Outcome<Namespace> {
        let line = format!("exec {CONTAINER} readlink /proc/self/ns/net");
        open_namespace(&self.hosts.docker(host, &line)?)
    }
}

impl System for Swarm {
    fn kind(&self) -> SystemKind {
        SystemKind::Swarm
    }

    fn version(&self) -> Outcome<String> {
        let line = "version --format {{.Server.Version}}";
        self.hosts.docker(1, line)
    }

    fn create_cluster(&self) -> Outcome<()> {
        let ip = LabHosts::ip(1);
        let line = format!("swarm init --advertise-addr {ip} --default-addr-pool {ADDRESS_POOL}");
        self.hosts.docker(1, &line).map(drop)
    }

    fn join(&self, host: u8) -> Outcome<()> {
        self.join_with_token(host, &self.create_token()?)
    }

    fn create_token(&self) -> Outcome<String> {
        self.hosts.docker(1, "swarm join-token -q worker")
    }

    fn join_with_token(&self, host: u8, token: &str) -> Outcome<()> {
        let line = format!("swarm join --token {token} {}:2377", LabHosts::ip(1));
        self.hosts.docker(host, &line).map(drop)
    }

    fn remove_cluster(&self) -> Outcome<()> {
        let mut hosts = (1..=HOST_COUNT).rev();
        hosts.try_for_each(|host| self.hosts.docker(host, "swarm leave --force").map(drop))
    }

    fn prepare(&self) -> Outcome<()> {
        let line = format!("network create -d overlay --attachable {NETWORK}");
        self.hosts.docker(1, &line)?;
        for host in [1, 2] {
            let line = format!("run -d --name {CONTAINER} --network {NETWORK} {IMAGE} sleep 36000");
            retry(NETWORK_TIMEOUT, || self.hosts.docker(host, &line))?;
        }
        Ok(())
    }

    fn start_container(&self, host: u8, service: &str) -> Outcome<()> {
        let options = format!("--network {NETWORK} --network-alias {service}");
        let line = format!("run -d --name {service}-swarm {options} {IMAGE} sleep 3600");
        self.hosts.docker(host, &line).map(drop)
    }

    fn container_start_time(&self, service: &str) -> Outcome<f64> {
        self.hosts.container_start_time(&format!("{service}-swarm"))
    }

    fn remove_service(&self, host: u8, service: &str) -> Outcome<()> {
        let line = format!("rm -f {service}-swarm");
        self.hosts.docker(host, &line).map(drop)
    }

    fn dns_query(&self, host: u8, service: &str) -> Outcome<DnsQuery> {
        Ok(DnsQuery {
            client: self.container_namespace(host)?,
            server: SocketAddr::from((Ipv4Addr::new(127, 0, 0, 11), 53)),
            name: format!("{service}."),
        })
    }

    fn traffic_path(&self) -> Outcome<TrafficPath> {
        let net: Ipv4Net = ADDRESS_POOL.parse()?;
        let (client, server) = (self.container_namespace(1)?, self.container_namespace(2)?);
        self.hosts.path_between_containers(client, server, net)
    }

    fn agent_memory(&self) -> Outcome<[f64; 2]> {
        self.hosts.memory(&["dockerd "])
    }
}
