//! The DNS server of the node.
//!
//! It listens in these places:
//!
//! - inside the containers of the network driver ([`sandbox_dns`](crate::dns::sandbox))
//! - in the router namespace, for hosts and for containers that are attached by labels
//! - on the bridge of Docker, for all other containers ([`bridge_dns`](crate::dns::bridge))
//! - on the loopback interface of hosts without systemd-resolved ([`host_dns`](crate::dns::host))
//!
//! The last two leave port 53 of the host free ([`redirect`]). All sockets stay open during a restart ([`descriptor_store`](crate::process::descriptor_store)).

mod anonymous_access;
mod bridge;
pub(crate) mod bridge_filter;
mod clients;
pub(crate) mod host;
pub(crate) mod redirect;

pub(crate) mod sandbox;
mod settings;
mod sockets;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::addr::ROUTER_ADDRESS;
use arpanet_core::blocking::SerialExecutor;
use arpanet_core::cluster::{Subsystem, SubsystemContext};
use arpanet_core::task::JoinSetExt;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result, Runtime};
use arpanet_dns::DnsServer;
use arpanet_macros::async_impl;
use arpanet_netlink::Namespace;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::anonymous_access::AnonymousAccess;
pub(crate) use self::settings::DnsSettings;
pub(crate) use self::sockets::{HeldSockets, open_sockets};
use crate::backends::overlay::RouterHost;
use crate::config::settings::DnsKind;
use crate::dns::bridge::BridgeDns;
use crate::dns::host::{HostDns, remove_entry};
use crate::dns::sandbox::SandboxDns;
use crate::host::resolv_conf::{self, DNS_PORT};
use crate::process::descriptor_store::DescriptorStore;

/// Time for which the queries of a restart wait for complete data. Clients wait for 5 s, and a starting engine may need DNS.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a restart waits for the responses of other servers.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after the start by which all inherited sockets are in use, unless their container or address is gone.
const INHERITED_SOCKET_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves DNS on 169.254.1.1 for containers, and on 10.253.A.B for hosts.
#[derive(Debug)]
pub(crate) struct ClusterDns {
    settings: DnsSettings,
    resolv_conf_writes: SerialExecutor,
    router: Arc<dyn RouterHost>,
    runtime: Arc<dyn Runtime>,
    descriptors: DescriptorStore,
    is_node_ready: watch::Sender<bool>,
    server: Mutex<Option<Arc<DnsServer>>>,
    router_sockets: Mutex<Vec<HeldSockets>>,
    sandboxes: Mutex<Option<Arc<SandboxDns>>>,
    bridge_address: watch::Sender<Option<Ipv4Addr>>,
    tasks: Mutex<JoinSet<()>>,
    /// Set if queries are forwarded to a Consul with ACLs.
    anonymous_access: Option<AnonymousAccess>,
}

impl ClusterDns {
    /// Starts nothing.
    pub(crate) fn new(
        settings: DnsSettings,
        router: Arc<dyn RouterHost>,
        runtime: Arc<dyn Runtime>,
        descriptors: DescriptorStore,
    ) -> Self {
        Self {
            resolv_conf_writes: SerialExecutor::default(),
            router,
            runtime,
            descriptors,
            is_node_ready: watch::Sender::default(),
            server: Mutex::new(None),
            router_sockets: Mutex::default(),
            sandboxes: Mutex::new(None),
            bridge_address: watch::Sender::default(),
            tasks: Mutex::default(),
            anonymous_access: settings.has_acls.then(AnonymousAccess::default),
            settings,
        }
    }

    /// Reports that all local instances are registered, so that the queries which waited during a restart can be answered.
    pub(crate) fn set_node_ready(&self) {
        self.is_node_ready.send_replace(true);
    }

    /// See [`DnsServer::set_hidden_containers`]. Has no effect while the server is not running.
    pub(crate) fn set_hidden_containers(&self, hidden: &BTreeSet<(NodeAddr, String)>) {
        if let Some(server) = &*self.server.lock() {
            server.set_hidden_containers(hidden);
        }
    }

    /// Returns `None` while the server is not running.
    pub(crate) fn server(&self) -> Option<Arc<DnsServer>> {
        self.server.lock().clone()
    }

    /// Returns a recommendation to the operator, if any.
    pub(crate) fn advice(&self) -> Option<String> {
        self.anonymous_access.as_ref()?.advice()
    }

    /// The address on the bridge of Docker, while DNS is served there.
    pub(crate) fn bridge_address(&self) -> watch::Receiver<Option<Ipv4Addr>> {
        self.bridge_address.subscribe()
    }

    /// Returns `None` while the server is not running.
    pub(crate) fn sandboxes(&self) -> Option<Arc<SandboxDns>> {
        self.sandboxes.lock().clone()
    }

    /// Resolves a name like a DNS query of this host.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] while the server is not running.
    pub(crate) async fn resolve(&self, name: &str) -> Result<Vec<Ipv4Addr>> {
        let server = self.server().ok_or_else(|| {
            let message = "the DNS server is not running";
            Error::new(ErrorKind::Unavailable, message)
        })?;
        Ok(server.resolve(name).await)
    }

    pub(crate) const fn kind(&self) -> DnsKind {
        match self.settings.server.forward_zone {
            None => DnsKind::Watch,
            Some(_) => DnsKind::Consul,
        }
    }
}

