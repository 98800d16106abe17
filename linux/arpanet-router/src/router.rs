//! The router's network namespace and its connection to the host.
//!
//! [`Router`] compares the desired [`RoutingState`] with the kernel's state and applies the differences. The rules and
//! routes are defined in [`routing_policy`], links of containers in [`container_links`], and the host's side in [`host_routing`].

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::blocking::SerialExecutor;
use arpanet_core::{AppAddr, Error, ErrorKind, NodeAddr, Result, SystemSubnet};
use arpanet_netlink::{HostSnapshot, Namespace, Netlink, RecordedChange, Route, UndoLog};
use tokio::sync::{Mutex, watch};

use crate::config::RouterConfig;
use crate::ingress::IngressState;
use crate::lost_addresses::LostAddresses;
use crate::resets::PendingResets;
use crate::routing_state::RoutingState;
use crate::uplink::{Uplink, UplinkKind, uplink_mac_address};
use crate::{claims, container_links, host_policy, host_routing, routing_policy};

/// Name of the host's link to the router. It has the address 10.255.A.B.
pub const HOST_LINK: &str = "arpanet0";
/// Name of the other end, in the router.
pub(crate) const ROUTER_LINK: &str = "host0";
/// Time limit for the kernel to activate a new link.
pub(crate) const LINK_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The router of the local node. Its kernel state outlives the process and is adopted by the next launch.
#[derive(Debug)]
pub struct Router {
    pub(crate) node: NodeAddr,
    pub(crate) config: RouterConfig,
    pub(crate) uplink: Uplink,
    pub(crate) host_net: Netlink,
    pub(crate) router_net: Netlink,
    pub(crate) undo_log: Arc<UndoLog>,
    /// Is locked before `state`.
    pub(crate) ingress: Mutex<IngressState>,
    pub(crate) state: Mutex<RoutingState>,
    pub(crate) lost: LostAddresses,
    pub(crate) resets: watch::Sender<PendingResets>,
    /// Orders the changes of nftables, which continue after a cancellation.
    pub(crate) table_updates: SerialExecutor,
}

impl Router {
    /// Creates the router and the host's routes to it, or adopts those of a previous process.
    ///
    /// # Errors
    /// Errors of netlink and of the undo log. The caller rolls back the changes that were made until then.
    pub async fn launch(
        config: &RouterConfig,
        uplink: Uplink,
        host: Netlink,
        undo_log: Arc<UndoLog>,
        node: NodeAddr,
        mtu: u16,
    ) -> Result<Self> {
        let router_net = setup_interfaces(config, &host, &undo_log, node, mtu).await?;
        container_links::delete_incomplete_links(&router_net).await?;
        let snapshot = host.snapshot().await?;
        let mut state = Self::read_kernel_state(node, &uplink, &router_net).await?;
        state.mtu = mtu;
        state.has_ingress_rule = snapshot.rules.iter().any(host_policy::is_ingress_rule);
        state.claim_inputs.resolvers.clone_from(&config.resolvers);
        let claim_routes = snapshot
            .routes
            .iter()
            .filter(|route| host_policy::is_claim_route(route));
        state.claim_inputs.adopted =
            claims::adopted_prefixes(claim_routes.map(|route| route.destination));
        container_links::set_container_mtu(&router_net, mtu).await?;
        let router = Self {
            node,
            config: config.clone(),
            uplink,
            host_net: host,
            router_net,
            undo_log,
            ingress: Mutex::default(),
            state: Mutex::new(state),
            lost: LostAddresses::default(),
            resets: watch::Sender::default(),
            table_updates: SerialExecutor::default(),
        };
        router
            .sync_host(&mut *router.state.lock().await, &snapshot)
            .await?;
        Ok(router)
    }

    /// Restores missing parts in the router and on the host, and sets the MTU of all links, in bytes.
    ///
    /// # Errors
    /// See [`launch`](Self::launch).
    pub async fn reconcile(&self, mtu: u16) -> Result<()> {
        let mut state = self.state.lock().await;
        self.reconcile_locked(&mut state, mtu).await
    }

