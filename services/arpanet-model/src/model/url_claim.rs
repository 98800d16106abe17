//! The URLs that the placement has granted to a container, and the table that all nodes derive from these claims.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use arpanet_core::application::{ServiceUrl, ServingState, UrlProtocol};
use arpanet_core::ingress::{URL_ADDRESSES, Upstream, UrlBinding};
use arpanet_core::label;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{AnyContainer, ContainerSummary, ServiceId, Url};
use crate::docker::{ContainerKey, Labels};

/// The value of the label [`label::URLS`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UrlClaim {
    /// "the project shop", or the same for a container outside of a project. Containers of one owner share a URL.
    pub owner: String,
    pub urls: BTreeSet<Url>,
    /// The container's port behind the URLs, unless `url_ports` has another one.
    pub port: u16,
    /// The port of each URL, in the order of `urls`. Empty if all have `port`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub url_ports: Vec<u16>,
    /// The protocols of its ports, except for the default one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub protocols: Vec<(u16, UrlProtocol)>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_sticky: bool,
    /// Whether other owners cannot have names below its wildcards.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reserves_subdomains: bool,
    /// The services that its directives name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstreams: Vec<Upstream>,
    /// The time since which its owner has all these host names, in nanoseconds since 1970. It decides after a partition.
    pub since: u64,
    /// The [id](Self::directives_of) of its directives. Their text can be secret, so no record has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directives: Option<String>,
    /// Whether its directives might deny requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_access_rule: bool,
}

impl UrlClaim {
    pub fn of(labels: Labels<'_>) -> Option<Self> {
        labels.decode(label::URLS)
    }

    /// Returns the id and the text of the label [`label::CADDY`].
    pub fn directives_of(labels: Labels<'_>) -> Option<(String, &str)> {
        let text = labels.get(label::CADDY).trim();
        (!text.is_empty()).then(|| (hex::encode(&Sha256::digest(text)[..16]), text))
    }

    /// Returns the address at which the proxy reaches the containers of one of its URLs. All versions and all nodes derive the same.
    ///
    /// A version with another protocol has another address, so that no container gets a protocol which it does not speak.
    pub(crate) fn address(&self, url: &Url) -> SocketAddrV4 {
        match self.protocol_of(url) {
            UrlProtocol::Http => self.address_of(&url.to_string()),
            protocol => self.address_of(&format!("{url} {protocol}")),
        }
    }

    /// Adds a port of a service of its project to its upstreams.
    pub(crate) fn add_upstream(&mut self, service: String, port: u16) {
        let address = self.address_of(&format!("{service}:{port}"));
        self.upstreams.push(Upstream::new(service, port, address));
    }

    fn address_of(&self, target: &str) -> SocketAddrV4 {
        let hash = Sha256::digest(format!("{} {target}", self.owner));
        let bits = Ipv4Addr::new(hash[0], hash[1], hash[2], hash[3]) & URL_ADDRESSES.hostmask();
        let port = u16::from_be_bytes([hash[4], hash[5]]).max(1);
        SocketAddrV4::new(URL_ADDRESSES.network() | bits, port)
    }

    /// Iterates over the addresses of its URLs and its upstreams.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddrV4> {
        let of_urls = self.urls.iter().map(|url| self.address(url));
        of_urls.chain(self.upstreams.iter().map(|upstream| upstream.address))
    }

    /// Returns the container's port behind one of its URLs.
    pub fn port_of(&self, url: &Url) -> u16 {
        let mut all = self.urls.iter().zip(&self.url_ports);
        all.find(|(own, _)| *own == url)
            .map_or(self.port, |(_, port)| *port)
    }

    /// Returns the protocol by which the proxy connects for one of its URLs.
    pub fn protocol_of(&self, url: &Url) -> UrlProtocol {
        let port = self.port_of(url);
        let found = self.protocols.iter().find(|(own, _)| *own == port);
        found.map(|(_, protocol)| *protocol).unwrap_or_default()
    }

    /// Whether it needs more than nodes of version 0.1.6 can do.
    pub(crate) fn needs_current_nodes(&self) -> bool {
        self.is_sticky
            || !(self.url_ports.is_empty()
                && self.protocols.is_empty()
                && self.upstreams.is_empty())
            || self.urls.iter().any(Url::is_wildcard)
    }

    /// Returns the container's ports behind all its URLs.
    pub fn ports(&self) -> BTreeSet<u16> {
        self.urls.iter().map(|url| self.port_of(url)).collect()
    }

    pub fn has_host(&self, host: &str) -> bool {
        self.urls.iter().any(|url| url.host() == host)
    }

    /// Returns the value of the label. The container's key makes it differ from an inherited one, which the cluster logic ignores.
    pub(crate) fn to_label(&self, key: &ContainerKey) -> String {
        let mut binding = UrlBinding::default();
        for url in &self.urls {
            let (address, port) = (self.address(url), self.port_of(url));
            if port == self.port {
                binding.addresses.insert(address);
            } else {
                binding.other_addresses.insert(address, port);
            }
        }
        // The other fields of the binding are those of the claim.
        let mut value = json!(self);
        value["addresses"] = json!(binding.addresses);
        if !binding.other_addresses.is_empty() {
            value["other_addresses"] = json!(binding.other_addresses);
        }
        value["id"] = key.as_str().into();
        value.to_string()
    }
}

