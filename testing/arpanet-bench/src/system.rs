//! The systems that are compared.

use std::fmt;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::dns_query::DnsQuery;
use crate::failure::{Failure, Outcome};
use crate::traffic::TrafficPath;

/// A system that is measured. `docs/performance.md` describes those up to `Veth`; the others are measured only on request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SystemKind {
    Arpanet2,
    /// The WireGuard implementation of arpanet2 without the rest.
    Tunnel,
    Swarm,
    Consul,
    WireguardGo,
    Vxlan,
    Veth,
    /// arpanet2 with Weave as its overlay.
    Weave,
    /// arpanet2 with containers in a network of its Docker driver.
    Driver,
    /// arpanet2 with Consul for service discovery.
    Arpanet2Consul,
    /// Weave routers without arpanet2.
    WeaveRouter,
}

impl fmt::Display for SystemKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Arpanet2 => "arpanet2",
            Self::Tunnel => "arpanet2 tunnel",
            Self::Swarm => "Docker Swarm",
            Self::Consul => "Consul",
            Self::WireguardGo => "wireguard-go",
            Self::Weave => "arpanet2 with Weave",
            Self::Vxlan => "VXLAN",
            Self::Veth => "veth",
            Self::Driver => "arpanet2 network driver",
            Self::Arpanet2Consul => "arpanet2 with Consul",
            Self::WeaveRouter => "Weave alone",
        })
    }
}

/// A system on the hosts of a lab, which are numbered from 1.
///
/// Methods without an implementation return [`Failure::Unsupported`].
pub(crate) trait System: Send + Sync {
    fn kind(&self) -> SystemKind;

    /// Returns the version of the running system.
    fn version(&self) -> Outcome<String> {
        Err(Failure::Unsupported)
    }

    /// Creates a cluster with the first host as its only member.
    fn create_cluster(&self) -> Outcome<()> {
        Err(Failure::Unsupported)
    }

    /// Adds a host to the cluster.
    fn join(&self, _host: u8) -> Outcome<()> {
        Err(Failure::Unsupported)
    }

    /// Returns a token with which a host joins as a client. It is empty if the system has no tokens.
    fn create_token(&self) -> Outcome<String> {
        Ok(String::new())
    }

    /// Adds a host to the cluster with the result of [`create_token`](Self::create_token).
    fn join_with_token(&self, host: u8, _token: &str) -> Outcome<()> {
        self.join(host)
    }

    /// Removes the cluster from all hosts.
    fn remove_cluster(&self) -> Outcome<()> {
        Err(Failure::Unsupported)
    }

    /// Starts the tunnel or the containers between which traffic is measured.
    fn prepare(&self) -> Outcome<()> {
        Ok(())
    }

    /// Registers a service with the address of the host.
    fn register(&self, _host: u8, _service: &str) -> Outcome<()> {
        Err(Failure::Unsupported)
    }

    /// Starts a container that provides a service.
    fn start_container(&self, _host: u8, _service: &str) -> Outcome<()> {
        Err(Failure::Unsupported)
    }

    /// Returns when the container of a service on the first host started, in seconds since 1970.
    fn container_start_time(&self, _service: &str) -> Outcome<f64> {
        Err(Failure::Unsupported)
    }

    /// Returns the milliseconds to attach each of 20 running containers to five networks.
    fn measure_attach(&self) -> Outcome<f64> {
        Err(Failure::Unsupported)
    }

    /// Removes the registration or the container of a service.
    fn remove_service(&self, _host: u8, _service: &str) -> Outcome<()> {
        Err(Failure::Unsupported)
    }

    /// Returns the query for a service from this host.
    fn dns_query(&self, _host: u8, _service: &str) -> Outcome<DnsQuery> {
        Err(Failure::Unsupported)
    }

    /// Returns the path from the first to the second host.
    fn traffic_path(&self) -> Outcome<TrafficPath> {
        Err(Failure::Unsupported)
    }

    /// Returns the resident and the private memory of the agent on the first host, in MiB.
    fn agent_memory(&self) -> Outcome<[f64; 2]> {
        Err(Failure::Unsupported)
    }
}
