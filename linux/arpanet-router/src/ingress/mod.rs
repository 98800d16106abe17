//! Forwards public ports to containers, with the address of the client. `docs/contributing/architecture/ingress.md` follows a packet.
//!
//! Nothing is installed until the cluster has a public port. Everything for IPv4 outlives the process.

mod connections;
mod forward_chain;
mod host;
mod host_ports;
mod host_table;
mod inline_form;
mod instance;
mod ipv6_clients;
mod keys;
mod marks;
mod relay;
mod reservations;
mod router_policy;
mod table_cache;
#[cfg(test)]
mod tests;
mod udp_timeout;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::ingress::{IngressPlan, IngressPort, PublicPort};
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::HostSnapshot;
use arpanet_netlink::nftables::Table;
use tokio::time::Instant;

use self::host::HostIngress;
pub(crate) use self::host::remove as remove_from_host;
pub(crate) use self::host_ports::reserved_ports;
pub use self::inline_form::client_prefix;
use self::ipv6_clients::Ipv6Clients;
use self::reservations::Reservations;
use self::router_policy::{OverlayPath, TUNNEL_OVERHEAD, TUNNEL_REMOTE};
use self::table_cache::TableCache;
use crate::router::Router;
use crate::routing_policy::mac_address_for;

/// The host redirects all public ports to this address, which no node has.
pub(crate) const INGRESS_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 255, 0, 0);
/// The router's VXLAN link to all other routers. The overlay itself carries only addresses of the cluster.
pub(crate) const TUNNEL_LINK: &str = "ingress0";
/// The mark of a packet that the router sends to a client of ingress.
pub(crate) const TO_HOST_MARK: u32 = marks::Mark::ToHost.number();
/// Time for which the host keeps its rules without any port. A starting node can lack the records of the others.
const LINGER_TIME: Duration = Duration::from_secs(30);

/// The plan, and the parts of it that the kernel has.
#[derive(Debug, Default)]
pub(crate) struct IngressState {
    /// `None` until the cluster logic sets it. The rules of a previous process stay meanwhile.
    plan: Option<Arc<IngressPlan>>,
    /// The MTU of the overlay for which the router's link, routes and rules exist.
    mtu: Option<u16>,
    /// The inputs are the plan, the MTU, and whether a path is narrow.
    table_cache: TableCache<(Arc<IngressPlan>, u16, bool)>,
    /// The table that the router has.
    table: Option<Arc<Table>>,
    /// The plan with which the tracked connections were last compared.
    tracked: Option<Arc<IngressPlan>>,
    instances: BTreeMap<Ipv4Addr, BTreeSet<IngressPort>>,
    host: HostIngress,
    reservations: Reservations,
    ipv6_clients: Ipv6Clients,
    unused_since: Option<Instant>,
    /// The last error in the router.
    error: Option<String>,
}

/// What a pass of ingress covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// A deploy changes the targets of a port many times, and only the router knows them.
    Router,
    RouterAndHost,
    /// Both, with the parts that other programs can have removed.
    Verification,
}

impl Router {
    pub(crate) async fn set_ingress(&self, plan: &IngressPlan) -> Result<()> {
        let mut ingress = self.ingress.lock().await;
        ingress.plan = Some(Arc::new(plan.clone()));
        let scope = match ingress.host.is_current_for(plan) && ingress.error.is_none() {
            true => Scope::Router,
            false => Scope::RouterAndHost,
        };
        self.apply_ingress(&mut ingress, scope).await
    }

    /// Notes the links and addresses of the host, for the next [refresh](Self::refresh_ingress).
    pub(crate) async fn observe_for_ingress(&self, host: &HostSnapshot) {
        self.ingress.lock().await.host.observe(host);
    }

    /// Adapts ingress to the programs of the host. With `verify`, it also restores missing parts.
    pub(crate) async fn refresh_ingress(&self, verify: bool) {
        let mut ingress = self.ingress.lock().await;
        // `ingress_problems` reports the error.
        let scope = if verify {
            Scope::Verification
        } else {
            Scope::RouterAndHost
        };
        let _ = self.apply_ingress(&mut ingress, scope).await;
    }