/// Returns the claim that has each host name. The earliest one wins.
pub(crate) fn host_owners<'a>(
    claims: impl IntoIterator<Item = &'a UrlClaim>,
) -> BTreeMap<&'a str, &'a UrlClaim> {
    let mut owners = BTreeMap::<_, &UrlClaim>::new();
    for claim in claims {
        for url in &claim.urls {
            let owner = owners.entry(url.host()).or_insert(claim);
            if (claim.since, &claim.owner) < (owner.since, &owner.owner) {
                *owner = claim;
            }
        }
    }
    owners
}

/// Returns the URLs that the proxy serves, given all containers with their states.
pub fn url_table<'a>(
    containers: impl IntoIterator<Item = (&'a ContainerSummary, ServingState)>,
) -> Vec<ServiceUrl> {
    let containers = Vec::from_iter(containers);
    let running = OnceCell::new();
    let is_missing = |service: &String| {
        let all = || {
            let running = containers.iter().filter(|(known, _)| known.is_running);
            let services = running.map(|(known, _)| ServiceId::of(&known.name, known.labels()));
            BTreeSet::from_iter(services.map(|it| it.to_string().to_lowercase()))
        };
        !running.get_or_init(all).contains(service)
    };
    let with_claim =
        |(known, state): (&'a ContainerSummary, _)| Some((known, state, known.url_claim()?));
    let mut claims = Vec::from_iter(containers.iter().copied().filter_map(with_claim));
    let owners = host_owners(claims.iter().map(|(.., claim)| *claim));
    // The last container decides. Directives such as a password apply before a new version starts, and until the old one has left.
    claims.sort_by_key(|(known, _, claim)| {
        let has_directives = claim.directives.is_some();
        (
            known.is_active(),
            claim.has_access_rule,
            has_directives,
            known.is_serving(),
            known.placed_at(),
        )
    });
    let (mut table, mut rivals) = (BTreeMap::new(), BTreeMap::<_, BTreeSet<_>>::new());
    let mut ranks = BTreeMap::new();
    for (known, state, claim) in claims {
        let service = ServiceId::of(&known.name, known.labels()).to_string();
        for url in &claim.urls {
            if owners[url.host()].owner != claim.owner {
                rivals
                    .entry(url.host())
                    .or_default()
                    .insert(service.clone());
                continue;
            }
            let entry = table
                .entry((url.host(), url.path(), url))
                .or_insert_with(|| {
                    let (host, path) = (url.host().to_owned(), url.path().into_owned());
                    ServiceUrl::new(url.to_string(), host, path, claim.address(url))
                });
            entry.running += usize::from(state.is_running() && !known.place().is_retired());
            entry.service.clone_from(&service);
            entry.directives.clone_from(&claim.directives);
            entry.upstreams.clone_from(&claim.upstreams);
            // The way to the containers changes only when a new version serves.
            let rank = (
                known.is_serving() && state.is_running(),
                known.is_active(),
                known.placed_at(),
            );
            if ranks.get(url).is_none_or(|best| rank >= *best) {
                ranks.insert(url, rank);
                (entry.address, entry.port) = (claim.address(url), claim.port_of(url));
                (entry.protocol, entry.is_sticky) = (claim.protocol_of(url), claim.is_sticky);
            }
        }
    }
    let mut urls = Vec::from_iter(table.into_values());
    for url in &mut urls {
        url.rivals = rivals.get(&*url.host).cloned().unwrap_or_default();
        let services = url
            .upstreams
            .iter()
            .map(|upstream| upstream.service.clone());
        url.missing_upstreams = services.filter(is_missing).collect();
    }
    urls
}
