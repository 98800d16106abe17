//! Creates a node from its backends: overlay, discovery, runtime, DNS and their subsystems.

mod alerts;
#[cfg_attr(not(feature = "backups"), path = "without_backups.rs")]
mod backups;
mod calls;
mod deployments;
#[cfg_attr(not(feature = "https"), path = "without_https.rs")]
mod https;
mod recent;
mod secrets;
pub(crate) mod settings;

use std::sync::{Arc, Weak};
use std::time::Duration;

use arpanet_client::{NodeLinks, Shutdown};
use arpanet_core::addr::{BACKUPS_PORT, CALL_PORT, DOCKER_ENDPOINT_PORT, SECRETS_PORT};
use arpanet_core::cluster::{ClusterBuilder, Subsystem};
use arpanet_core::{Cluster, DatagramTransport, Discovery, Overlay, Prober, Result, Runtime};
use arpanet_docker::DockerRuntime;
use arpanet_endpoint::{ContainerUsage, Endpoint, EndpointConfig};
use arpanet_gossip::{GossipConfig, GossipDiscovery};
use arpanet_join::{JoinAdmission, JoinConfig, NodeIdentity};
use arpanet_process::ProcessRuntime;
use arpanet_util::dual_stack;

pub(crate) use self::backups::BackupsSubsystem;
use self::calls::CallServer;
use self::https::HttpsSubsystem;
use self::recent::Recent;
pub(crate) use self::secrets::SecretsSubsystem;
use self::settings::ResolvedSettings;
use crate::backends::address_families::FamilyTable;
use crate::backends::cluster_detection::detection_time;
use crate::backends::consul::{ConsulSetup, ConsulSubsystem};
use crate::backends::host_network::HostNetworkSubsystem;
use crate::backends::overlay::{OverlayParts, OverlayStatus};
use crate::backends::peer_search::PeerSearch;
use crate::backends::relays::RelaySubsystem;
use crate::config::settings::OverlayKind;
use crate::dns::ClusterDns;
use crate::docker::api::DockerApiSubsystem;
use crate::docker::certificates::DockerCertificates;
use crate::docker::endpoint::EndpointSubsystem;
use crate::docker::network_driver::NetworkDriverSubsystem;
use crate::docker::observer::ApplicationObserver;
use crate::docker::tls_port::{DIAGNOSIS_PORT, TlsPort};
use crate::host::resources::ResourceReporter;
use crate::process::descriptor_store::DescriptorStore;
use crate::process::systemd;
use crate::state::json_files::{MembershipFile, NodeState, load_or_create_identity};
use crate::state::operator::OperatorState;
use crate::task_subsystem::with_tasks;

/// An engine that takes longer to respond is considered to be starting.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(1);

/// The layers that an embedding program supplies.
#[derive(Debug, Default)]
pub(crate) struct CustomLayers {
    pub(crate) overlay: Option<Arc<dyn Overlay>>,
    pub(crate) discovery: Option<Arc<dyn Discovery>>,
    pub(crate) runtime: Option<Arc<dyn Runtime>>,
    pub(crate) prober: Option<Arc<dyn Prober>>,
    pub(crate) subsystems: Vec<Arc<dyn Subsystem>>,
}

impl CustomLayers {
    pub(crate) const fn has_router(&self) -> bool {
        self.overlay.is_none()
    }
}

