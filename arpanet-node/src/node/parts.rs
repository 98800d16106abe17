//! Creates a node from its backends: overlay, discovery, runtime, DNS and their subsystems.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arpanet_consul::ConsulAgent;
use arpanet_core::addr::CONSUL_DNS_PORT;
use arpanet_core::{Cluster, Discovery, ErrorKind, Result, Runtime};
use arpanet_dns::DnsConfig;
use arpanet_docker::DockerRuntime;
use arpanet_gossip::{GossipConfig, GossipDiscovery};
use arpanet_join::{JoinAdmission, JoinConfig};
use arpanet_process::{ProcessConfig, ProcessRuntime, ShimCommand};
use arpanet_util::dual_stack;
use arpanet_weave::WeaveOverlay;
use arpanet_wireguard::WireGuardOverlay;

use crate::agent::descriptor_store::DescriptorStore;
use crate::agent::start_protocol::NodeSpec;
use crate::agent::systemd;
use crate::backends::address_families::FamilyTable;
use crate::backends::cluster_detection::detection_time;
use crate::backends::consul::{ConsulBackend, ConsulInstallation, consul_image};
use crate::backends::overlay::OverlayParts;
use crate::backends::peer_search::PeerSearch;
use crate::config::networks::NetworkConfig;
use crate::config::settings::{DiscoveryKind, DnsKind, NodeSettings, OverlayKind, RuntimeKind};
use crate::config::{DEFAULT_CONFIG_FILE, HostConfig};
use crate::dns::ClusterDns;
use crate::docker::api::DockerApiSubsystem;
use crate::docker::certificates::DockerCertificates;
use crate::docker::network_driver::{NetworkDriverSubsystem, ensure_proxy};
use crate::host;
use crate::host::network::HostNetworkSubsystem;
use crate::state::json_files::{MembershipFile, NodeState, load_or_create_identity};
use crate::state::operator::OperatorState;

/// An engine that takes longer to respond is considered to be starting.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(1);

/// A node, and the parts of it that the API uses.
#[derive(Debug, Clone)]
pub(crate) struct NodeParts {
    pub(crate) cluster: Cluster,
    pub(crate) descriptors: DescriptorStore,
    pub(crate) dns: Arc<ClusterDns>,
    pub(crate) host_network: Arc<HostNetworkSubsystem>,
    pub(crate) operator_state: Arc<OperatorState>,
    /// `None` in simulations.
    pub(crate) peer_search: Option<Arc<PeerSearch>>,
    /// `None` with weave.
    pub(crate) wireguard: Option<Arc<WireGuardOverlay>>,
    pub(crate) weave: Option<Arc<WeaveOverlay>>,
    pub(crate) consul: Option<Arc<ConsulAgent>>,
    /// `None` without a Docker engine.
    pub(crate) docker_networks: Option<Arc<NetworkDriverSubsystem>>,
}

