use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use derive_setters::Setters;
use ipnet::Ipv4Net;

use crate::DockerConfig;

/// DNS settings for new containers whose creator specified none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ContainerDns {
    /// Name servers for containers with an address of the overlay; usually the router.
    pub overlay_servers: Vec<Ipv4Addr>,
    /// Name servers for all other containers, on the engine's bridge. If empty, the engine's defaults apply.
    pub bridge_servers: Vec<Ipv4Addr>,
    /// Search domains for containers with an address of the overlay, unless they are in a user-defined network.
    pub search_domains: Vec<String>,
}

impl ContainerDns {
    /// Sets the name servers for containers on the overlay.
    #[must_use]
    pub fn overlay_servers(mut self, servers: impl IntoIterator<Item = Ipv4Addr>) -> Self {
        self.overlay_servers = servers.into_iter().collect();
        self
    }

    /// Sets the name servers for all other containers.
    #[must_use]
    pub fn bridge_servers(mut self, servers: impl IntoIterator<Item = Ipv4Addr>) -> Self {
        self.bridge_servers = servers.into_iter().collect();
        self
    }

    /// Sets the search domains.
    #[must_use]
    pub fn search_domains(mut self, domains: impl IntoIterator<Item = String>) -> Self {
        self.search_domains = domains.into_iter().collect();
        self
    }
}

/// Configuration of a [`DockerApi`](super::DockerApi).
#[derive(derive_more::Debug, Clone, Setters)]
#[setters(generate = false)]
#[non_exhaustive]
pub struct DockerApiConfig {
    /// The engine's socket.
    pub engine_socket: PathBuf,
    /// DNS settings for new containers.
    #[setters(generate)]
    pub dns: ContainerDns,
    /// DNS names of the API's address, in lower case. Requests for other hosts are rejected.
    pub dns_names: Vec<String>,
    /// Sources that may connect; by default the system subnets, 10.241.0.0/16 to 10.255.0.0/16.
    pub allowed_sources: Vec<Ipv4Net>,
    #[debug(skip)]
    is_extra_source: Arc<dyn Fn(Ipv4Addr) -> bool + Send + Sync>,
}

impl DockerApiConfig {
    /// Creates a configuration for an engine, without DNS settings.
    #[must_use]
    pub fn new(engine: &DockerConfig) -> Self {
        let system_subnet = |octet| Ipv4Net::new_assert(Ipv4Addr::new(10, octet, 0, 0), 16);
        Self {
            engine_socket: engine.socket.clone(),
            dns: ContainerDns::default(),
            dns_names: Vec::new(),
            is_extra_source: Arc::new(|_| false),
            allowed_sources: (241..=255).map(system_subnet).collect(),
        }
    }

    /// Accepts requests for these DNS names, in addition to the API's address.
    #[must_use]
    pub fn dns_names(mut self, names: impl IntoIterator<Item = String>) -> Self {
        let names = names.into_iter().map(|name| name.to_ascii_lowercase());
        self.dns_names = names.collect();
        self
    }

    /// Accepts further sources. The function is called for each connection, and must not block.
    #[must_use]
    pub fn also_allow(
        mut self,
        is_allowed: impl Fn(Ipv4Addr) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.is_extra_source = Arc::new(is_allowed);
        self
    }

    pub(super) fn allows(&self, source: Ipv4Addr) -> bool {
        self.allowed_sources.iter().any(|net| net.contains(&source))
            || (self.is_extra_source)(source)
    }

    /// Replaces the sources that may connect. Every client has root access to this host.
    #[must_use]
    pub fn allowed_sources(mut self, sources: impl IntoIterator<Item = Ipv4Net>) -> Self {
        self.allowed_sources = sources.into_iter().collect();
        self
    }
}

#[cfg(test)]
mod tests {
    use arpanet_core::addr::is_application;
    use arpanet_core::{NodeAddr, SystemSubnet};

    use super::*;

    #[test]
    fn allows_only_system_subnets() {
        let config = DockerApiConfig::new(&DockerConfig::default());
        let allows = |ip: Ipv4Addr| config.allows(ip);
        for octet in 0..=255 {
            let ip = Ipv4Addr::new(10, octet, 2, 12);
            assert_eq!(allows(ip), SystemSubnet::containing(ip).is_some(), "{ip}");
            assert!(!(allows(ip) && is_application(ip)), "{ip}");
        }
        let node: NodeAddr = "2.12".parse().unwrap();
        assert!(allows(node.overlay()));
        for ip in [
            [169, 254, 1, 1],
            [127, 0, 0, 1],
            [172, 17, 0, 2],
            [192, 168, 8, 120],
        ] {
            assert!(!allows(ip.into()), "{ip:?}");
        }
    }
}
