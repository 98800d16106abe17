//! Decides whether a new container gets its URLs, and at which port.

use std::collections::BTreeSet;

use arpanet_core::application::UrlProtocol;
use arpanet_core::ingress::UrlBinding;
use arpanet_core::label;

use super::request::ContainerRequest;
use super::survey::Survey;
use crate::docker::{ContainerKey, Settings, labels};
use crate::error::{Error, Fault, Result};
use crate::model::directives::{has_access_rule, named_services};
use crate::model::{
    AnyContainer, Capability, ContainerSummary, ServiceId, Url, UrlClaim, host_owners, policy,
};

/// Returns the URLs of a request. A single command of a service gets no requests.
pub fn requested(request: &ContainerRequest) -> BTreeSet<Url> {
    let urls = Url::all_of(request.labels()).ok();
    urls.filter(|_| !request.labels().is_command())
        .unwrap_or_default()
}

/// Returns the claim of a new container with this key, or `None` if it has no URL. The caller holds the locks of new host names.
///
/// # Errors
/// If a host name belongs to another project, its port is unknown, or the proxy could not reach it.
pub(super) fn claim(survey: &Survey, key: &ContainerKey) -> Result<Option<UrlClaim>> {
    let (request, urls) = (&survey.request, requested(&survey.request));
    let Some(first) = urls.first() else {
        return Ok(None);
    };
    let name = request.shown_name();
    if let Some(node) = (survey.nodes.iter()).find(|node| node.is(|info| !info.serves_urls)) {
        let node = &node.name;
        let message = format!(
            "{name} cannot have the URL {first}, because the arpanet2 on {node} has no proxy"
        );
        let hint = format!(
            "run arpanet2 upgrade on {node}; a program that embeds a node needs the feature https"
        );
        return Err(Error::new(Fault::Unsupported, message).with_hint(hint));
    } else if survey.cluster_networks.is_empty() && !request.labels().is_set(label::NET) {
        let message = format!(
            "{name} cannot have the URL {first}, because it is in no network of the cluster"
        );
        return Err(Error::invalid(message).with_hint(
            "use Compose's default network, or --network with one of docker network create; a sidecar's label belongs on the service whose network it uses",
        ));
    }
    let mut claim = describe(survey, key)?;
    if claim.needs_current_nodes() && !survey.nodes.all_have(Capability::OPERATIONS) {
        let message = format!(
            "{name} cannot have its URLs, because a node is too old for wildcards, several ports, protocols, sticky sessions and services in directives"
        );
        return Err(Error::new(Fault::Unsupported, message)
            .with_hint("run arpanet2 upgrade on each node; arpanet2 status lists their versions"));
    }
    let others = Vec::from_iter(existing(survey).filter_map(ContainerSummary::url_claim));
    let owners = host_owners(others.iter().copied());
    for url in &claim.urls {
        let host = url.host();
        let refuse = |taken: &str, other: &UrlClaim| {
            let owner = &other.owner;
            let message =
                format!("{name} cannot have the URL {url}, because {taken} belongs to {owner}");
            Err(Error::conflict(message)
                .with_hint("use another host name, or first remove that one from its owner"))
        };
        let since = match owners.get(host) {
            Some(other) if other.owner == claim.owner => other.since,
            Some(other) => return refuse(host, other),
            None => {
                let wildcard = wildcard_above(host);
                let mut foreign = owners
                    .iter()
                    .filter(|(_, other)| other.owner != claim.owner);
                let conflict = foreign.find(|(taken, other)| {
                    (other.reserves_subdomains && **taken == wildcard)
                        || (claim.reserves_subdomains && wildcard_above(taken) == host)
                });
                if let Some((taken, other)) = conflict {
                    return refuse(taken, other);
                }
                labels::time_of_id(key).unwrap_or_default()
            }
        };
        claim.since = claim.since.max(since);
    }
    // Only a search for such a URL can find one.
    let foreign = others.iter().filter(|other| other.owner != claim.owner);
    let foreign = BTreeSet::from_iter(foreign.flat_map(|other| other.addresses()));
    if claim.addresses().any(|address| foreign.contains(&address)) {
        let message = format!("a URL of {name} has the same hash as one of another project");
        return Err(Error::conflict(message).with_hint("use another URL"));
    }
    Ok(Some(claim))
}