/// A node, and the parts of it that the API and its shutdown use.
#[derive(Debug, Clone)]
pub(crate) struct NodeParts {
    pub(crate) cluster: Cluster,
    pub(crate) descriptors: DescriptorStore,
    pub(crate) diagnosis_port: Arc<TlsPort>,
    pub(crate) dns: Arc<ClusterDns>,
    pub(crate) host_network: Arc<HostNetworkSubsystem>,
    pub(crate) operator_state: Arc<OperatorState>,
    /// `None` without gossip.
    pub(crate) peer_search: Option<Arc<PeerSearch>>,
    pub(crate) overlay: OverlayStatus,
    pub(crate) consul: Option<Arc<ConsulSubsystem>>,
    /// `None` without a Docker engine.
    pub(crate) docker_networks: Option<Arc<NetworkDriverSubsystem>>,
    /// `None` without a Docker engine.
    pub(crate) endpoint: Option<Arc<EndpointSubsystem>>,
    pub(crate) secrets: Weak<SecretsSubsystem>,
    pub(crate) https: Arc<HttpsSubsystem>,
    pub(crate) backups: Arc<BackupsSubsystem>,
    pub(crate) recent_links: Recent<Vec<NodeLinks>>,
    pub(crate) recent_usage: Recent<Vec<ContainerUsage>>,
    pub(crate) process_runtime: Option<ProcessRuntime>,
    pub(crate) is_embedded: bool,
}

impl NodeParts {
    /// Creates the node without starting it. Hosts that are not members yet have no `state`.
    ///
    /// # Errors
    /// [`Corrupt`](arpanet_core::ErrorKind::Corrupt) for a damaged state file, and the errors of the backends.
    pub(crate) async fn build(
        settings: ResolvedSettings,
        layers: &CustomLayers,
        descriptors: DescriptorStore,
        state: Option<&NodeState>,
    ) -> Result<Self> {
        let (paths, is_new) = (&settings.paths, settings.is_new);
        let operator_state = Arc::new(OperatorState::open(paths)?);
        let identity = load_or_create_identity(paths)?;
        let is_engine_starting = prepare_engine(&settings).await?;
        let overlay = OverlayParts::build(&settings.overlay, &descriptors, is_engine_starting)?;
        let (members, peer_search) = match &layers.discovery {
            Some(discovery) => (Arc::clone(discovery), None),
            None => {
                let (gossip, search) = open_gossip(&settings, &identity, overlay.datagrams)?;
                (gossip, Some(search))
            }
        };
        let (runtime, process_runtime) = settings.runtime.open(is_new).await?;
        let mut cluster = cluster_builder(&settings, identity, state, is_engine_starting)
            .disabled_addresses(operator_state.disabled_addresses())
            .overlay(overlay.overlay)
            .discovery(Arc::clone(&members))
            .runtime(Arc::clone(&runtime));
        if let Some(prober) = layers.prober.clone().or(overlay.prober) {
            cluster = cluster.prober(prober);
        }

        // The other subsystems can wait for members that only a relay reaches.
        if let Some((search, relay)) = peer_search.as_ref().zip(overlay.status.relay()) {
            let gossip = Arc::clone(&search.gossip);
            let relays = RelaySubsystem::new(settings.node.address, gossip, relay);
            cluster = cluster.subsystem(with_tasks(Arc::new(relays)));
        }
        let router = overlay.router;
        let host_network = Arc::new(HostNetworkSubsystem::new(Arc::clone(&router), is_new));
        cluster = cluster.subsystem(with_tasks(Arc::clone(&host_network)));
        let mut consul = None;
        if let Some(setup) = &settings.consul {
            let subsystem;
            (cluster, subsystem) = setup
                .add_to(cluster, members, is_new, is_engine_starting)
                .await?;
            consul = Some(subsystem);
        }
        let dns = settings.dns.clone();
        let dns = Arc::new(ClusterDns::new(
            dns,
            Arc::clone(&router),
            runtime,
            descriptors.clone(),
        ));
        if layers.has_router() {
            cluster = cluster.subsystem(Arc::clone(&dns) as _);
        }
        // Hosts without a Docker engine need certificates too, for calls and for their Docker clients.
        let certificates = Arc::new(DockerCertificates::new(paths, settings.dns.domain()));
        let call_router = layers.has_router().then(|| Arc::clone(&router));
        let tls_port = |port| TlsPort::new(port, call_router.clone(), Arc::clone(&certificates));
        let calls = Arc::new(tls_port(CALL_PORT));
        let diagnosis_port = Arc::new(tls_port(DIAGNOSIS_PORT));
        cluster = cluster
            .transport(Arc::clone(&calls) as _)
            .subsystem(Arc::clone(&certificates) as _)
            .subsystem(with_tasks(Arc::new(CallServer(calls))));
        let secrets = Arc::new(SecretsSubsystem::new(
            paths.secrets_dir(),
            tls_port(SECRETS_PORT),
        ));
        cluster = cluster.subsystem(with_tasks(Arc::clone(&secrets)));
        let (mut cluster, https) = HttpsSubsystem::add_to(cluster, &secrets);
        let (mut docker_networks, mut endpoint, mut backups) = (None, None, Arc::default());
        if let Some(docker) = &settings.docker {
            let driver = Arc::new(NetworkDriverSubsystem::new(
                paths,
                docker.engine.socket.clone(),
                docker.helper.clone(),
                Arc::clone(&dns),
                Arc::clone(&host_network),
            ));
            let mut config = EndpointConfig::new(
                &docker.engine.socket,
                paths.container_docker_socket(),
                paths.state_dir(),
            );
            if let Some(days) = docker.kept_logs_days {
                config.kept_logs_time = std::time::Duration::from_hours(24) * days;
            }
            if let Some(mebibytes) = docker.kept_logs_mib {
                config.kept_logs_bytes = u64::from(mebibytes) << 20;
            }
            let subsystem = EndpointSubsystem::new(
                config,
                paths,
                operator_state.is_docker_hidden.subscribe(),
                tls_port(DOCKER_ENDPOINT_PORT),
                Arc::clone(&dns),
                descriptors.clone(),
            );
            (cluster, backups) =
                BackupsSubsystem::add_to(cluster, &secrets, paths, tls_port(BACKUPS_PORT));
            let subsystem = backups.connect(subsystem, |subsystem| https.connect(subsystem));
            let api = DockerApiSubsystem::new(
                &docker.engine,
                settings.dns.domain(),
                router,
                dns.bridge_address(),
                certificates,
                docker.has_plaintext_api,
            );
            // An engine that starts its containers through the driver must find the endpoint's socket.
            cluster = cluster
                .subsystem(Arc::clone(endpoint.insert(subsystem)) as _)
                .subsystem(Arc::clone(&driver) as _)
                .subsystem(Arc::new(api));
            docker_networks = Some(driver);
        } else {
            cluster = cluster.subsystem(with_tasks(Arc::new(ApplicationObserver)));
        }
        let resources = ResourceReporter {
            state_dir: paths.state_dir().to_owned(),
            engine: settings.runtime.engine().cloned(),
        };
        let others = peer_search
            .iter()
            .map(|search| Arc::clone(search) as Arc<dyn Subsystem>);
        let others = others
            .chain([with_tasks(Arc::new(resources))])
            .chain(layers.subsystems.clone());
        Ok(Self {
            cluster: others.fold(cluster, ClusterBuilder::subsystem).build()?,
            descriptors,
            diagnosis_port,
            dns,
            host_network,
            operator_state,
            peer_search,
            overlay: overlay.status,
            consul,
            docker_networks,
            endpoint,
            secrets: Arc::downgrade(&secrets),
            https,
            backups,
            recent_links: Recent::default(),
            recent_usage: Recent::default(),
            process_runtime,
            is_embedded: !settings.is_agent,
        })
    }