    /// Configures a container again, because its link is new.
    pub(crate) async fn refresh_instance(&self, ip: Ipv4Addr) {
        let mut ingress = self.ingress.lock().await;
        if ingress.instances.remove(&ip).is_some() {
            let _ = self.apply_ingress(&mut ingress, Scope::RouterAndHost).await;
        }
    }

    pub(crate) async fn ingress_problems(&self) -> BTreeMap<PublicPort, Error> {
        let ingress = self.ingress.lock().await;
        let plan = ingress.plan.clone().unwrap_or_default();
        let mut problems = ingress.host.problems(&plan);
        if let Some(error) = &ingress.error {
            let hint = "ingress needs Linux 5.6 or later, with the modules of nftables and VXLAN";
            problems.extend(plan.ports.keys().map(|port| (*port, (error.clone(), hint))));
        }
        let to_error = |(reason, hint)| Error::new(ErrorKind::Unavailable, reason).with_hint(hint);
        let problems = problems.into_iter();
        problems.map(|(port, it)| (port, to_error(it))).collect()
    }

    pub(crate) async fn ingress_connections(&self) -> Result<BTreeMap<PublicPort, u64>> {
        let plan = self.ingress.lock().await.plan.clone().unwrap_or_default();
        if plan.ports.is_empty() {
            return Ok(BTreeMap::new());
        }
        let count = connections::counts(self.namespace()).await?;
        Ok(plan.ports.keys().map(|it| (*it, count(*it))).collect())
    }

    async fn apply_ingress(&self, ingress: &mut IngressState, scope: Scope) -> Result<()> {
        let verify = scope == Scope::Verification;
        let Some(plan) = ingress.plan.clone() else {
            return Ok(());
        };
        let (path, is_on_host) = {
            let state = self.state.lock().await;
            let path = OverlayPath {
                uplink: &self.uplink,
                mtu: state.mtu,
                has_narrow_path: !state.path_mtus.is_empty(),
            };
            (path, state.has_ingress_rule)
        };
        let mut result = Ok(());
        if is_on_host || ingress.table.is_some() || *plan != IngressPlan::default() {
            result = self.apply_in_router(ingress, &plan, path, verify).await;
        }
        if result.is_ok() && scope != Scope::Router && (is_on_host || !plan.ports.is_empty()) {
            result = self
                .apply_on_host(ingress, plan, verify || !is_on_host)
                .await;
        }
        ingress.error = result.as_ref().err().map(Error::message_with_causes);
        result
    }

    async fn apply_in_router(
        &self,
        ingress: &mut IngressState,
        plan: &Arc<IngressPlan>,
        path: OverlayPath<'_>,
        verify: bool,
    ) -> Result<()> {
        let mtu = path.mtu;
        let inputs = (Arc::clone(plan), mtu, path.has_narrow_path);
        let build = || router_policy::table(self.node, path, plan);
        let table = ingress.table_cache.get(inputs, build);
        let earlier = ingress.table.take();
        if earlier.as_ref() != Some(&table) {
            let (router, copy) = (self.namespace().clone(), Arc::clone(&table));
            let update = move || match earlier {
                Some(earlier) => copy.update_from(&earlier, &router),
                None => copy.update(&router),
            };
            self.table_updates.run(update).await?;
        }
        ingress.table = Some(table);
        // A repair can have replaced the link to the host.
        if verify || ingress.mtu != Some(mtu) {
            self.set_up_tunnel(mtu).await?;
            if ingress.mtu.replace(mtu) != Some(mtu) {
                ingress.instances.clear();
            }
        }
        ingress
            .instances
            .retain(|ip, ports| plan.local_instances.get(ip) == Some(ports));
        for (ip, ports) in &plan.local_instances {
            if ingress.instances.contains_key(ip) {
                continue;
            }
            // A container can end at any time, and can change its own network. That must not affect others.
            let (is_proxy, mtu) = (plan.local_proxies.contains(ip), mtu - TUNNEL_OVERHEAD);
            if let Err(error) = instance::prepare(&self.router_net, *ip, ports, is_proxy, mtu).await
            {
                tracing::warn!(%ip, %error, "a container could not be prepared for ingress");
            }
            ingress.instances.insert(*ip, ports.clone());
        }
        connections::delete_stale(self.namespace(), ingress.tracked.as_deref(), plan).await?;
        ingress.tracked = Some(Arc::clone(plan));
        Ok(())
    }