    /// Adapts to the host's routes and rules, and restores the parts that other programs removed. Returns whether any were missing.
    ///
    /// # Errors
    /// See [`launch`](Self::launch).
    pub async fn repair(&self) -> Result<bool> {
        let mut state = self.state.lock().await;
        let host = self.host_net.snapshot().await?;
        let result = self.repair_locked(&mut state, &host).await;
        drop(state);
        self.observe_for_ingress(&host).await;
        result
    }

    async fn repair_locked(&self, state: &mut RoutingState, host: &HostSnapshot) -> Result<bool> {
        let missing = self.missing_changes(state, host).await;
        let Some(first) = missing.first() else {
            self.sync_host(state, host).await?;
            return Ok(false);
        };
        tracing::warn!(%first, "part of the node's network configuration was removed by another program; restoring it");
        let mtu = state.mtu;
        self.reconcile_locked(state, mtu).await?;
        Ok(true)
    }

    /// Returns the changes to the host that were made by this node and are not in effect any more.
    async fn missing_changes(
        &self,
        state: &RoutingState,
        host: &HostSnapshot,
    ) -> Vec<RecordedChange> {
        let mut changes = self.undo_log.active_changes().await;
        changes.extend(host_policy::address_changes(self.node));
        changes.extend(
            state
                .installed_claim_routes
                .iter()
                .cloned()
                .map(RecordedChange::AddRoute),
        );
        changes.retain(|change| host.lacks(change));
        changes
    }

    async fn reconcile_locked(&self, state: &mut RoutingState, mtu: u16) -> Result<()> {
        setup_interfaces(&self.config, &self.host_net, &self.undo_log, self.node, mtu).await?;
        state.mtu = mtu;
        self.router_net
            .set_mtu(&self.uplink.link, mtu.into())
            .await?;
        container_links::set_container_mtu(&self.router_net, mtu).await?;
        let current = Self::read_kernel_state(self.node, &self.uplink, &self.router_net).await?;
        state.installed_rules = current.installed_rules;
        state.installed_flat_routes = current.installed_flat_routes;
        let routes: Vec<Route> = state
            .peer_allowed_ips
            .iter()
            .flat_map(|(peer, allowed_ips)| {
                let addresses = routing_policy::peer_addresses(*peer, allowed_ips);
                addresses
                    .into_iter()
                    .map(|ip| self.route_to_peer(state, *peer, ip))
            })
            .collect();
        self.set_neighbours(state.peer_allowed_ips.keys().copied())
            .await?;
        self.router_net.set_routes(&routes).await?;
        self.sync_host(state, &self.host_net.snapshot().await?)
            .await
    }

    /// Reads the state that a previous process left in the kernel.
    async fn read_kernel_state(
        node: NodeAddr,
        uplink: &Uplink,
        router_net: &Netlink,
    ) -> Result<RoutingState> {
        let routes = router_net.routes().await?;
        let flat_routes = routes
            .iter()
            .filter(|route| route.table == routing_policy::TABLE_FLAT && route.link.is_some())
            .cloned()
            .collect();
        let stale_routes = routes
            .iter()
            .filter(|route| routing_policy::is_peer_route(uplink, route))
            .map(|route| (route.destination.addr(), route.clone()))
            .collect();
        let mut rules = router_net.rules().await?;
        rules.retain(routing_policy::is_dynamic_rule);
        let flat_addresses = rules
            .iter()
            .filter(|rule| rule.priority == routing_policy::PRIORITY_FLAT)
            .filter_map(|rule| Some(rule.from?.addr()))
            .collect();
        let links = router_net.links().await?;
        // A router without an uplink is new, and has no rules for its disabled addresses yet.
        let enabled_subnets = match links.iter().any(|link| link.name == uplink.link) {
            true => routing_policy::enabled_subnets(node, &rules),
            false => BTreeSet::new(),
        };
        Ok(RoutingState {
            links: container_links::read_attached_links(&links),
            enabled_subnets,
            flat_addresses,
            stale_routes,
            installed_rules: rules,
            installed_flat_routes: flat_routes,
            ..RoutingState::default()
        })
    }

