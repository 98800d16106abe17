//! The DNS names that a container has in its networks, whether or not it runs.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::label;
use arpanet_core::runtime::NetRequest;

use super::{AnyContainer, ContainerSummary};
use crate::docker::{Json, Labels, Settings, is_user_network};

/// Limits the aliases of a container, so that its summary fits into a record.
const MAX_ALIAS_BYTES: usize = 2_000;

/// Names in lower case, by the name or the subnet of their network.
pub type NetworkNames = BTreeMap<String, BTreeSet<String>>;

/// Returns the aliases and the host name of a container, for each of its user-defined networks.
///
/// `name` and `id` are those of the container. They are omitted, although Compose and Docker can list them as aliases.
pub fn aliases_of(settings: &Settings, name: &str, id: &str) -> NetworkNames {
    let mut endpoints = settings.endpoints();
    if endpoints.is_empty() {
        let mode = settings.json["HostConfig"]["NetworkMode"].text();
        endpoints.entry(mode.to_owned()).or_default();
    }
    let (short_id, mut bytes) = (format!("{id:.12}"), 0);
    let mut all = NetworkNames::new();
    for (network, endpoint) in endpoints.iter().filter(|(name, _)| is_user_network(name)) {
        let aliases = endpoint["Aliases"].texts();
        let aliases = aliases.chain([settings.json["Hostname"].text()]);
        let aliases = aliases.filter(|alias| !["", name, &short_id].contains(alias));
        let aliases = aliases.take_while(|alias| {
            bytes += alias.len() + 3;
            bytes <= MAX_ALIAS_BYTES
        });
        all.insert(network.clone(), aliases.map(str::to_lowercase).collect());
    }
    all
}

/// Iterates over the names or subnets of the networks that labels request.
pub fn networks_of_labels(labels: Labels<'_>) -> impl Iterator<Item = String> {
    let config = label::parse(&labels.select(&[label::NET, label::IP]), None);
    config.nets.into_iter().filter_map(|request| match request {
        NetRequest::Addr(addr) => Some(addr.net()?.to_string()),
        other => Some(other.to_string()),
    })
}

impl ContainerSummary {
    /// Returns all its names. The service `web` of the label `arpanet.service` also has the name `web.service`.
    pub fn names(&self) -> NetworkNames {
        let aliases = self.details.as_ref().map(|details| details.aliases.clone());
        let (mut all, service) = (aliases.unwrap_or_default(), self.labels().service());
        for names in all.values_mut() {
            names.insert(self.replica().to_lowercase());
        }
        if let Some(service) = service.map(|name| name.to_lowercase()) {
            for network in networks_of_labels(self.labels()) {
                all.entry(network).or_default();
            }
            for names in all.values_mut() {
                names.extend([format!("{service}.service"), service.clone()]);
            }
        }
        all
    }
}
