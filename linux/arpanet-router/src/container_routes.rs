//! The routes from containers to the router.
//!
//! The kernel adds the route to a container's own network, which is all of 10.0.0.0/8 for a flat address. Destinations without a
//! route of their own take the container's default route, and the host rejects those that the cluster uses.

use std::net::Ipv4Addr;

use arpanet_core::Result;
use arpanet_core::addr::{OVERLAY, ROUTER_ADDRESS};
use arpanet_core::overlay::AttachAddr;
use arpanet_netlink::{Link, Netlink, Route, TABLE_MAIN};
use ipnet::Ipv4Net;

use crate::claims::Claims;
use crate::container_links::{find_container_end, is_container_link, link_name};
use crate::router::Router;
use crate::routing_policy::lookup;
use crate::routing_state::RoutingState;

/// Lowest metric of routes in a container. Routes of the image have lower metrics and win.
const MIN_METRIC: u32 = 1000;
/// Added to the metric of routes that lead to a rejection, so that a flat or plugin address of the same container wins.
const REJECTED_METRIC: u32 = 1_000_000;
/// A container with several links has a routing table for each one. The index of the link is added to this number.
const FIRST_LINK_TABLE: u32 = 41_700;
/// Before the rules of ingress, and the rule for the main table.
const REPLY_PRIORITY: u32 = 31_900;

/// Returns the prefixes that a link routes through the router, and what it adds to their metric.
fn routed_prefixes(addr: AttachAddr, claims: &Claims) -> (Vec<Ipv4Net>, u32) {
    let (further, extra_metric) = match addr {
        // Over the default route, datagrams would reach the host's own 10.255.A.B.
        AttachAddr::Application(addr) if addr.net().is_some() => (&[][..], REJECTED_METRIC),
        AttachAddr::Application(_) => (&[OVERLAY][..], 0),
        _ => (&claims.privileged[..], 0),
    };
    ([&claims.nodes, further].concat(), extra_metric)
}

/// Sets the routes of a container's link, and deletes its other routes through the router.
pub(crate) async fn set_container_routes(
    (container_net, link): (&Netlink, &Link),
    addr: AttachAddr,
    ip: Ipv4Addr,
    claims: &Claims,
) -> Result<()> {
    let (mut prefixes, extra_metric) = routed_prefixes(addr, claims);
    let mut existing = container_net.routes().await?;
    existing.retain(|route| route.table == TABLE_MAIN);
    // A container without another network has no path to lose, and the router's rejection explains more than a missing route.
    let is_to_router = |route: &Route| route.link.as_deref().is_some_and(is_container_link);
    if is_container_link(&link.name)
        && existing.iter().all(is_to_router)
        && !prefixes.contains(&OVERLAY)
    {
        prefixes.push(OVERLAY);
    }
    let metric = MIN_METRIC.saturating_add(link.index);
    let route_to = |to: Ipv4Net| Route::new(to).link(&link.name).source(ip);
    let mut routes = vec![route_to(ROUTER_ADDRESS.into()).metric(metric)];
    let metric = metric.saturating_add(extra_metric);
    routes.extend(
        prefixes
            .iter()
            .map(|to| route_to(*to).metric(metric).via(ROUTER_ADDRESS).onlink()),
    );
    container_net.set_routes(&routes).await?;
    let is_other_way = |route: &Route| {
        route.destination == ROUTER_ADDRESS.into() && route.link.as_ref() != Some(&link.name)
    };
    if existing.iter().any(is_other_way) {
        route_replies(container_net, link, ip).await?;
    }
    // This also replaces the routes that a container engine has added to an endpoint, whose metric 0 would precede a flat address.
    let is_current =
        |route: &Route| prefixes.contains(&route.destination) && route.metric == metric;
    existing.retain(|route| {
        (route.via, route.link.as_ref()) == (Some(ROUTER_ADDRESS), Some(&link.name))
            && !is_current(route)
    });
    container_net.delete_routes(&existing).await
}

/// Sends the replies to health checks through the link that has their source address. The router drops them on the container's other links.
async fn route_replies(container_net: &Netlink, link: &Link, ip: Ipv4Addr) -> Result<()> {
    let table = FIRST_LINK_TABLE.saturating_add(link.index);
    let route = Route::new(ROUTER_ADDRESS.into())
        .link(&link.name)
        .table(table);
    container_net.set_routes(&[route]).await?;
    container_net
        .add_rule(
            &lookup(REPLY_PRIORITY, table)
                .from(ip.into())
                .to(ROUTER_ADDRESS.into()),
        )
        .await
}

impl Router {
    /// Updates the routes of the attached containers for which `claims` differ from the applied ones.
    pub(crate) async fn update_container_routes(
        &self,
        state: &RoutingState,
        claims: &Claims,
    ) -> Result<()> {
        let applied = &state.claims;
        if (&applied.nodes, &applied.privileged) == (&claims.nodes, &claims.privileged) {
            return Ok(());
        }
        for (addr, container) in &state.links.attached {
            let ip = addr.ip(self.node);
            if routed_prefixes(*addr, applied) != routed_prefixes(*addr, claims)
                && let Some(router_end) = self.router_net.link(&link_name(ip)).await?
                && let Some((container_net, link)) = find_container_end(&router_end).await?
                // A container can end at any time, and can change its own network. That must not fail changes of others.
                && let Err(error) = set_container_routes((&container_net, &link), *addr, ip, claims).await
            {
                tracing::warn!(%container, %error, "the routes of a container could not be updated");
            }
        }
        Ok(())
    }
}