    /// Returns the router's namespace. It contains the uplink and the cluster's DNS server.
    #[must_use]
    pub const fn namespace(&self) -> &Namespace {
        self.router_net.namespace()
    }

    /// Activates the uplink and disables its reverse path filter. The transport or the remote routers verify source
    /// addresses.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the uplink does not exist.
    pub async fn enable_uplink(&self) -> Result<()> {
        let link = &self.uplink.link;
        let filter = format!("net.ipv4.conf.{link}.rp_filter");
        self.namespace().set_sysctl(&filter, "0")?;
        self.router_net.set_link_up(link, true).await
    }

    /// Adds the peers' routers to the neighbour table of an Ethernet uplink.
    async fn set_neighbours(&self, peers: impl Iterator<Item = NodeAddr> + Send) -> Result<()> {
        if self.uplink.kind != UplinkKind::Ethernet {
            return Ok(());
        }
        let neighbours = peers.map(|peer| (peer.overlay(), uplink_mac_address(peer)));
        self.router_net
            .set_neighbours(&self.uplink.link, neighbours)
            .await
    }

    fn route_to_peer(&self, state: &RoutingState, peer: NodeAddr, ip: Ipv4Addr) -> Route {
        state.route_to_peer(&self.uplink, self.node, peer, ip)
    }

    /// Limits the packets to a peer, in bytes. Senders of larger ones receive the ICMP error "fragmentation needed".
    pub(crate) async fn set_path_mtu(&self, peer: NodeAddr, mtu: Option<u16>) -> Result<()> {
        let mut state = self.state.lock().await;
        if state.path_mtus.get(&peer).copied() == mtu {
            return Ok(());
        }
        let Some(allowed_ips) = state.peer_allowed_ips.get(&peer) else {
            return Ok(());
        };
        let with_mtu = |ip| {
            let mut route = self.route_to_peer(&state, peer, ip);
            route.mtu = mtu.map(u32::from);
            route
        };
        let routes: Vec<Route> = routing_policy::peer_addresses(peer, allowed_ips)
            .into_iter()
            .map(with_mtu)
            .collect();
        self.router_net.set_routes(&routes).await?;
        tracing::info!(%peer, mtu = mtu.unwrap_or(state.mtu), "the MTU of the path to a node has changed");
        match mtu {
            Some(mtu) => state.path_mtus.insert(peer, mtu),
            None => state.path_mtus.remove(&peer),
        };
        self.sync_kernel(&mut state).await
    }

    /// Routes a peer's addresses to it, and returns them. Previous addresses of the peer are removed. If a local container
    /// has the same address, the container receives the packets until the cluster detaches it.
    ///
    /// # Errors
    /// Netlink errors.
    pub async fn set_peer(
        &self,
        peer: NodeAddr,
        allowed_ips: &[AppAddr],
    ) -> Result<BTreeSet<Ipv4Addr>> {
        let mut state = self.state.lock().await;
        let addresses = routing_policy::peer_addresses(peer, allowed_ips);
        let previous = state
            .peer_allowed_ips
            .insert(peer, allowed_ips.to_vec())
            .map(|allowed_ips| routing_policy::peer_addresses(peer, &allowed_ips))
            .unwrap_or_default();
        let new: Vec<Route> = addresses
            .difference(&previous)
            .map(|ip| self.route_to_peer(&state, peer, *ip))
            .collect();
        self.set_neighbours(std::iter::once(peer)).await?;
        self.router_net.set_routes(&new).await?;
        state.stale_routes.retain(|ip, _| !addresses.contains(ip));
        self.release_addresses(&state, peer, previous.difference(&addresses))
            .await?;
        self.sync_kernel(&mut state).await?;
        Ok(addresses)
    }