#[async_impl]
impl Subsystem for ClusterDns {
    fn name(&self) -> &'static str {
        "dns"
    }

    async fn start(&self, context: &SubsystemContext) -> Result<()> {
        if self.server.lock().is_some() {
            return Ok(());
        }
        let router = self.router.router_namespace().await?;
        let node = context.membership.local_node.node;
        let discovery = Arc::clone(&context.discovery);
        let server = DnsServer::start(self.settings.server.clone(), discovery, Vec::new()).await?;
        if self.descriptors.has_inherited() {
            server.pause().await;
        }
        let listen = |ip| listen_in_router(&server, &self.descriptors, &router, ip);
        *self.router_sockets.lock() = vec![listen(ROUTER_ADDRESS)?, listen(node.discovery())?];
        let server = Arc::new(server);
        *self.server.lock() = Some(Arc::clone(&server));
        let bridge = BridgeDns::new(
            Arc::clone(&self.runtime),
            Arc::clone(&server),
            context.clone(),
            self.descriptors.clone(),
            self.bridge_address.clone(),
        );
        let sandboxes = Arc::new(SandboxDns::new(
            Arc::clone(&server),
            context.clone(),
            self.descriptors.clone(),
            self.settings.engine_socket.clone(),
        ));
        *self.sandboxes.lock() = Some(Arc::clone(&sandboxes));
        let (clients_loaded, first_clients) = oneshot::channel();
        let clients = clients::update_clients(
            Arc::clone(&self.runtime),
            Arc::clone(&server),
            sandboxes,
            context.clone(),
            self.settings.engine_socket.clone(),
            self.settings.uses_host_resolvers,
            clients_loaded,
        );
        let mut tasks = self.tasks.lock();
        tasks.spawn_boxed(complete_restart(
            Arc::clone(&server),
            self.descriptors.clone(),
            self.is_node_ready.subscribe(),
            first_clients,
        ));
        let (mut foreign, hiding) = (context.foreign_subnets(), Arc::clone(&server));
        tasks.spawn_boxed(async move {
            foreign.mark_changed();
            while foreign.changed().await.is_ok() {
                hiding.set_hidden_subnets(foreign.borrow_and_update().clone());
            }
        });
        let (mut group_names, naming) = (context.group_names(), Arc::clone(&server));
        server.set_group_names(group_names.borrow_and_update().clone());
        tasks.spawn_boxed(async move {
            while group_names.changed().await.is_ok() {
                let names = group_names.borrow_and_update().clone();
                naming.set_group_names(names);
            }
        });
        let (file_changes, changed_files) = watch::channel(());
        tasks.spawn_boxed(resolv_conf::follow(
            Arc::clone(&server),
            self.settings.uses_host_resolvers,
            file_changes,
        ));
        let writes = self.resolv_conf_writes.clone();
        match self.settings.host.clone() {
            Some(settings) => {
                let server = Arc::clone(&server);
                tasks.spawn_boxed(
                    HostDns {
                        settings,
                        server,
                        writes,
                        descriptors: self.descriptors.clone(),
                    }
                    .run(changed_files),
                )
            }
            // An agent with other settings can have been killed.
            None => tasks.spawn_boxed(async move { remove_entry_or_warn(&writes).await }),
        };
        tasks.spawn_boxed(bridge.run());
        tasks.spawn_boxed(clients);
        if let Some(anonymous_access) = self.anonymous_access.clone() {
            let domain = self.settings.server.domain.clone();
            tasks.spawn_boxed(anonymous_access.watch(server, domain, context.clone()));
        }
        Ok(())
    }

    async fn stop(&self) -> Result<()> {
        let server = self.server.lock().take();
        let is_restart = self.descriptors.is_kept();
        if let Some(server) = server.as_ref().filter(|_| is_restart) {
            // After a timeout, the remaining clients repeat their queries.
            let _ = timeout(PAUSE_TIMEOUT, server.pause()).await;
        }
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        // The holder removes the entry if no agent follows.
        if !is_restart {
            remove_entry_or_warn(&self.resolv_conf_writes).await;
        }
        self.router_sockets.lock().clear();
        self.sandboxes.lock().take();
        self.bridge_address.send_replace(None);
        if let Some(server) = server {
            server.stop().await;
        }
        Ok(())
    }
}

async fn remove_entry_or_warn(writes: &SerialExecutor) {
    if let Err(error) = writes.run(remove_entry).await {
        tracing::warn!(
            error = error.message_with_causes(),
            "the host still lists the agent as a DNS server"
        );
    }
}

/// Answers the queries that have waited, once the answers are complete. Then closes the inherited descriptors that nothing uses.
async fn complete_restart(
    server: Arc<DnsServer>,
    descriptors: DescriptorStore,
    mut is_node_ready: watch::Receiver<bool>,
    first_clients: oneshot::Receiver<()>,
) {
    let mut wait_for_node = async || drop(is_node_ready.wait_for(|is_ready| *is_ready).await);
    let has_all_data = async {
        let _ = first_clients.await;
        wait_for_node().await;
    };
    let _ = timeout(READY_TIMEOUT, has_all_data).await;
    server.resume();
    wait_for_node().await;
    sleep(INHERITED_SOCKET_TIMEOUT).await;
    descriptors.close_inherited();
}

fn listen_in_router(
    server: &DnsServer,
    descriptors: &DescriptorStore,
    router: &Namespace,
    ip: Ipv4Addr,
) -> Result<HeldSockets> {
    let addr = SocketAddr::from((ip, DNS_PORT));
    let sockets = router.run(|| open_sockets(descriptors, addr, |_| Ok(())))?;
    let ((udp, tcp), held) = sockets.map_err(|source| {
        let message = format!("DNS could not listen on {addr} in the router namespace");
        Error::new(ErrorKind::Unavailable, message).with_source(source)
    })?;
    server.listen(udp, tcp)?;
    Ok(held)
}