impl NodeParts {
    /// Creates the node without starting it. Hosts that are not members yet have no `state`. Only these fail without the Docker engine, and download
    /// images.
    ///
    /// # Errors
    /// [`Corrupt`](ErrorKind::Corrupt) for a damaged state file, and the errors of the backends.
    pub(crate) async fn build(
        config: &HostConfig,
        networks: &NetworkConfig,
        node: &NodeSpec,
        state: Option<&NodeState>,
    ) -> Result<Self> {
        let is_new = state.is_none();
        let (paths, settings) = (config.paths(), &node.settings);
        let descriptors = DescriptorStore::open(&paths);
        if is_new {
            descriptors.close_inherited();
        }
        let operator_state = Arc::new(OperatorState::open(&paths)?);
        let identity = load_or_create_identity(&paths)?;
        let mut is_engine_starting = false;
        if settings.runtime == RuntimeKind::Docker && !is_new {
            // A starting engine needs the driver, and responds only afterwards. So the node must not wait for its containers.
            ensure_proxy(&paths).await?;
            is_engine_starting = !engine_responds(config).await?;
        }
        if !is_engine_starting && runs_containers_at_start(config, settings)? {
            // systemd starts no container before this service is ready; see docker-scope.conf.
            systemd::notify_ready();
        }
        let overlay = OverlayParts::build(config, settings, &descriptors, is_engine_starting)?;
        let gossip = GossipDiscovery::new(
            GossipConfig::default()
                .advertise(node.advertise)
                .with_fixed_key(settings.requires_fixed_key()),
            identity.secret(),
            Arc::clone(&overlay.datagrams),
        )?
        .with_state_file(paths.gossip_file());
        let gossip = Arc::new(gossip);
        let peer_search = Arc::new(PeerSearch::open(
            &paths,
            node,
            Arc::clone(&gossip),
            overlay.datagrams,
        )?);
        let listen = match settings.overlay {
            OverlayKind::Wireguard => dual_stack::any_address(settings.port),
            // Weave has no IPv6.
            OverlayKind::Weave => ([0, 0, 0, 0], settings.port).into(),
        };
        let join = JoinConfig::default()
            .listen(listen)
            .udp_port(settings.port)
            .cluster_detection_time(detection_time(&paths));
        let password_hash = state.and_then(|state| state.verifier.clone());
        let admission = JoinAdmission::new(join, identity).with_password_hash(password_hash);
        let admission = Arc::new(admission);
        let runtime = open_runtime(config, settings.runtime, is_new).await?;

        let dns_config = dns_config(config, node);
        let domain = dns_config.domain.clone();
        let has_acls = settings.dns == DnsKind::Consul && config.consul_token_file.is_some();
        let dns = ClusterDns::new(
            dns_config,
            config,
            overlay.router.clone(),
            runtime.clone(),
            descriptors.clone(),
            has_acls,
        );
        let dns = Arc::new(dns);
        let certificates = Arc::new(DockerCertificates::new(&paths, &domain));

        // Subsystems are created before the cluster that they use.
        let built_cluster = Arc::new(OnceLock::new());
        let host_network = Arc::new(HostNetworkSubsystem::new(
            Arc::clone(&overlay.router),
            Arc::clone(&built_cluster),
            is_new,
        ));
        let docker_networks = match settings.runtime {
            RuntimeKind::Process => None,
            RuntimeKind::Docker => {
                let engine = config.docker_config().socket;
                Some(Arc::new(NetworkDriverSubsystem::new(
                    &paths,
                    engine,
                    Arc::clone(&dns),
                    Arc::clone(&host_network),
                    Arc::clone(&built_cluster),
                )))
            }
        };
        let gossip: Arc<dyn Discovery> = gossip;
        let consul = match settings.discovery {
            DiscoveryKind::Gossip => None,
            DiscoveryKind::Consul => {
                let installation = ConsulInstallation::from_config(config, settings.runtime)?;
                if is_new {
                    installation.prepare().await?;
                }
                let gossip = Arc::clone(&gossip);
                let mut consul = ConsulBackend::new(config, installation, &domain, gossip, is_new)?;
                if is_engine_starting {
                    consul.discovery = consul.discovery.resume_timeout(Duration::ZERO);
                }
                Some(consul)
            }
        };

        let consul_agent = consul
            .as_ref()
            .map(|consul| Arc::clone(&consul.subsystem.agent));
        let mut cluster = Cluster::builder()
            .node(node.address)
            .name(node.name.clone())
            .version(env!("CARGO_PKG_VERSION"))
            .domain(domain.clone())
            .overlay(overlay.overlay)
            .runtime(runtime)
            .prober(overlay.prober)
            .subnet_pool(networks.subnet_pool.clone())
            .rng_seed(rand::random())
            .store(Arc::new(MembershipFile::new(
                &paths,
                settings,
                Arc::clone(&admission),
                state,
            )))
            .admission(admission)
            .subsystem(Arc::clone(&host_network) as _);
        cluster = match consul {
            None => cluster.discovery(gossip),
            Some(consul) => cluster
                .discovery(Arc::new(consul.discovery))
                .key_value(consul.key_value)
                .subsystem(Arc::new(consul.subsystem)),
        };
        // Hosts without a Docker engine need certificates too, for their Docker clients.
        cluster = cluster
            .subsystem(Arc::clone(&dns) as _)
            .subsystem(Arc::clone(&certificates) as _);
        if let Some(endpoint) = node.advertise {
            cluster = cluster.advertise(endpoint);
        }
        if let Some(docker_networks) = &docker_networks {
            let docker_api = DockerApiSubsystem::new(
                &config.docker_config(),
                &domain,
                overlay.router,
                dns.bridge_address(),
                certificates,
                config.docker_api_plaintext.unwrap_or(true),
                Arc::clone(&built_cluster),
            );
            cluster = cluster
                .subsystem(Arc::clone(docker_networks) as _)
                .subsystem(Arc::new(docker_api));
        }
        if is_engine_starting && systemd::is_service() {
            // systemd starts Docker only after this service is ready.
            cluster = cluster.runtime_timeout(Duration::ZERO);
        }
        let cluster = cluster.subsystem(Arc::clone(&peer_search) as _).build()?;
        built_cluster.get_or_init(|| cluster.clone());
        Ok(Self {
            cluster,
            descriptors,
            dns,
            host_network,
            operator_state,
            peer_search: Some(peer_search),
            wireguard: overlay.wireguard,
            weave: overlay.weave,
            consul: consul_agent,
            docker_networks,
        })
    }