    /// Returns `None` without a Docker engine, and while the node is not running.
    pub(crate) async fn running_endpoint(&self) -> Option<Arc<Endpoint>> {
        self.endpoint.as_ref()?.endpoint().await
    }

    /// Returns the address families of all members. `None` if this node does not track them.
    pub(crate) async fn family_table(&self) -> Option<FamilyTable> {
        let families = self.peer_search.as_ref()?.families.as_ref()?;
        families.table().await.ok()
    }

    pub(crate) async fn shut_down(&self, shutdown: Shutdown) -> Result<()> {
        match shutdown {
            Shutdown::Detach => self.descriptors.keep(),
            Shutdown::Leave | Shutdown::Reset => self.descriptors.close(),
        }
        let result = match shutdown {
            Shutdown::Detach => self.cluster.stop().await,
            Shutdown::Leave => self.cluster.leave().await,
            Shutdown::Reset => self.cluster.decommission().await,
        };
        let restored = match (shutdown, &self.docker_networks) {
            (Shutdown::Leave, Some(networks)) => networks.restore_docker_dns().await,
            _ => Ok(()),
        };
        self.release();
        result.and(restored)
    }

    /// Frees what the next node of this host needs, even if the program keeps a clone of the stopped cluster.
    pub(crate) fn release(&self) {
        self.descriptors.release();
        self.overlay.release();
        if let Some(runtime) = &self.process_runtime {
            runtime.close();
        }
    }
}

