//! Connects HTTPS to the node's secrets and to its cluster endpoint.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::SystemTime;

use arpanet_client::https::HttpsStatus;
use arpanet_core::cluster::{ClusterBuilder, SubsystemContext};
use arpanet_core::deployment::HttpRequest;
use arpanet_core::relocation::{MoveGoal, MoveRequest, MoveState};
use arpanet_core::task::JoinSetExt;
use arpanet_core::{Deployments, Error, ErrorKind, NodeAddr, Result};
use arpanet_endpoint::UrlProxy;
use arpanet_https::{Https, Services};
use arpanet_macros::async_impl;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::deployments::NodeDeployments;
use super::secrets::SecretsSubsystem;
use crate::docker::endpoint::EndpointSubsystem;
use crate::task_subsystem::{TaskSubsystem, with_tasks};

/// The default value never starts.
#[derive(Debug, Default)]
pub(crate) struct HttpsSubsystem {
    secrets: Weak<SecretsSubsystem>,
    /// Empty without a Docker engine.
    endpoint: OnceLock<Weak<EndpointSubsystem>>,
    /// Its task owns the value, which keeps the cluster alive.
    running: Mutex<Weak<Https>>,
}

impl HttpsSubsystem {
    /// It must start before the endpoint, whose first client can already bring a URL.
    pub(super) fn add_to(
        cluster: ClusterBuilder,
        secrets: &Arc<SecretsSubsystem>,
    ) -> (ClusterBuilder, Arc<Self>) {
        let https = Arc::new(Self {
            secrets: Arc::downgrade(secrets),
            ..Self::default()
        });
        (cluster.subsystem(with_tasks(Arc::clone(&https))), https)
    }

    /// Returns the endpoint with this proxy for its URLs.
    pub(super) fn connect(self: &Arc<Self>, endpoint: EndpointSubsystem) -> Arc<EndpointSubsystem> {
        let endpoint = Arc::new(endpoint.with_proxy(Arc::clone(self) as _));
        self.endpoint.get_or_init(|| Arc::downgrade(&endpoint));
        endpoint
    }

    pub(crate) fn https(&self) -> Result<Arc<Https>> {
        let running = self.running.lock().upgrade();
        running.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the node is not running"))
    }

    pub(crate) fn status(&self) -> HttpsStatus {
        self.https().map(|https| https.status()).unwrap_or_default()
    }
}

#[async_impl]
impl TaskSubsystem for HttpsSubsystem {
    fn name(&self) -> &'static str {
        "HTTPS"
    }

    async fn start(&self, context: &SubsystemContext, tasks: &mut JoinSet<()>) -> Result<()> {
        let (cluster, secrets) = (context.cluster.upgrade().zip(self.secrets.upgrade()))
            .ok_or_else(|| Error::new(ErrorKind::Unavailable, "the node is still starting"))?;
        let services = Box::new(NodeDeployments(self.endpoint.get().cloned()));
        let https = Arc::new(Https::new(cluster, secrets.secrets()?, services));
        *self.running.lock() = Arc::downgrade(&https);
        tasks.spawn_boxed(https.run());
        Ok(())
    }
}

impl UrlProxy for HttpsSubsystem {
    fn prepare<'a>(&'a self, directives: Option<(&'a str, &'a str)>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.https()?.prepare(directives).await })
    }

    fn check_wildcard<'a>(&'a self, host: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.https()?.check_wildcard(host).await })
    }

    fn wait_for_routes<'a>(&'a self, urls: &'a BTreeSet<String>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.https()?.wait_for_routes(urls).await })
    }
}

impl Services for NodeDeployments {
    fn deployments(&self) -> Arc<dyn Deployments> {
        Arc::new(Self(self.0.clone()))
    }

    fn move_container(&self, name: String, node: NodeAddr) -> BoxFuture<'_, Result<()>> {
        let goal = MoveGoal::Containers {
            containers: vec![name],
            to: Some(node),
        };
        Box::pin(async move {
            let mut events = self
                .endpoint()
                .await?
                .move_containers(MoveRequest::new(goal, false))
                .await?;
            while let Some(event) = events.recv().await {
                if matches!(event.state, MoveState::Failed | MoveState::Refused) {
                    return Err(Error::new(
                        ErrorKind::Conflict,
                        event.detail.unwrap_or_default(),
                    ));
                }
            }
            Ok(())
        })
    }

    fn store_requests(&self, requests: Vec<HttpRequest>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.endpoint().await?.store_requests(requests).await })
    }

    fn note_dropped_requests(&self, until: SystemTime) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.endpoint().await?.note_dropped_requests(until).await })
    }

    fn failing_urls(&self) -> BoxFuture<'_, Result<BTreeSet<String>>> {
        Box::pin(async move { self.endpoint().await?.failing_urls().await })
    }

    fn wait_for_proxy(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // A node without Docker cannot ask the others.
            if self.0.is_none() {
                return Ok(());
            }
            self.endpoint().await?.wait_for_proxy().await
        })
    }
}