    /// Returns the address families of all members. `None` if this node does not track them.
    pub(crate) async fn family_table(&self) -> Option<FamilyTable> {
        let families = self.peer_search.as_ref()?.families.as_ref()?;
        families.table().await.ok()
    }
}

/// Whether weave or Consul run as containers.
fn runs_containers_at_start(config: &HostConfig, settings: &NodeSettings) -> Result<bool> {
    let needs_weave_image = settings.overlay == OverlayKind::Weave
        && host::find_weaver(config.weaver.as_deref())?.is_none();
    let needs_consul_image =
        settings.discovery == DiscoveryKind::Consul && consul_image(config).is_some();
    Ok(needs_weave_image || needs_consul_image)
}

async fn engine_responds(config: &HostConfig) -> Result<bool> {
    if systemd::is_service() && !systemd::is_active(systemd::DOCKER_UNIT) {
        return Ok(false);
    }
    let engine = DockerRuntime::open(config.docker_config())?;
    Ok(matches!(
        tokio::time::timeout(ENGINE_TIMEOUT, engine.version()).await,
        Ok(Ok(_))
    ))
}

fn dns_config(config: &HostConfig, node: &NodeSpec) -> DnsConfig {
    let upstreams = config.upstreams.clone().unwrap_or_default();
    let mut dns = DnsConfig::default().upstreams(upstreams);
    if let Some(domain) = &config.domain {
        dns = dns.domain(domain);
    }
    match node.settings.dns {
        DnsKind::Watch => dns,
        DnsKind::Consul => dns.forward_zone((node.address.discovery(), CONSUL_DNS_PORT).into()),
    }
}

async fn open_runtime(
    config: &HostConfig,
    kind: RuntimeKind,
    is_new: bool,
) -> Result<Arc<dyn Runtime>> {
    let paths = config.paths();
    match kind {
        RuntimeKind::Process => {
            let shim = ShimCommand::new(host::current_program()?).arg("shim");
            let hidden = [paths.state_dir(), paths.run_dir()].into_iter();
            let hidden = hidden.chain(Path::new(DEFAULT_CONFIG_FILE).parent());
            let config = ProcessConfig::new(paths.containers_dir(), shim);
            let config = hidden.fold(config, ProcessConfig::hide);
            Ok(Arc::new(ProcessRuntime::open(config).await?))
        }
        RuntimeKind::Docker => {
            let docker = config.docker_config().labels(paths.labels_file());
            let runtime = DockerRuntime::open(docker)?;
            // A member resumes also without the engine.
            if is_new {
                let version = runtime.version().await.map_err(|error| {
                    error.with_hint(
                        "start the engine or wait until it has started, or use --runtime process",
                    )
                })?;
                tracing::info!(%version, "found the Docker engine");
            }
            Ok(Arc::new(runtime))
        }
    }
}

/// Restores the original DNS settings of running Docker containers. Does nothing if the engine is not running.
///
/// # Errors
/// If the `resolv.conf` of a container cannot be written.
pub(crate) async fn restore_container_resolvers(config: &HostConfig) -> Result<()> {
    let docker = config.docker_config();
    if !docker.socket.exists() {
        return Ok(());
    }
    match DockerRuntime::open(docker)?.restore_resolvers().await {
        Err(error) if error.kind() == ErrorKind::Unavailable => Ok(()),
        result => result,
    }
}
