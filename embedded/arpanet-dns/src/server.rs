//! The DNS server: keeps an index of discovery's data, and serves sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::discovery::Instance;
use arpanet_core::discovery::{Member, NameForm, Selector};
use arpanet_core::task::JoinSetExt;
use arpanet_core::watch::Watch;
use arpanet_core::{AppNet, Discovery, Error, ErrorKind, InstanceId, NodeAddr, Result};
use parking_lot::Mutex;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::handler::QueryHandler;
use crate::listener::{ClientLimits, DnsListener, ListenerKind};
use crate::{ContainerClient, DnsConfig, EngineResolver, SearchList, tcp, udp};

/// Tasks per UDP socket: one can work while another is in a system call.
const TASKS_PER_SOCKET: usize = 2;
const WATCH_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A DNS server for the names of a [`Discovery`]. The caller binds the sockets, in any network namespace.
///
/// The server stops when it is dropped.
///
/// The server derives a container's networks from the source address of its query. For a container in several networks, call `DnsServer::set_client_networks`.
/// The first network with a name answers. `DnsServer::set_declared_names` keeps a name in its network while its containers are stopped.
#[derive(derive_more::Debug)]
#[debug("DnsServer {{ domain: {:?}, .. }}", handler.domain)]
pub struct DnsServer {
    handler: Arc<QueryHandler>,
    /// The addresses of the shared sockets.
    addresses: Mutex<Vec<SocketAddr>>,
    container_limits: ClientLimits,
    /// The search lists of the host and of the container engine.
    search_lists: Mutex<[SearchList; 2]>,
    tasks: Mutex<JoinSet<()>>,
}

impl DnsServer {
    /// Starts serving on these sockets. Returns after the index has all current data, so that the first query is answered.
    ///
    /// Bind the sockets to specific addresses, because responses must come from the address that was queried.
    ///
    /// # Errors
    /// [`InvalidInput`](ErrorKind::InvalidInput) if the domain is invalid or an upstream is this server itself; errors of
    /// [`Discovery::watch`]; [`Internal`](ErrorKind::Internal) if a socket can't be used.
    pub async fn start(
        config: DnsConfig,
        discovery: Arc<dyn Discovery>,
        sockets: Vec<(std::net::UdpSocket, std::net::TcpListener)>,
    ) -> Result<Self> {
        let handler = Arc::new(QueryHandler::new(config)?);
        let mut watches = DiscoveryWatches::subscribe(&*discovery).await?;
        watches.apply_snapshots(&handler).await;
        let server = Self {
            handler: Arc::clone(&handler),
            addresses: Mutex::default(),
            container_limits: ClientLimits::default(),
            search_lists: Mutex::default(),
            tasks: Mutex::default(),
        };
        for (udp, tcp) in sockets {
            server.listen(udp, tcp)?;
        }
        server.spawn(keep_index_current(watches, discovery, handler));
        Ok(server)
    }

    /// Serves on two more sockets. Forwarded queries are limited for each such pair: clients that forge their addresses, which
    /// is possible on Docker's bridge, can block only other clients of the same pair.
    ///
    /// # Errors
    /// Same as [`start`](Self::start).
    pub fn listen(&self, udp: std::net::UdpSocket, tcp: std::net::TcpListener) -> Result<()> {
        self.add_listener(udp, tcp, ListenerKind::Shared)
    }

    /// Like [`listen`](Self::listen), for an address in the host's `resolv.conf`. All queries outside of the domain are forwarded
    /// unchanged, so a container cannot take over a name that the host uses.
    ///
    /// Serves the sockets until the returned future is dropped, which closes them. The caller must drop it if their address becomes an upstream.
    ///
    /// # Errors
    /// [`Internal`](ErrorKind::Internal) if a socket can't be used.
    pub fn serve_host(
        &self,
        udp: std::net::UdpSocket,
        tcp: std::net::TcpListener,
    ) -> Result<impl Future<Output = ()> + Send + use<>> {
        self.serve(udp, tcp, ListenerKind::HostResolver)
    }