/// Returns whether the engine of a member is still starting. It may need the driver to respond, so the node must not wait for it.
async fn prepare_engine(settings: &ResolvedSettings) -> Result<bool> {
    if let Some(engine) = settings.runtime.engine().filter(|_| !settings.is_new) {
        if settings.starts_before_engine() && !systemd::is_active(systemd::DOCKER_UNIT) {
            return Ok(true);
        }
        let mut engine = engine.clone();
        engine.labels = None;
        let engine = DockerRuntime::open(engine)?;
        let version = tokio::time::timeout(ENGINE_TIMEOUT, engine.version()).await;
        if !matches!(version, Ok(Ok(_))) {
            return Ok(true);
        }
    }
    let consul = settings.consul.as_ref();
    let needs_container =
        settings.overlay.needs_container() || consul.is_some_and(ConsulSetup::needs_container);
    if settings.is_agent && needs_container {
        // systemd starts no container before this service is ready; see docker-scope.conf.
        systemd::notify_ready();
    }
    Ok(false)
}

fn open_gossip(
    settings: &ResolvedSettings,
    identity: &NodeIdentity,
    datagrams: Arc<dyn DatagramTransport>,
) -> Result<(Arc<dyn Discovery>, Arc<PeerSearch>)> {
    let (paths, node) = (&settings.paths, &settings.node);
    let config = GossipConfig::default()
        .advertise(node.advertise)
        .with_fixed_key(node.settings.requires_fixed_key());
    let gossip = GossipDiscovery::new(config, identity.secret(), Arc::clone(&datagrams))?;
    let gossip = Arc::new(gossip.with_state_file(paths.gossip_file()));
    let peer_search = PeerSearch::open(paths, node, Arc::clone(&gossip), datagrams)?;
    Ok((gossip, Arc::new(peer_search)))
}

/// Returns a builder with the node's own settings, its admission and its store.
fn cluster_builder(
    settings: &ResolvedSettings,
    identity: NodeIdentity,
    state: Option<&NodeState>,
    is_engine_starting: bool,
) -> ClusterBuilder {
    let (paths, node) = (&settings.paths, &settings.node);
    let port = node.settings.port;
    let listen = match node.settings.overlay {
        OverlayKind::Wireguard => dual_stack::any_address(port),
        // Weave has no IPv6.
        OverlayKind::Weave => ([0, 0, 0, 0], port).into(),
    };
    let join = JoinConfig::default()
        .listen(listen)
        .udp_port(port)
        .cluster_detection_time(detection_time(paths));
    let password_hash = state.and_then(|state| state.verifier.clone());
    let admission = Arc::new(JoinAdmission::new(join, identity).with_password_hash(password_hash));
    let store = MembershipFile::new(paths, &node.settings, Arc::clone(&admission), state);
    let mut cluster = Cluster::builder()
        .node(node.address)
        .name(node.name.clone())
        .version(env!("CARGO_PKG_VERSION"))
        .domain(settings.dns.domain())
        .subnet_pool(settings.subnet_pool.clone())
        .rng_seed(rand::random())
        .store(Arc::new(store))
        .admission(admission);
    if let Some(endpoint) = node.advertise {
        cluster = cluster.advertise(endpoint);
    }
    if is_engine_starting && settings.starts_before_engine() {
        cluster = cluster.runtime_timeout(Duration::ZERO);
    }
    cluster
}
