//! Lets a command wait until all replicas of the proxy have the routes that it has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use arpanet_core::application::ServiceUrl;
use arpanet_core::label;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::closed_ports;
use crate::error::{Error, Fault, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary, EngineInfo, ServiceId};
use crate::transport::{Site, peer_requests};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);

peer_requests! {
    /// Replies when the receiver's replicas of the proxy have the present routes of these URLs.
    POST "urls/routes" since OPERATIONS: AwaitRoutes(; urls: BTreeSet<String>) -> Result<()>;
}

/// The routes of a project at one moment, or those of a container outside of a project.
#[derive(Debug, Clone)]
pub(crate) struct Routes {
    owner: String,
    by_url: BTreeMap<String, ServiceUrl>,
}

/// Returns the selected URLs without the fields that the proxy's configuration lacks.
fn select(
    urls: &[ServiceUrl],
    is_selected: impl Fn(&ServiceUrl) -> bool,
) -> BTreeMap<String, ServiceUrl> {
    let as_route = |url: &ServiceUrl| {
        let mut route = url.clone();
        (route.service, route.port, route.running, route.rivals) = Default::default();
        route.missing_upstreams.clear();
        (url.url.clone(), route)
    };
    let selected = urls.iter().filter(|url| is_selected(url));
    selected.map(as_route).collect()
}

/// Returns the project in the name of a service, or else the whole name.
fn owner_of(service: &str) -> &str {
    service.split('/').next().unwrap_or_default()
}

impl Routes {
    /// Returns the present routes of a service and of its project.
    pub(crate) fn of(inventories: &Inventories, service: &ServiceId) -> Self {
        Self::of_project(inventories, owner_of(&service.to_string()))
    }

    pub(crate) fn of_project(inventories: &Inventories, project: &str) -> Self {
        let is_own = |service: &str| owner_of(service) == project;
        let has_urls = |known: &ContainerSummary| {
            known.has_urls() && is_own(&ServiceId::of(&known.name, known.labels()).to_string())
        };
        let mut by_url = BTreeMap::new();
        // The applications are costly in a large cluster.
        if inventories.site.nodes().containers().any(has_urls) {
            by_url = select(&inventories.applications().urls, |url| is_own(&url.service));
        }
        let owner = project.to_owned();
        Self { owner, by_url }
    }

    /// Returns the routes from before the first URL of a service.
    pub(crate) fn none(service: &ServiceId) -> Self {
        Self {
            owner: owner_of(&service.to_string()).to_owned(),
            by_url: BTreeMap::new(),
        }
    }

    /// Returns when the services that new directives name, compared with these routes, listen at their ports.
    ///
    /// # Errors
    /// A conflict if such a service has no container, or does not listen in time.
    pub(crate) async fn wait_for_upstreams(&self, inventories: &Inventories) -> Result<()> {
        let nodes = inventories.site.nodes();
        let has_upstreams =
            |known: &ContainerSummary| known.url_claim().is_some_and(|it| !it.upstreams.is_empty());
        if !nodes.containers().any(has_upstreams) {
            return Ok(());
        }
        let applications = inventories.applications();
        let is_new = |url: &&ServiceUrl| {
            let earlier = self.by_url.get(&url.url);
            owner_of(&url.service) == self.owner
                && earlier.is_none_or(|it| it.directives != url.directives)
        };
        // All URLs of a service have the same directives.
        let new = applications.urls.iter().filter(is_new);
        for (user, upstreams) in BTreeMap::from_iter(new.map(|url| (&url.service, &url.upstreams)))
        {
            closed_ports::wait_for_upstreams(&nodes, user, upstreams).await?;
        }
        Ok(())
    }

    /// Returns when the proxy has all changes since these routes. Without a change, it sends no request.
    ///
    /// # Errors
    /// A conflict if a replica of the proxy cannot load them. Unreachable nodes are skipped.
    pub(crate) async fn wait_for_changes(&self, inventories: &Inventories) -> Result<()> {
        let (earlier, present) = (
            &self.by_url,
            Self::of_project(inventories, &self.owner).by_url,
        );
        let all = earlier.keys().chain(present.keys());
        let changed = all.filter(|url| earlier.get(*url) != present.get(*url));
        let changed = BTreeSet::from_iter(changed.cloned());
        if changed.is_empty() {
            return Ok(());
        }
        wait_for_proxy(&inventories.site, &changed).await
    }
}

/// Returns when the reachable replicas of the proxy have their present configuration, with the routes of these URLs.
pub(crate) async fn wait_for_proxy(site: &Site, urls: &BTreeSet<String>) -> Result<()> {
    let nodes = site.nodes();
    let is_proxy = |known: &ContainerSummary| known.is_running && known.labels().has(label::PROXY);
    let with_proxy = (nodes.iter())
        .filter(|node| node.is(EngineInfo::responds) && node.containers().any(is_proxy));
    let requests = with_proxy
        .filter_map(|node| node.engine.as_ref())
        .map(|engine| engine.unless_frozen(engine.ask(AwaitRoutes::with(urls))));
    let replies = join_all(Vec::from_iter(requests)).await;
    replies.into_iter().flatten().collect()
}

/// Handles [`AwaitRoutes`]. The sender's command has announced its containers, so the inventories of this node have them.
pub(crate) async fn on_request(inventories: &Inventories, urls: &BTreeSet<String>) -> Result<()> {
    let site = &inventories.site;
    let Some(proxy) = &site.proxy else {
        return Ok(());
    };
    let routes = |all: &[ServiceUrl]| select(all, |url| urls.contains(&url.url));
    let load = async {
        // The proxy reads the applications of the cluster logic, which follow the inventories with a delay.
        while routes(&site.cluster.applications().urls) != routes(&inventories.applications().urls)
        {
            sleep(POLL_INTERVAL).await;
        }
        proxy.wait_for_routes(urls).await
    };
    match timeout(LOAD_TIMEOUT, load).await {
        Ok(result) => match result.map_err(Error::from) {
            // A stopping agent loads the routes after its next start.
            Err(error) if error.is_unavailable() => Ok(()),
            result => result.map_err(|error| error.with_fault(Fault::Conflict)),
        },
        Err(_) => {
            let message = format!(
                "the proxy on {} has not loaded the new routes",
                site.local.name
            );
            Err(Error::conflict(message).with_hint("arpanet2 status shows the cause"))
        }
    }
}