    fn serve(
        &self,
        udp: std::net::UdpSocket,
        tcp: std::net::TcpListener,
        kind: ListenerKind,
    ) -> Result<impl Future<Output = ()> + Send + use<>> {
        let (udp, tcp, _) = register_sockets(udp, tcp)?;
        let listener = self.listener(kind);
        Ok(async move {
            tokio::join!(
                udp::serve(udp, Arc::clone(&listener)),
                tcp::serve(tcp, listener)
            );
        })
    }

    /// Declares addresses that are redirected to this server, so that it forwards no queries to them.
    ///
    /// # Errors
    /// [`InvalidInput`](ErrorKind::InvalidInput) if one of them is an upstream.
    pub fn add_own_addresses(&self, addresses: &[SocketAddr]) -> Result<()> {
        self.check_not_self(addresses)?;
        self.addresses.lock().extend(addresses);
        // The engine can have this socket as its resolver.
        if let Some(upstreams) = self.handler.engine_upstreams() {
            self.set_engine_upstreams(upstreams.resolvers.clone());
        }
        Ok(())
    }

    fn listener(&self, kind: ListenerKind) -> Arc<DnsListener> {
        let limits = match kind {
            ListenerKind::Container(..) => self.container_limits.clone(),
            ListenerKind::Shared | ListenerKind::HostResolver => ClientLimits::default(),
        };
        Arc::new(DnsListener {
            handler: Arc::clone(&self.handler),
            limits,
            kind,
            inspection: OnceCell::new(),
        })
    }

    fn add_listener(
        &self,
        udp: std::net::UdpSocket,
        tcp: std::net::TcpListener,
        kind: ListenerKind,
    ) -> Result<()> {
        let (udp, tcp, addresses) = register_sockets(udp, tcp)?;
        self.add_own_addresses(&addresses)?;
        let listener = self.listener(kind);
        for _ in 0..TASKS_PER_SOCKET {
            self.spawn(udp::serve(Arc::clone(&udp), Arc::clone(&listener)));
        }
        self.spawn(tcp::serve(tcp, listener));
        Ok(())
    }

    /// Fails if an upstream or the forward zone is one of these sockets.
    fn check_not_self(&self, addresses: &[SocketAddr]) -> Result<()> {
        for (servers, role, hint) in [
            (
                &*self.handler.upstreams(),
                "upstream resolver",
                "use the resolvers of the host, as in /etc/resolv.conf",
            ),
            (
                &self.handler.delegate,
                "server of the forward zone",
                "set another server, or none",
            ),
        ] {
            if let Some(address) = servers
                .resolvers
                .iter()
                .find(|server| reaches_any(**server, addresses))
            {
                let message = format!("the {role} {address} is this DNS server itself");
                return Err(Error::new(ErrorKind::InvalidInput, message).with_hint(hint));
            }
        }
        Ok(())
    }

    /// Serves sockets inside a container until the future is dropped. All queries count as those of `client`.
    ///
    /// All containers together have the limits of one pair of sockets in [`listen`](Self::listen).
    ///
    /// # Errors
    /// [`Internal`](ErrorKind::Internal) if a socket can't be used.
    pub async fn serve_container(
        &self,
        (udp, tcp): (std::net::UdpSocket, std::net::TcpListener),
        client: watch::Receiver<ContainerClient>,
        engine: Arc<dyn EngineResolver>,
    ) -> Result<()> {
        let kind = ListenerKind::Container(client, engine);
        self.serve(udp, tcp, kind)?.await;
        Ok(())
    }

    /// Replaces the resolvers for names outside of the domain. Ignores addresses of this server, which would cause a loop.
    pub fn set_upstreams(&self, mut upstreams: Vec<SocketAddr>) {
        let addresses = self.addresses.lock();
        upstreams.retain(|upstream| !reaches_any(*upstream, &addresses));
        self.handler.set_upstreams(upstreams);
    }