    /// Deletes the routes to a peer.
    ///
    /// # Errors
    /// Netlink errors.
    pub async fn remove_peer(&self, peer: NodeAddr) -> Result<()> {
        let mut state = self.state.lock().await;
        state.path_mtus.remove(&peer);
        state.claim_inputs.peers.remove(&peer);
        let Some(allowed_ips) = state.peer_allowed_ips.remove(&peer) else {
            return Ok(());
        };
        let addresses = routing_policy::peer_addresses(peer, &allowed_ips);
        self.release_addresses(&state, peer, addresses.iter())
            .await?;
        self.sync_kernel(&mut state).await
    }

    /// Deletes the routes to addresses of a former owner, or redirects them to another peer that has the address.
    async fn release_addresses(
        &self,
        state: &RoutingState,
        peer: NodeAddr,
        addresses: impl Iterator<Item = &Ipv4Addr>,
    ) -> Result<()> {
        let mut addresses = addresses.peekable();
        if addresses.peek().is_none() {
            return Ok(());
        }
        let owners = state.address_owners();
        let (mut removed, mut moved) = (Vec::new(), Vec::new());
        for ip in addresses {
            match owners.get(ip) {
                Some(other) => moved.push(self.route_to_peer(state, *other, *ip)),
                // A deletion without an MTU matches routes with any MTU.
                None => removed.push(routing_policy::route_to_peer(
                    &self.uplink,
                    self.node,
                    peer,
                    *ip,
                )),
            }
        }
        self.router_net.set_routes(&moved).await?;
        self.router_net.delete_routes(&removed).await
    }

    /// Deletes the routes of a previous process whose peers were not configured again. Without a route, senders receive an
    /// error at once.
    ///
    /// # Errors
    /// Netlink errors.
    pub(crate) async fn delete_stale_routes(&self) -> Result<()> {
        let mut state = self.state.lock().await;
        let stale_routes = std::mem::take(&mut state.stale_routes);
        let removed: Vec<Route> = stale_routes.into_values().collect();
        self.router_net.delete_routes(&removed).await?;
        self.sync_kernel(&mut state).await
    }

    /// Enables or disables the node's address in a system subnet.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] for subnets that the router does not manage.
    pub(crate) async fn set_address_enabled(
        &self,
        subnet: SystemSubnet,
        enabled: bool,
    ) -> Result<()> {
        match subnet {
            SystemSubnet::Docker | SystemSubnet::Discovery => {}
            SystemSubnet::Overlay if enabled => return Ok(()),
            SystemSubnet::Overlay => {
                return Err(Error::new(
                    ErrorKind::InvalidInput,
                    "the overlay address of a node can't be disabled",
                )
                .with_hint("use stop to disconnect the node"));
            }
            _ => {
                return Err(Error::new(
                    ErrorKind::InvalidInput,
                    "addresses of plugins are enabled by attaching their containers",
                ));
            }
        }
        let mut state = self.state.lock().await;
        if enabled {
            state.enabled_subnets.insert(subnet);
        } else {
            state.enabled_subnets.remove(&subnet);
        }
        self.sync_kernel(&mut state).await
    }

    /// Sets the flat addresses (prefix /8) of the whole cluster.
    ///
    /// # Errors
    /// Netlink errors.
    pub(crate) async fn allow_flat(&self, addrs: &[AppAddr]) -> Result<()> {
        let mut state = self.state.lock().await;
        state.flat_addresses = addrs.iter().map(|addr| addr.ip()).collect();
        self.sync_kernel(&mut state).await
    }

