//! Resolves flags, the configuration and the stored settings once, into the settings of each part.

use arpanet_core::{Error, ErrorKind, Result};

use super::start::StartPlan;
use crate::backends::consul::ConsulSetup;
use crate::backends::overlay::OverlaySettings;
use crate::backends::runtime::RuntimeSettings;
use crate::config::settings::{DiscoveryKind, DnsKind, RuntimeKind};
use crate::dns::DnsSettings;
use crate::parts::settings::{DockerSettings, ResolvedSettings};
use crate::process::start_protocol::NodeSpec;

impl ResolvedSettings {
    /// `node` has the settings that flags or `node.json` determine.
    pub(super) fn new(plan: &StartPlan, node: &NodeSpec, is_new: bool) -> Result<Self> {
        let (config, settings) = (&plan.config, &node.settings);
        let (paths, dns) = (config.paths(), DnsSettings::new(config, node));
        let consul = match settings.discovery {
            DiscoveryKind::Consul => {
                Some(ConsulSetup::new(config, settings.runtime, dns.domain())?)
            }
            DiscoveryKind::Gossip if settings.dns == DnsKind::Consul => {
                let message = "the DNS server consul requires the service discovery consul";
                return Err(Error::new(ErrorKind::InvalidInput, message)
                    .with_hint("set discovery to consul, or dns to watch"));
            }
            DiscoveryKind::Gossip => None,
        };
        let runtime = match (&plan.layers.runtime, &plan.helper, settings.runtime) {
            (Some(runtime), ..) => RuntimeSettings::Custom(runtime.clone()),
            (None, Some(helper), RuntimeKind::Process) => RuntimeSettings::process(&paths, helper)?,
            _ => RuntimeSettings::Docker(config.docker_config().labels(paths.labels_file())),
        };
        let has_driver = matches!(runtime, RuntimeSettings::Docker(_)) && plan.layers.has_router();
        let helper = plan.helper.clone().filter(|_| has_driver);
        Ok(Self {
            node: node.clone(),
            is_new,
            subnet_pool: config.subnet_pool()?,
            overlay: match &plan.layers.overlay {
                Some(overlay) => OverlaySettings::Custom(overlay.clone(), settings.port),
                None => OverlaySettings::new(config, settings)?,
            },
            docker: helper.map(|helper| DockerSettings {
                engine: config.docker_config(),
                has_plaintext_api: config.docker_api_plaintext.unwrap_or(true),
                kept_logs_days: config.kept_logs_days,
                kept_logs_mib: config.kept_logs_mib,
                helper,
            }),
            is_agent: plan.is_agent,
            paths,
            consul,
            runtime,
            dns,
        })
    }
}