/// Returns the wildcard that matches a host name.
pub fn wildcard_above(host: &str) -> String {
    format!("*.{}", host.split_once('.').unwrap_or_default().1)
}

/// Returns the claim that the labels of a new container request, without its time.
fn describe(survey: &Survey, key: &ContainerKey) -> Result<UrlClaim> {
    let (request, name) = (&survey.request, survey.request.shown_name());
    let (urls, service) = (
        Url::with_ports(request.labels())?,
        ServiceId::of(name, request.labels()),
    );
    let has_main_url = urls.values().any(Option::is_none);
    let port = match urls.values().flatten().min() {
        Some(first) if !has_main_url => *first,
        _ => port_of(survey)?,
    };
    let mut url_ports = Vec::from_iter(urls.values().map(|own| own.unwrap_or(port)));
    let ports = BTreeSet::from_iter(url_ports.iter().copied());
    if ports.len() == 1 {
        url_ports.clear();
    }
    let requested = policy::protocols(request.labels())?;
    if let Some(unused) = requested.keys().flatten().find(|own| !ports.contains(own)) {
        let message = format!("{name} has a protocol for the port {unused}, to which no URL leads");
        let hint = format!("add {}.{unused}, or correct the port", label::URL);
        return Err(Error::invalid(message).with_hint(hint));
    }
    let protocols = ports.into_iter().filter_map(|own| {
        let default = requested
            .get(&None)
            .filter(|_| own == port || !has_main_url);
        let protocol = *requested.get(&Some(own)).or(default)?;
        (protocol != UrlProtocol::Http).then_some((own, protocol))
    });
    let directives = UrlClaim::directives_of(request.labels());
    let mut claim = UrlClaim {
        owner: match &service {
            ServiceId::InProject { .. } => format!("the project {}", request.project),
            _ if request.name.is_empty() => format!("the container {}", key.as_str()),
            ServiceId::Labelled(service) => format!("the service {service}"),
            ServiceId::Single(container) => format!("the container {container}"),
        },
        port,
        url_ports,
        protocols: protocols.collect(),
        is_sticky: policy::is_sticky(request.labels())? == Some(true),
        // The operator's wildcard can have the sites of other projects below it. That of a customer protects the customer's own users.
        reserves_subdomains: request.settings.egress().is_some()
            && urls.keys().any(Url::is_wildcard),
        upstreams: Vec::new(),
        since: 0,
        directives: directives.as_ref().map(|(id, _)| id.clone()),
        has_access_rule: has_access_rule(request.labels().get(label::CADDY)),
        urls: urls.into_keys().collect(),
    };
    let is_top_level = |url: &&Url| url.is_wildcard() && url.host().matches('.').count() < 2;
    if let Some(url) = claim
        .urls
        .iter()
        .find(is_top_level)
        .filter(|_| claim.reserves_subdomains)
    {
        let message = format!(
            "{name} is untrusted, so it cannot have {url}, which covers a whole top-level domain"
        );
        return Err(
            Error::invalid(message).with_hint("use a wildcard such as https://*.example.com")
        );
    }
    for (other, port) in named_services(directives.unwrap_or_default().1) {
        let Some(project) = service.project() else {
            let message = format!(
                "the directives of {name} name the service {other}, but {name} is in no project"
            );
            return Err(Error::invalid(message).with_hint(
                "put both into one compose file; a host outside of the cluster needs its full name",
            ));
        };
        if claim.upstreams.len() == UrlBinding::MAX_UPSTREAMS {
            let limit = UrlBinding::MAX_UPSTREAMS;
            let message =
                format!("the directives of {name} can name at most {limit} ports of services");
            return Err(Error::invalid(message).with_hint("give those services URLs of their own"));
        }
        claim.add_upstream(format!("{}/{other}", project.to_lowercase()), port);
    }
    Ok(claim)
}