    /// Applies the desired state to the kernel. Adds new rules and routes before it deletes old ones.
    pub(crate) async fn sync_kernel(&self, state: &mut RoutingState) -> Result<()> {
        if state.is_syncing {
            // A cancelled or failed call has applied some of the changes.
            let current =
                Self::read_kernel_state(self.node, &self.uplink, &self.router_net).await?;
            state.installed_rules = current.installed_rules;
            state.installed_flat_routes = current.installed_flat_routes;
            state.installed_claim_routes = self.host_net.routes().await?;
            state
                .installed_claim_routes
                .retain(host_policy::is_claim_route);
        }
        state.is_syncing = true;
        let routes = state.flat_routes(&self.uplink, self.node);
        let (mut old_routes, new_routes) =
            routing_policy::removed_and_added(&state.installed_flat_routes, &routes);
        self.router_net.set_routes(&new_routes).await?;
        // Deleting a route that was just replaced could delete its replacement.
        old_routes.retain(|old| {
            !new_routes
                .iter()
                .any(|new| (new.destination, new.metric) == (old.destination, old.metric))
        });
        let networks = routing_policy::networks_of(state.local_app_addrs());
        let rules = routing_policy::dynamic_rules(
            self.node,
            &state.enabled_subnets,
            &state.all_flat_addresses(),
            &networks,
        );
        let (old_rules, new_rules) =
            routing_policy::removed_and_added(&state.installed_rules, &rules);
        self.router_net.add_rules(&new_rules).await?;
        for rule in &old_rules {
            self.router_net.delete_rule(rule).await?;
        }
        state.installed_rules = rules;
        self.router_net.delete_routes(&old_routes).await?;
        state.installed_flat_routes = routes;
        self.sync_claims(state).await?;
        state.is_syncing = false;
        Ok(())
    }
}

/// Creates the permanent parts: the namespace, its rules, and its link to the host with the host's address.
async fn setup_interfaces(
    config: &RouterConfig,
    host: &Netlink,
    undo_log: &UndoLog,
    node: NodeAddr,
    mtu: u16,
) -> Result<Netlink> {
    let pin = RecordedChange::PinNamespace {
        path: config.pin.clone(),
    };
    let link = host_policy::link_change(config, node, mtu);
    let routes = host_policy::address_changes(node);
    // Undoes changes of a previous launch with another node address or MTU. Its rules stay until the new ones exist.
    for active_change in undo_log.active_changes().await.into_iter().rev() {
        let is_current = active_change == pin
            || active_change == link
            || host_routing::is_rule(&active_change)
            || routes.contains(&active_change);
        if !is_current {
            undo_log.undo(&active_change).await?;
        }
    }
    undo_log.apply(pin).await?;
    let namespace = Namespace::open(&config.pin)?;
    namespace.set_sysctls(routing_policy::ROUTER_SYSCTLS)?;
    match namespace.set_sysctls(routing_policy::DISABLE_IPV6_SYSCTLS) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        result => result?,
    }
    let router_net = namespace.netlink()?;
    router_net.set_link_up("lo", true).await?;
    for address in routing_policy::router_addresses(node) {
        router_net.add_address("lo", address).await?;
    }
    undo_log.apply(link).await?;
    // A reverse path filter finds the return route of a published port only by its mark.
    host.namespace()
        .set_sysctl(&format!("net.ipv4.conf.{HOST_LINK}.src_valid_mark"), "1")?;
    host.set_link_up(HOST_LINK, true).await?;
    router_net.set_link_up(ROUTER_LINK, true).await?;
    host.wait_for_carrier(HOST_LINK, LINK_UP_TIMEOUT).await?;
    router_net
        .wait_for_carrier(ROUTER_LINK, LINK_UP_TIMEOUT)
        .await?;
    router_net
        .set_routes(&routing_policy::flat_prohibit_routes())
        .await?;
    router_net
        .set_route(&routing_policy::route_to_host(node))
        .await?;
    router_net
        .add_rules(&routing_policy::static_rules())
        .await?;
    router_net
        .delete_rule(&routing_policy::default_local_rule())
        .await?;
    undo_log.apply_all(routes).await?;
    Ok(router_net)
}
