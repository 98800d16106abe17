//! Prepares the cluster's proxy for a new container with URLs. [`decisions::urls`](crate::decisions::urls) decides whether it gets them.

pub(crate) mod closed_ports;
pub(crate) mod diagnosis;
pub(crate) mod routes;

use std::collections::BTreeSet;

use arpanet_core::conventions::PROXY_SERVICE;
use arpanet_core::ingress::{PROXY_PORTS, PublicPort, accepting_addresses};
use arpanet_core::label;

use crate::decisions::creation::Plan;
use crate::decisions::request::ContainerRequest;
use crate::decisions::urls;
use crate::docker::labels;
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, UrlClaim};
use crate::transport::{ClusterLock, Site, peer_requests};

peer_requests! {
    /// Returns a port of the proxy at which a program or a container of the receiver's host listens.
    GET "ports/proxy" since BASE: FindTakenPort() -> Option<PublicPort>;
}

/// Returns the locks of the host names that the project of a new container does not have yet.
pub(super) fn locks(site: &Site, request: &ContainerRequest) -> BTreeSet<ClusterLock> {
    let (mut urls, nodes) = (urls::requested(request), site.nodes());
    if !urls.is_empty() && !request.project.is_empty() {
        let own = nodes
            .containers()
            .filter(|known| known.labels().get(labels::PROJECT) == request.project);
        for claim in own.filter_map(|known| known.url_claim()) {
            urls.retain(|url| !claim.has_host(url.host()));
        }
    }
    BTreeSet::from_iter(
        urls.iter()
            .map(|url| ClusterLock::Host(url.host().to_owned())),
    )
}

/// Makes the proxy ready for a planned container, unless that has no URL.
///
/// # Errors
/// If the proxy cannot get its ports or cannot start, and for invalid directives.
pub(super) async fn prepare(inventories: &Inventories, plan: &Plan) -> Result<()> {
    let (site, all_labels) = (&inventories.site, plan.settings.labels());
    let Some(proxy) = site.proxy.as_ref().filter(|_| all_labels.has(label::URLS)) else {
        return Ok(());
    };
    check(inventories, plan).await?;
    let directives = UrlClaim::directives_of(all_labels);
    let prepared = async {
        for host in new_wildcards(inventories, plan) {
            proxy.check_wildcard(&host).await?;
        }
        let directives = directives.as_ref().map(|(id, text)| (id.as_str(), *text));
        proxy.prepare(directives).await
    };
    let context = format!("{} cannot have its URL", plan.replica());
    Ok(prepared.await.map_err(|error| error.context(context))?)
}

/// Returns the wildcards with HTTPS that a planned container adds to the cluster. A lost certificate must not prevent a move or a deploy.
fn new_wildcards(inventories: &Inventories, plan: &Plan) -> Vec<String> {
    let claim = UrlClaim::of(plan.settings.labels());
    let mut urls = claim.map(|claim| claim.urls).unwrap_or_default();
    urls.retain(|url| url.is_wildcard() && url.is_secure());
    if !urls.is_empty() {
        let (nodes, holders) = (inventories.site.nodes(), inventories.url_holders());
        let containers = nodes.containers().chain(&holders);
        for other in containers.filter_map(|known| known.url_claim()) {
            urls.retain(|url| !other.urls.contains(url));
        }
    }
    urls.iter().map(|url| url.host().to_owned()).collect()
}

/// Fails if a planned container cannot have its URLs, for a reason that the survey lacks.
pub(super) async fn check(inventories: &Inventories, plan: &Plan) -> Result<()> {
    let Some(claim) = UrlClaim::of(plan.settings.labels()) else {
        return Ok(());
    };
    let nodes = inventories.site.nodes();
    let is_taken = |other: &UrlClaim, host: &str| {
        let wildcard = urls::wildcard_above(host);
        let mut existing = nodes.containers().filter_map(|known| known.url_claim());
        (other.has_host(host) || (other.reserves_subdomains && other.has_host(&wildcard)))
            && !existing.any(|it| it.has_host(host))
    };
    for holder in inventories.url_holders() {
        if let Some(other) = holder
            .url_claim()
            .filter(|other| other.owner != claim.owner)
            && let Some(url) = claim.urls.iter().find(|url| is_taken(other, url.host()))
        {
            let (name, host, owner) = (plan.replica(), url.host(), &other.owner);
            let message = format!(
                "{name} cannot have the URL {url}, because {host} belongs to {owner}, whose container {} is missing",
                holder.name
            );
            return Err(Error::conflict(message)
                .with_hint(format!("use another host name, or first remove {owner}")));
        }
    }
    check_ports(&inventories.site, plan).await
}

/// Fails if the proxy would not get its ports on all nodes that accept ingress.
async fn check_ports(site: &Site, plan: &Plan) -> Result<()> {
    let (nodes, all_labels) = (site.nodes(), plan.settings.labels());
    let has_proxy =
        (nodes.containers()).any(|known| known.is_running && known.labels().has(label::PROXY));
    let refuse = |cause: String, hint: String| {
        let name = plan.replica();
        let message = format!("{name} cannot have a URL, because {cause}");
        Err(Error::conflict(message).with_hint(hint))
    };
    if let Some(port) = PROXY_PORTS
        .iter()
        .find(|port| all_labels.all_ports().contains(port))
    {
        let cause = format!("it publishes the port {port}, which the cluster's proxy needs");
        return refuse(
            cause,
            "remove that port; a service with a URL needs none".to_owned(),
        );
    } else if has_proxy {
        return Ok(());
    }
    let entries = [site.cluster.ingress(), site.cluster.published_ports()].concat();
    let mut holders = entries
        .iter()
        .filter(|entry| entry.service != PROXY_SERVICE);
    if let Some(entry) = holders.find(|entry| PROXY_PORTS.contains(&entry.port)) {
        let (service, port) = (&entry.service, entry.port);
        let cause = format!("{service} has the port {port}, which the cluster's proxy needs");
        return refuse(
            cause,
            format!("stop {service}, or keep it as your proxy and remove the URL"),
        );
    }
    let answers = nodes.ask_each(FindTakenPort::with()).await?.found;
    let Some((node, port)) = answers
        .iter()
        .find_map(|(engine, port)| Some((&engine.name, (*port)?)))
    else {
        return Ok(());
    };
    refuse(
        format!("a program on {node} listens at the port {port}, which the cluster's proxy needs"),
        format!(
            "stop that program, or exclude its host with arpanet2 label {node} arpanet.ingress=false"
        ),
    )
}

/// Handles [`FindTakenPort`]. Only the addresses at which this node accepts ingress count.
pub(crate) async fn find_taken_port(site: &Site) -> Result<Option<PublicPort>> {
    let statuses = site.cluster.nodes().await?;
    let local = statuses
        .iter()
        .filter(|status| status.address == site.local.node);
    let ranges = Vec::from_iter(
        local
            .flat_map(|status| accepting_addresses(&status.labels))
            .flatten(),
    );
    let is_taken = |port: &PublicPort| {
        let number = port.number();
        let bindings = ranges.iter().map(|range| match range.prefix_len() {
            32 => format!("{}:{number}:{number}", range.addr()),
            _ => format!("{number}:{number}"),
        });
        bindings
            .flat_map(|text| text.parse())
            .any(|binding| !site.host.is_port_free(binding))
    };
    Ok(PROXY_PORTS.into_iter().find(is_taken))
}
