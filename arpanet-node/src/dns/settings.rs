//! The settings of a node's DNS server.

use std::path::PathBuf;

use arpanet_core::addr::CONSUL_DNS_PORT;
use arpanet_dns::DnsConfig;

use super::host::HostDnsSettings;
use crate::HostConfig;
use crate::config::settings::DnsKind;
use crate::process::start_protocol::NodeSpec;

#[derive(Debug, Clone, Default)]
pub(crate) struct DnsSettings {
    pub(super) server: DnsConfig,
    /// `None` if programs of the host do not resolve names of the cluster.
    pub(super) host: Option<HostDnsSettings>,
    pub(super) engine_socket: PathBuf,
    /// Whether other domains are forwarded to the servers of the host.
    pub(super) uses_host_resolvers: bool,
    /// Whether queries are forwarded to a Consul with ACLs.
    pub(super) has_acls: bool,
}

impl DnsSettings {
    pub(crate) fn new(config: &HostConfig, node: &NodeSpec) -> Self {
        let upstreams = config.upstreams.clone().unwrap_or_default();
        let mut server = DnsConfig::default().upstreams(upstreams);
        if let Some(domain) = &config.domain {
            server = server.domain(domain);
        }
        let is_forwarded = node.settings.dns == DnsKind::Consul;
        if is_forwarded {
            server = server.forward_zone((node.address.discovery(), CONSUL_DNS_PORT).into());
        }
        Self {
            server,
            host: HostDnsSettings::new(config, node.address),
            engine_socket: config.docker_config().socket,
            uses_host_resolvers: config.upstreams.is_none(),
            has_acls: is_forwarded && config.consul_token_file.is_some(),
        }
    }

    pub(crate) fn domain(&self) -> &str {
        &self.server.domain
    }
}
