//! arpanet2, with one of several sets of backends.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use arpanet_lab::IMAGE;
use ipnet::Ipv4Net;

use crate::dns_query::DnsQuery;
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{DOCKER, HOST_COUNT, LabHosts, open_namespace, time};
use crate::system::{System, SystemKind};
use crate::traffic::TrafficPath;

/// The network of the containers.
const NET: &str = "10.1.0.0/16";
/// A container on each of the first two hosts, for the measurements of traffic.
const CONTAINER: &str = "bench-traffic";

#[derive(Debug)]
pub(crate) struct Arpanet2 {
    pub(crate) hosts: Arc<LabHosts>,
    pub(crate) kind: SystemKind,
    /// The program of weave or Consul, if this kind uses one.
    pub(crate) backend: PathBuf,
}

impl Arpanet2 {
    /// Writes the configuration of all hosts.
    pub(crate) fn configure(&self) -> Outcome<()> {
        let settings = match self.kind {
            SystemKind::Weave => format!("overlay = \"weave\"\nweaver = {:?}", self.backend),
            SystemKind::Arpanet2Consul => {
                format!("discovery = \"consul\"\nconsul = {:?}", self.backend)
            }
            _ => return Ok(()),
        };
        let script =
            format!("mkdir -p /etc/arpanet2 && echo '{settings}' > /etc/arpanet2/config.toml");
        self.hosts.shell_on_all(&script)
    }
}

impl System for Arpanet2 {
    fn kind(&self) -> SystemKind {
        self.kind
    }

    fn version(&self) -> Outcome<String> {
        let version = env!("CARGO_PKG_VERSION");
        if self.kind == SystemKind::Weave {
            return self.hosts.version(&self.backend, "weave ");
        }
        let status = self.hosts.arpanet2(1, "status --json")?;
        let status: serde_json::Value = serde_json::from_str(&status)?;
        Ok(match status["stack"]["tunnel"].as_str() {
            Some("kernel") => format!("{version} with the kernel's WireGuard"),
            _ => format!("{version} with its own WireGuard"),
        })
    }

    fn create_cluster(&self) -> Outcome<()> {
        self.hosts.arpanet2(1, "boot 0.1 Apples").map(drop)
    }

    fn join(&self, host: u8) -> Outcome<()> {
        let role = if host < HOST_COUNT {
            "server"
        } else {
            "client"
        };
        let line = format!("{role} 0.{host} Apples 0.1 {}", LabHosts::ip(1));
        self.hosts.arpanet2(host, &line).map(drop)
    }

    fn create_token(&self) -> Outcome<String> {
        self.hosts.arpanet2(1, "token create")
    }

    fn join_with_token(&self, host: u8, token: &str) -> Outcome<()> {
        let line = format!("client 0.{host} {token} 0.1 {}", LabHosts::ip(1));
        self.hosts.arpanet2(host, &line).map(drop)
    }

    fn remove_cluster(&self) -> Outcome<()> {
        let mut hosts = self.hosts.numbers().rev();
        hosts.try_for_each(|host| self.hosts.arpanet2(host, "reset --yes").map(drop))
    }

    fn prepare(&self) -> Outcome<()> {
        if self.kind == SystemKind::Driver {
            let line =
                format!("network create -d arpanet --ipam-driver arpanet --subnet {NET} shop");
            self.hosts.docker(1, &line)?;
        }
        let image = match self.hosts.has_docker {
            true => format!("--image {IMAGE} --pull never "),
            false => String::new(),
        };
        for host in [1, 2] {
            let line = format!("run --net {NET} --name {CONTAINER} {image}-- sleep 36000");
            self.hosts.arpanet2(host, &line)?;
        }
        Ok(())
    }

    fn register(&self, host: u8, service: &str) -> Outcome<()> {
        let line = format!("register {service} --port 80 --id {service}");
        self.hosts.arpanet2(host, &line).map(drop)
    }

    fn start_container(&self, host: u8, service: &str) -> Outcome<()> {
        if !self.hosts.has_docker {
            return Err(Failure::Unsupported);
        }
        let options = match self.kind {
            SystemKind::Driver => format!("--network shop --network-alias {service}"),
            _ => format!("-l arpanet.net={NET} -l arpanet.service={service} -l arpanet.port=80"),
        };
        let line = format!("run -d --name {service} {options} {IMAGE} sleep 3600");
        self.hosts.docker(host, &line).map(drop)
    }

    fn container_start_time(&self, service: &str) -> Outcome<f64> {
        self.hosts.container_start_time(service)
    }

    fn measure_attach(&self) -> Outcome<f64> {
        if self.kind != SystemKind::Arpanet2 || !self.hosts.has_docker {
            return Err(Failure::Unsupported);
        }
        let for_each = |command: String| {
            let script = format!("set -e; for c in $(seq -f attached%g 20); do {command}; done");
            self.hosts.shell(HOST_COUNT, &script)
        };
        for_each(format!("{DOCKER} run -d --name $c {IMAGE} sleep 3600"))?;
        let program = self.hosts.arpanet2.display();
        let attach = format!("for n in 1 2 3 4 5; do {program} attach $c 10.10$n.0.0/16; done");
        let elapsed = time(|| for_each(attach));
        for_each(format!("{DOCKER} rm -f $c"))?;
        elapsed
    }

    fn remove_service(&self, host: u8, service: &str) -> Outcome<()> {
        let deregistered = self.hosts.arpanet2(host, &format!("deregister {service}"));
        let remove_container = |_| self.hosts.docker(host, &format!("rm -f {service}"));
        deregistered.or_else(remove_container).map(drop)
    }

    fn dns_query(&self, host: u8, service: &str) -> Outcome<DnsQuery> {
        Ok(DnsQuery {
            client: self.hosts.namespace(host)?,
            server: SocketAddr::from((Ipv4Addr::new(10, 253, 0, host), 53)),
            name: format!("{service}.service.consul."),
        })
    }

    fn traffic_path(&self) -> Outcome<TrafficPath> {
        let namespace = |host| {
            let line = format!("exec {CONTAINER} -- readlink /proc/self/ns/net");
            open_namespace(&self.hosts.arpanet2(host, &line)?)
        };
        let net: Ipv4Net = NET.parse()?;
        self.hosts
            .path_between_containers(namespace(1)?, namespace(2)?, net)
    }

    fn agent_memory(&self) -> Outcome<[f64; 2]> {
        let processes = ["arpanet2 agent", "arpanet2 plugin-proxy", "weaver "];
        self.hosts.memory(&processes)
    }
}