    /// Replaces the search domains that containers inherit from their host.
    pub fn set_search_list(&self, search_list: SearchList) {
        self.change_search_lists(|[of_host, _]| *of_host = search_list);
    }

    /// Replaces the settings that the container engine gives to its containers. Unless `upstreams` has only addresses of this
    /// server, containers use them instead of the other upstream resolvers.
    pub fn set_engine_settings(&self, upstreams: Vec<SocketAddr>, search_list: SearchList) {
        self.set_engine_upstreams(upstreams);
        self.change_search_lists(|[_, of_engine]| *of_engine = search_list);
    }

    fn set_engine_upstreams(&self, mut upstreams: Vec<SocketAddr>) {
        let addresses = self.addresses.lock();
        upstreams.retain(|upstream| !reaches_any(*upstream, &addresses));
        self.handler.set_engine_upstreams(upstreams);
    }

    fn change_search_lists(&self, change: impl FnOnce(&mut [SearchList; 2])) {
        let mut lists = self.search_lists.lock();
        change(&mut lists);
        self.handler.index_mut().search_list = lists[0].union(&lists[1]);
    }

    /// Sets or removes the networks of the local container with this address. Without them, a container is assumed to be only in
    /// the network that contains its address. The first network that has a name provides all its addresses.
    pub fn set_client_networks(&self, client: Ipv4Addr, networks: Option<Vec<AppNet>>) {
        self.handler
            .index_mut()
            .set_client_networks(client, networks);
    }

    /// Sets the host-local networks of the container with this address, each with the cluster's networks that it precedes.
    ///
    /// The container's engine resolves a name that is [declared](Self::set_declared_names) in such a network.
    pub fn set_local_networks(&self, client: Ipv4Addr, networks: Vec<(String, Vec<AppNet>)>) {
        let declared = &mut self.handler.index_mut().declared;
        declared.set_local_networks(client, networks);
    }

    /// Replaces the names of the existing containers, in lower case. Such a name stays in its network while no container with it runs.
    ///
    /// A key is the subnet of a network of the cluster, or the name of a host-local network. The service `web` is `web.service`.
    /// The group `db` is `@db`, and no other source answers for its name.
    pub fn set_declared_names(&self, names: BTreeMap<String, BTreeSet<String>>) {
        self.handler.index_mut().declared.set_names(names);
    }

    /// Returns the network from which a container with these networks gets a name. `None` if none of them has an instance of it.
    #[must_use]
    pub fn network_of_name(
        &self,
        name: &str,
        form: NameForm,
        networks: &[AppNet],
    ) -> Option<AppNet> {
        let (index, name) = (self.handler.index(), name.to_ascii_lowercase());
        index.matching(&name, None, form, Some(networks)).network
    }

    /// Hides the instances that these nodes have in these subnets. Replaces the previous set.
    ///
    /// The server identifies networks by their subnet. On these nodes, the subnet belongs to another network than on this host.
    pub fn set_hidden_subnets(&self, hidden: BTreeSet<(NodeAddr, AppNet)>) {
        self.handler.index_mut().set_hidden(hidden);
    }

    /// Replaces the instances with the [names of groups](arpanet_core::cluster::SubsystemContext::group_names), which discovery lacks.
    pub fn set_group_names(&self, instances: Vec<Instance>) {
        self.handler.index_mut().set_group_names(instances);
    }

    /// Sets the containers whose instances have no names, by their nodes and names. Replaces those of an earlier call.
    pub fn set_hidden_containers(&self, hidden: &BTreeSet<(NodeAddr, String)>) {
        self.handler.index_mut().set_hidden_containers(hidden);
    }