    async fn set_up_tunnel(&self, mtu: u16) -> Result<()> {
        let net = &self.router_net;
        let mtu = u32::from(mtu - TUNNEL_OVERHEAD);
        let link = net.link(TUNNEL_LINK).await?;
        if link.is_none() {
            // Without ARP, a link sends frames to its own address. All routers therefore have the same.
            let mac = mac_address_for(INGRESS_ADDRESS);
            net.add_vxlan(TUNNEL_LINK, mac, self.node.docker(), TUNNEL_REMOTE)
                .await?;
        }
        if !link.is_some_and(|link| link.up && link.mtu == mtu) {
            net.set_mtu(TUNNEL_LINK, mtu).await?;
            net.set_link_up(TUNNEL_LINK, true).await?;
        }
        self.namespace().set_sysctls(router_policy::SYSCTLS)?;
        udp_timeout::set_in_router(self.namespace())?;
        net.set_routes(&router_policy::routes(self.node, &self.uplink.link))
            .await?;
        net.add_rules(&router_policy::rules(&self.uplink.link))
            .await
    }

    async fn apply_on_host(
        &self,
        ingress: &mut IngressState,
        plan: Arc<IngressPlan>,
        verify: bool,
    ) -> Result<()> {
        let since = ingress.unused_since.take().unwrap_or_else(Instant::now);
        ingress.unused_since = plan.ports.is_empty().then_some(since);
        let is_needed = !plan.ports.is_empty() || since.elapsed() < LINGER_TIME;
        let (host, config, node) = (
            self.host_net.namespace().clone(),
            self.config.clone(),
            self.node,
        );
        let reserved = ingress.reservations.apply(&host, &config, &plan).await?;
        if !is_needed {
            ingress.host = HostIngress::default();
            ingress.ipv6_clients = Ipv6Clients::default();
            self.table_updates.run(move || host::remove(&host)).await?;
            return self.set_ingress_rule(false).await;
        }
        let mut applied = ingress.host.clone();
        applied.reserved = reserved;
        if applied.is_new() {
            applied.observe(&self.host_net.snapshot().await?);
        }
        self.set_ingress_rule(true).await?;
        let (namespace, applied_plan) = (host.clone(), Arc::clone(&plan));
        let apply = move || {
            applied.apply((&namespace, &config, node), &applied_plan, verify);
            Ok(applied)
        };
        ingress.host = self.table_updates.run(apply).await?;
        let (ports, clients) = (
            ingress.host.ipv6_ports(&plan),
            &ingress.reservations.clients,
        );
        // IPv4 must keep working on an earlier kernel. The next refresh tries again.
        if let Err(error) = ingress.ipv6_clients.apply(&host, ports, clients).await {
            tracing::debug!(%error, "could not open the ports of ingress for IPv6 clients");
        }
        Ok(())
    }

    /// Adds or removes the host's routing rule for [`INGRESS_ADDRESS`].
    async fn set_ingress_rule(&self, is_needed: bool) -> Result<()> {
        let mut state = self.state.lock().await;
        if std::mem::replace(&mut state.has_ingress_rule, is_needed) == is_needed {
            return Ok(());
        }
        let result = async {
            self.sync_host(&mut state, &self.host_net.snapshot().await?)
                .await
        };
        let result = result.await;
        state.has_ingress_rule ^= result.is_err();
        result
    }
}
