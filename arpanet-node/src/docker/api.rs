//! The Docker API of the node at 10.254.A.B, in the router namespace. Only hosts and privileged containers can reach it.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;

use arpanet_core::addr::{DOCKER_API_PORT, DOCKER_TLS_PORT, ROUTER_ADDRESS};
use arpanet_core::blocking::run_blocking;
use arpanet_core::cluster::{Subsystem, SubsystemContext};
use arpanet_core::discovery::{Health, Instance};
use arpanet_core::task::JoinSetExt;
use arpanet_core::watch::Change;
use arpanet_core::{Cluster, Error, ErrorKind, NodeAddr, Result, SystemSubnet};
use arpanet_docker::{ContainerDns, DockerApi, DockerApiConfig, DockerConfig};
use arpanet_macros::async_impl;
use arpanet_netlink::nftables::OwnedTable;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::backends::overlay::RouterHost;
use crate::docker::certificates::DockerCertificates;
use crate::docker::published_ports;

/// Serves the API of the local engine with the certificates of the cluster, and optionally also without TLS.
#[derive(Debug)]
pub(crate) struct DockerApiSubsystem {
    config: DockerApiConfig,
    certificates: Arc<DockerCertificates>,
    plaintext: bool,
    router: Arc<dyn RouterHost>,
    bridge_address: watch::Receiver<Option<Ipv4Addr>>,
    running: Mutex<Option<RunningDockerApis>>,
}

#[derive(Debug)]
struct RunningDockerApis {
    apis: Arc<[DockerApi]>,
    tasks: JoinSet<()>,
    _published_ports: Option<[OwnedTable; 2]>,
}

impl DockerApiSubsystem {
    /// Creates the API of this engine. Starts nothing.
    ///
    /// Containers that are created through it use the DNS server of the cluster: in the router if they are attached to the overlay,
    /// otherwise at `bridge_address`.
    pub(crate) fn new(
        engine: &DockerConfig,
        domain: &str,
        router: Arc<dyn RouterHost>,
        bridge_address: watch::Receiver<Option<Ipv4Addr>>,
        certificates: Arc<DockerCertificates>,
        plaintext: bool,
    ) -> Self {
        let dns = ContainerDns::default()
            .overlay_servers([ROUTER_ADDRESS])
            .search_domains([format!("service.{domain}")]);
        let names = [format!("docker.service.{domain}")];
        Self {
            config: DockerApiConfig::new(engine).dns(dns).dns_names(names),
            certificates,
            plaintext,
            router,
            bridge_address,
            running: Mutex::new(None),
        }
    }

    async fn listen(&self, node: NodeAddr, port: u16) -> Result<TcpListener> {
        let addr = SocketAddr::from((node.docker(), port));
        let router = self.router.router_namespace().await?;
        router.run(|| TcpListener::bind(addr))?.map_err(|source| {
            let message =
                format!("the Docker API could not listen on {addr} in the router namespace");
            Error::new(ErrorKind::Unavailable, message).with_source(source)
        })
    }
}

#[async_impl]
impl Subsystem for DockerApiSubsystem {
    fn name(&self) -> &'static str {
        "the Docker API"
    }

    async fn start(&self, context: &SubsystemContext) -> Result<()> {
        if self.running.lock().is_some() {
            return Ok(());
        }
        let node = context.membership.local_node.node;
        let cluster = context.cluster.clone();
        let is_flat = move |ip| {
            cluster
                .upgrade()
                .is_some_and(|it| it.plumbing().is_flat_address(ip))
        };
        let config = self.config.clone().also_allow(is_flat);
        let mut apis = vec![DockerApi::serve_tls(
            self.listen(node, DOCKER_TLS_PORT).await?,
            config.clone(),
            self.certificates.server()?,
        )?];
        if self.plaintext {
            let listener = self.listen(node, DOCKER_API_PORT).await?;
            apis.push(DockerApi::serve(listener, config)?);
        }
        let apis: Arc<[DockerApi]> = apis.into();
        let dns = self.config.dns.clone();
        let dns_updates = update_bridge_dns(Arc::clone(&apis), dns, self.bridge_address.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn_boxed(dns_updates);
        let router = self.router.router_namespace().await?;
        let tables = run_blocking(move || published_ports::install(node, &router)).await;
        if let Err(error) = &tables {
            let cause = error.message_with_causes();
            context.warn(format!("published ports are unreachable over the overlay, which needs nftables of Linux 5.12: {cause}"));
        }
        *self.running.lock() = Some(RunningDockerApis {
            apis,
            tasks,
            _published_ports: tables.ok(),
        });
        let instance = Instance::new(
            format!("{node}:docker").parse()?,
            "docker".parse()?,
            node.in_subnet(SystemSubnet::Docker),
            match self.plaintext {
                true => DOCKER_API_PORT,
                false => DOCKER_TLS_PORT,
            },
            node,
        );
        context.discovery.register(instance.clone()).await?;
        if let (Some(running), Some(cluster)) =
            (self.running.lock().as_mut(), context.cluster.upgrade())
        {
            running.tasks.spawn_boxed(async move {
                if let Err(error) = report_engine_health(&cluster, instance).await {
                    tracing::warn!(%error, "could not update the health of the Docker API");
                }
            });
        }
        Ok(())
    }

    async fn stop(&self) -> Result<()> {
        let running = self.running.lock().take();
        if let Some(running) = running {
            for api in running.apis.iter() {
                api.stop().await;
            }
        }
        Ok(())
    }
}

/// Makes the instance of the API fail while the engine is unavailable.
async fn report_engine_health(cluster: &Cluster, instance: Instance) -> Result<()> {
    let mut containers = cluster.runtime()?.watch().await?;
    while let Some(change) = containers.next().await {
        let health = match change {
            Change::Stale => Health::Critical,
            Change::Fresh => Health::Passing,
            _ => continue,
        };
        cluster
            .discovery()
            .register(instance.clone().health(health))
            .await?;
    }
    Ok(())
}

/// Updates the DNS server for containers that are not attached to the overlay.
async fn update_bridge_dns(
    apis: Arc<[DockerApi]>,
    dns: ContainerDns,
    mut bridge_address: watch::Receiver<Option<Ipv4Addr>>,
) {
    loop {
        let address = *bridge_address.borrow_and_update();
        for api in apis.iter() {
            api.set_dns(dns.clone().bridge_servers(address));
        }
        if bridge_address.changed().await.is_err() {
            return;
        }
    }
}
