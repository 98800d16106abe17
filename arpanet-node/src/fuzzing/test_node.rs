//! A node of a simulated cluster, with the API of an agent.

use std::sync::Arc;

use arpanet_core::admission::{Password, Seed};
use arpanet_core::roster::Role;
use arpanet_core::{Cluster, Discovery, KeyValue, NodeAddr, Overlay, Runtime};
use arpanet_testkit::simulation::World;
use axum::Router;
use tempfile::TempDir;
use tokio::sync::mpsc;

use crate::api;
use crate::backends::host_network::HostNetworkSubsystem;
use crate::backends::overlay::NoRouter;
use crate::dns::{ClusterDns, DnsSettings};
use crate::docker::certificates::DockerCertificates;
use crate::docker::tls_port::TlsPort;
use crate::parts::NodeParts;
use crate::paths::Paths;
use crate::process::descriptor_store::DescriptorStore;
use crate::state::operator::OperatorState;

/// Node 0.1 of a cluster of two nodes.
pub(super) struct SimulatedNode {
    world: World,
    state: NodeParts,
    store: Arc<dyn KeyValue>,
    _second_node: Cluster,
    _directory: TempDir,
}

impl SimulatedNode {
    pub(super) async fn start() -> Self {
        let world = World::new(1);
        let host = world.host(first_address());
        let store: Arc<dyn KeyValue> = Arc::new(host.key_value());
        let info = world.node_info(&host, Role::Server);
        let cluster = Cluster::builder()
            .node(info.node)
            .name(info.name)
            .overlay(Arc::new(host.overlay()) as Arc<dyn Overlay>)
            .discovery(Arc::new(host.discovery()) as Arc<dyn Discovery>)
            .runtime(Arc::new(host.runtime()) as Arc<dyn Runtime>)
            .prober(Arc::new(host.prober()))
            .key_value(Arc::clone(&store))
            .admission(Arc::new(host.admission()))
            .store(Arc::new(host.store()))
            .transport(Arc::new(host.calls()))
            .build()
            .unwrap();
        let password = Password::new("Apples").unwrap();
        cluster.boot(&password).await.unwrap();
        let second_node = world.cluster(NodeAddr::from_index(2).unwrap());
        let seed = Seed::new(first_address(), world.endpoint(first_address()));
        second_node
            .join(&password, Role::Server, seed, false)
            .await
            .unwrap();
        world.settle().await;
        // State files are synced, which is faster in memory.
        let directory = TempDir::new_in("/dev/shm")
            .or_else(|_| TempDir::new())
            .unwrap();
        let paths = Paths::new(directory.path().into(), directory.path().into());
        let dns = ClusterDns::new(
            DnsSettings::default(),
            Arc::new(NoRouter),
            Arc::new(host.runtime()),
            DescriptorStore::default(),
        );
        let certificates = Arc::new(DockerCertificates::new(
            &paths,
            DnsSettings::default().domain(),
        ));
        let state = NodeParts {
            diagnosis_port: Arc::new(TlsPort::new(0, None, certificates)),
            endpoint: None,
            secrets: Default::default(),
            https: Arc::default(),
            backups: Arc::default(),
            recent_links: Default::default(),
            recent_usage: Default::default(),
            cluster,
            descriptors: DescriptorStore::default(),
            dns: Arc::new(dns),
            host_network: Arc::new(HostNetworkSubsystem::new(Arc::new(NoRouter), false)),
            operator_state: Arc::new(OperatorState::open(&paths).unwrap()),
            overlay: Default::default(),
            process_runtime: None,
            is_embedded: false,
            consul: None,
            peer_search: None,
            docker_networks: None,
        };
        Self {
            world,
            state,
            store,
            _second_node: second_node,
            _directory: directory,
        }
    }

    pub(super) fn router(&self) -> Router {
        api::router(self.state.clone(), mpsc::channel(1).0)
    }

    pub(super) async fn wait_until_idle(&self) {
        self.world.settle().await;
    }

    /// Everything that a request can change, as text.
    pub(super) async fn observable_state(&self) -> String {
        let cluster = &self.state.cluster;
        let nodes = cluster.nodes().await.unwrap().into_iter();
        let nodes: Vec<_> = nodes
            .map(|node| (node.address, node.state, node.drained, node.labels))
            .collect();
        let containers = cluster.runtime().unwrap().list().await.unwrap().into_iter();
        let containers: Vec<_> = containers
            .map(|container| {
                (
                    container.name.clone(),
                    container.state,
                    Cluster::container_addresses(&container),
                )
            })
            .collect();
        let instances = cluster.instances().await.unwrap();
        let mut entries = Vec::new();
        for key in self.store.list("").await.unwrap() {
            entries.push((
                self.store.get(&key).await.unwrap(),
                self.store.holder(&key).await.unwrap(),
                key,
            ));
        }
        let key = cluster.membership().await.unwrap().key.id;
        let operator_state = self.state.operator_state.snapshot();
        let (networks, records) = (cluster.networks(), cluster.records(""));
        format!(
            "{nodes:?} {containers:?} {instances:?} {entries:?} {key} {operator_state:?} {networks:?} {records:?}"
        )
    }
}

fn first_address() -> NodeAddr {
    NodeAddr::from_index(1).unwrap()
}