    /// Resolves a name of the domain in all networks, such as `web`, `node1`, `v2.web` or `web.service.consul`. Returns no
    /// addresses for other names, or if the server of the forward zone does not respond.
    pub async fn resolve(&self, name: &str) -> Vec<Ipv4Addr> {
        self.handler.resolve(name).await
    }

    /// Stops receiving datagrams and connections until [`resume`](Self::resume). They wait in their sockets, from which another
    /// process can receive them. This also applies to sockets that are added later.
    ///
    /// Returns when the queries in progress have been answered. If it is cancelled, the server stays paused.
    pub async fn pause(&self) {
        self.handler.gate.set_paused(true);
        self.handler.gate.wait_until_idle().await;
    }

    /// Ends a [`pause`](Self::pause). Does nothing if the server is not paused.
    pub fn resume(&self) {
        self.handler.gate.set_paused(false);
    }

    /// Stops the server and closes its sockets. A second call does nothing.
    pub async fn stop(&self) {
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().spawn_boxed(task);
    }
}

/// The watches that supply the index.
struct DiscoveryWatches {
    instances: Watch<InstanceId, Instance>,
    members: Watch<NodeAddr, Member>,
}

impl DiscoveryWatches {
    async fn subscribe(discovery: &dyn Discovery) -> Result<Self> {
        Ok(Self {
            members: discovery.watch_members().await?,
            instances: discovery.watch(Selector::All).await?,
        })
    }

    /// Waits for the first change of both watches, which contains all data.
    async fn apply_snapshots(&mut self, handler: &QueryHandler) -> Option<()> {
        let members = self.members.next().await?;
        let instances = self.instances.next().await?;
        let mut index = handler.index_mut();
        index.apply_members(members);
        index.apply_instances(instances);
        Some(())
    }

    /// Applies changes until a watch ends.
    async fn apply_changes(&mut self, handler: &QueryHandler) -> Option<()> {
        loop {
            tokio::select! {
                change = self.members.next() => {
                    let change = change?;
                    handler.index_mut().apply_members(change);
                }
                change = self.instances.next() => {
                    let change = change?;
                    handler.index_mut().apply_instances(change);
                }
            }
        }
    }
}

/// Applies changes to the index. Restarts the watches when one ends; meanwhile the index keeps the last known data.
async fn keep_index_current(
    mut watches: DiscoveryWatches,
    discovery: Arc<dyn Discovery>,
    handler: Arc<QueryHandler>,
) {
    loop {
        watches.apply_changes(&handler).await;
        tracing::debug!("a watch of discovery has ended");
        watches = loop {
            sleep(WATCH_RETRY_INTERVAL).await;
            match DiscoveryWatches::subscribe(&*discovery).await {
                Ok(watches) => break watches,
                Err(error) => tracing::debug!(%error, "can't watch discovery"),
            }
        };
    }
}

/// Registers sockets with Tokio. Also returns their addresses.
fn register_sockets(
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
) -> Result<(Arc<UdpSocket>, TcpListener, [SocketAddr; 2])> {
    let register = || {
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        let addresses = [udp.local_addr()?, tcp.local_addr()?];
        Ok((
            Arc::new(UdpSocket::from_std(udp)?),
            TcpListener::from_std(tcp)?,
            addresses,
        ))
    };
    register().map_err(|source: std::io::Error| {
        Error::new(ErrorKind::Internal, "can't use a DNS socket").with_source(source)
    })
}

/// Whether a query to the address `to` reaches a socket that is bound to one of these addresses.
fn reaches_any(to: SocketAddr, addresses: &[SocketAddr]) -> bool {
    addresses.iter().any(|bound| {
        let (to_ip, bound_ip) = (to.ip().to_canonical(), bound.ip().to_canonical());
        let is_local_wildcard =
            bound_ip.is_unspecified() && (to_ip.is_loopback() || to_ip.is_unspecified());
        to.port() == bound.port() && (to_ip == bound_ip || is_local_wildcard)
    })
}
