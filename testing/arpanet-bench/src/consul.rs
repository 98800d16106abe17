//! Consul without arpanet2, on the underlay.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::dns_query::DnsQuery;
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{HOST_COUNT, LabHosts, retry};
use crate::system::{System, SystemKind};

/// Consul's files on each host.
const DIRECTORY: &str = "/run/bench-consul";
/// The same Raft timing as in a cluster of arpanet2 with Consul.
const SETTINGS: &str =
    r#"{"performance": {"raft_multiplier": 1}, "disable_update_check": true, "log_level": "err"}"#;
const START_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Consul {
    pub(crate) hosts: Arc<LabHosts>,
    pub(crate) program: PathBuf,
}

impl Consul {
    /// Starts an agent, and waits until there is a leader and the node is in its catalog.
    fn start(&self, host: u8, options: &str) -> Outcome<()> {
        let (program, ip) = (self.program.display(), LabHosts::ip(host));
        let script = format!(
            "mkdir -p {DIRECTORY} && cd {DIRECTORY} && echo '{SETTINGS}' > settings.json && \
             {program} agent -node node{host} -bind {ip} -data-dir {DIRECTORY}/data -pid-file {DIRECTORY}/pid \
             -config-file settings.json {options} >log 2>&1 </dev/null &"
        );
        self.hosts.shell(host, &script)?;
        let fetch = format!("fetch http://127.0.0.1:8500/v1/health/node/node{host}");
        retry(START_TIMEOUT, || {
            match self.hosts.arpanet2(host, &fetch)? {
                checks if checks.contains("serfHealth") => Ok(()),
                checks => Err(Failure::new(format!(
                    "consul has no health check: {checks}"
                ))),
            }
        })
    }

    fn consul(&self, host: u8, args: &[&str]) -> Outcome<String> {
        let program = self.program.to_string_lossy();
        self.hosts.run(host, &[&[&*program], args].concat())
    }
}

impl System for Consul {
    fn kind(&self) -> SystemKind {
        SystemKind::Consul
    }

    fn version(&self) -> Outcome<String> {
        self.hosts.version(&self.program, "Consul v")
    }

    fn create_cluster(&self) -> Outcome<()> {
        self.start(1, "-server -bootstrap-expect=1")
    }

    fn join(&self, host: u8) -> Outcome<()> {
        let role = if host < HOST_COUNT { "-server" } else { "" };
        self.start(host, &format!("{role} -join {}", LabHosts::ip(1)))
    }

    fn remove_cluster(&self) -> Outcome<()> {
        let script = format!(
            "pid=$(cat {DIRECTORY}/pid) && kill -9 $pid && while test -e /proc/$pid; do sleep 0.01; done && \
             rm -r {DIRECTORY}"
        );
        self.hosts.shell_on_all(&script)
    }

    fn register(&self, host: u8, service: &str) -> Outcome<()> {
        let (id, name) = (format!("-id={service}"), format!("-name={service}"));
        let args = ["services", "register", &id, &name, "-port=80"];
        self.consul(host, &args).map(drop)
    }

    fn remove_service(&self, host: u8, service: &str) -> Outcome<()> {
        let id = format!("-id={service}");
        self.consul(host, &["services", "deregister", &id])
            .map(drop)
    }

    fn dns_query(&self, host: u8, service: &str) -> Outcome<DnsQuery> {
        Ok(DnsQuery {
            client: self.hosts.namespace(host)?,
            server: SocketAddr::from((Ipv4Addr::LOCALHOST, 8600)),
            name: format!("{service}.service.consul."),
        })
    }

    fn agent_memory(&self) -> Outcome<[f64; 2]> {
        self.hosts.memory(&["consul agent"])
    }
}
