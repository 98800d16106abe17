//! The names of containers that exist, whether or not they run.
//!
//! A stopped container has no instance. Without its names, its clients would reach a container of the same name in their next network.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::Ipv4Addr;

use arpanet_core::AppNet;
use arpanet_core::discovery::NameForm;

/// The names in each network, and the host-local networks of the clients.
#[derive(Debug, Default)]
pub(crate) struct DeclaredNames {
    in_cluster: HashMap<AppNet, BTreeSet<String>>,
    /// The names of the groups that have a leader check.
    groups: HashMap<AppNet, BTreeSet<String>>,
    on_host: HashMap<String, BTreeSet<String>>,
    /// For each address of a container: its host-local networks, each with the cluster's networks that follow it.
    local_networks: HashMap<Ipv4Addr, Vec<(String, Vec<AppNet>)>>,
}

impl DeclaredNames {
    /// See [`DnsServer::set_declared_names`](crate::DnsServer::set_declared_names).
    pub(crate) fn set_names(&mut self, names: BTreeMap<String, BTreeSet<String>>) {
        self.in_cluster.clear();
        self.groups.clear();
        self.on_host.clear();
        for (network, names) in names {
            let Ok(net) = network.parse() else {
                self.on_host.insert(network, names);
                continue;
            };
            for group in names.iter().filter_map(|name| name.strip_prefix('@')) {
                self.groups.entry(net).or_default().insert(group.to_owned());
            }
            self.in_cluster.insert(net, names);
        }
    }

    /// See [`DnsServer::set_local_networks`](crate::DnsServer::set_local_networks).
    pub(crate) fn set_local_networks(
        &mut self,
        client: Ipv4Addr,
        networks: Vec<(String, Vec<AppNet>)>,
    ) {
        match networks.is_empty() {
            true => self.local_networks.remove(&client),
            false => self.local_networks.insert(client, networks),
        };
    }

    /// Whether a container of this network has the name.
    pub(crate) fn contains(&self, net: AppNet, name: &str, form: NameForm) -> bool {
        self.in_cluster.get(&net).is_some_and(|names| match form {
            NameForm::Service => names.contains(&format!("{name}.service")),
            NameForm::Bare | NameForm::Expanded => names.contains(name),
        })
    }

    /// Whether a group of this network has the name.
    pub(crate) fn has_group(&self, net: AppNet, name: &str, form: NameForm) -> bool {
        form != NameForm::Service && self.groups.get(&net).is_some_and(|all| all.contains(name))
    }

    /// Whether the name is in a host-local network that the client searches before `net`.
    pub(crate) fn is_local_before(&self, client: Ipv4Addr, name: &str, net: AppNet) -> bool {
        let mut networks = self.local_networks.get(&client).into_iter().flatten();
        networks.any(|(local, later)| {
            later.contains(&net) && (self.on_host.get(local)).is_some_and(|all| all.contains(name))
        })
    }
}
