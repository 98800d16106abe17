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
use crate::model::{AnyContainer, ContainerSummary, UrlClaim};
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
pub(super) async fn prepare(
    inventories: &Inventories,
    request: &ContainerRequest,
    plan: &Plan,
) -> Result<()> {
    let (site, all_labels) = (&inventories.site, plan.settings.labels());
    let Some(proxy) = site.proxy.as_ref().filter(|_| all_labels.has(label::URLS)) else {
        return Ok(());
    };
    check(inventories, request, plan).await?;
    let directives = UrlClaim::directives_of(all_labels);
    let prepared = proxy.prepare(directives.as_ref().map(|(id, text)| (id.as_str(), *text)));
    prepared.await.map_err(|error| refusal(plan, error))
}

fn refusal(plan: &Plan, cause: arpanet_core::Error) -> Error {
    let context = format!("{} cannot have its URL", plan.replica());
    cause.context(context).into()
}

/// Fails if a planned container adds a wildcard with HTTPS that can get no certificate. A lost certificate must not prevent a move or a deploy.
async fn check_wildcards(inventories: &Inventories, plan: &Plan, claim: &UrlClaim) -> Result<()> {
    let Some(proxy) = &inventories.site.proxy else {
        return Ok(());
    };
    for url in &claim.urls {
        if !url.is_wildcard() || !url.is_secure() {
            continue;
        }
        let (nodes, holders) = (inventories.site.nodes(), inventories.url_holders());
        let has_url = |known: &ContainerSummary| {
            known
                .url_claim()
                .is_some_and(|other| other.urls.contains(url))
        };
        if !nodes.containers().any(has_url) && !holders.iter().any(has_url) {
            let checked = proxy.check_wildcard(url.host()).await;
            checked.map_err(|error| refusal(plan, error))?;
        }
    }
    Ok(())
}

/// Fails if a planned container cannot have its URLs, for a reason that the survey lacks.
pub(super) async fn check(
    inventories: &Inventories,
    request: &ContainerRequest,
    plan: &Plan,
) -> Result<()> {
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
    if !request.is_restored {
        check_wildcards(inventories, plan, &claim).await?;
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