/// Whether the directives of one of these containers name a service, so that the proxy connects to it.
pub fn is_upstream<'a>(
    service: &ServiceId,
    containers: impl Iterator<Item = &'a ContainerSummary>,
) -> bool {
    let name = service.to_string().to_lowercase();
    let claims = containers.filter_map(ContainerSummary::url_claim);
    claims
        .flat_map(|claim| &claim.upstreams)
        .any(|upstream| upstream.service == name)
}

fn existing(survey: &Survey) -> impl Iterator<Item = &ContainerSummary> {
    (survey.nodes.containers()).filter(|known| !survey.removals.covers(*known))
}

/// Returns the port of the label, or else the only port that the request exposes, or else the only one of its image.
fn port_of(survey: &Survey) -> Result<u16> {
    let (request, name) = (&survey.request, survey.request.shown_name());
    let text = request.labels().setting(label::PORT);
    if !text.is_empty() {
        let context = format!("{text:?} is not a valid value of {}", label::PORT);
        return Ok(label::parse_port(text).map_err(|error| error.context(context))?);
    }
    let mut ports = request.settings.exposed_tcp_ports();
    if ports.is_empty() {
        let json = survey.image.settings.clone();
        ports = Settings { json }.exposed_tcp_ports();
    }
    let cause = match Vec::from_iter(&ports)[..] {
        [port] => return Ok(*port),
        [] => "exposes no port".to_owned(),
        ref all => format!(
            "exposes the ports {}",
            Vec::from_iter(all.iter().map(ToString::to_string)).join(", ")
        ),
    };
    let example = ports.first().unwrap_or(&8000);
    let hint = match request.labels().is_applied() {
        true => format!("set url_port, for example to {example}"),
        false => format!(
            "add its HTTP port as a label, such as {}={example}",
            label::PORT
        ),
    };
    let message = format!("the port behind the URLs of {name} is unknown, because it {cause}");
    Err(Error::invalid(message).with_hint(hint))
}

/// Returns a clause about a new container if it takes requests from another service.
pub(super) fn warn(survey: &Survey, claim: &UrlClaim) -> Option<String> {
    warn_about_sharing(survey, claim).or_else(|| warn_about_wildcard(survey, claim))
}

/// A PaaS puts the names of its customers below its wildcard on purpose, so only Compose and `docker run` get this warning.
fn warn_about_wildcard(survey: &Survey, claim: &UrlClaim) -> Option<String> {
    if survey.request.is_from_api() {
        return None;
    }
    let owners = host_owners(existing(survey).filter_map(ContainerSummary::url_claim));
    let mut hosts = claim.urls.iter().map(Url::host);
    hosts.find_map(|host| {
        let wildcard = wildcard_above(host);
        let owner = &owners.get(&*wildcard)?.owner;
        (*owner != claim.owner && !owners.contains_key(host))
            .then(|| format!("takes all requests for {host} from {wildcard} of {owner}"))
    })
}

/// Warns if another service of its project keeps serving one of its URLs.
fn warn_about_sharing(survey: &Survey, claim: &UrlClaim) -> Option<String> {
    let request = &survey.request;
    let own = ServiceId::declared(request.labels())?;
    existing(survey)
        .filter(|known| known.is_running || known.is_unstarted())
        .find_map(|known| {
            let service = ServiceId::declared(known.labels())?;
            let url = known.url_claim()?.urls.intersection(&claim.urls).next()?;
            (service != own && !request.replaces.contains(&service)).then(|| {
                format!(
                    "shares the requests for {url} with {service}, as long as that has the same URL"
                )
            })
        })
}
