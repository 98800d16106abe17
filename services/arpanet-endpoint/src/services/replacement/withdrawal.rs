//! Stops or restarts a server for a client, without a failed request.
//!
//! A successor takes over the addresses of its predecessor, but no container does that for a stopped replica. So the replica first leaves ingress, DNS and the lists
//! of proxies, and stops when its clients have noticed that. Its own node takes these steps, so that they outlast the client.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::ServingState;
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::conversations::Conversations;
use super::readiness::{self, Verify};
use super::retirement::{DEFAULT_GRACE, wait_for_handover, wait_for_last_request};
use super::sockets::Sockets;
use crate::docker::{Container, ContainerIdBuf, Status};
use crate::error::{Error, Fault, Optional, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary, Place};
use crate::services::addresses;
use crate::services::start::Inspected;
use crate::transport::{Change, ClusterLock, LocalLock, Parameters, Site, Verb, peer_requests};

/// Time in which a client notices the withdrawal, if it keeps the result of a lookup for a second.
const LOOKUP_TIME: Duration = Duration::from_millis(1_500);
/// The same for a proxy that follows the events. Traefik inspects all containers for each one, and changes its routes at most every 2 s.
const PROXY_TIME: Duration = Duration::from_secs(5);
/// A busy proxy needs longer. It has noticed the withdrawal when it has sent no request for this time.
const PROXY_SILENCE: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

peer_requests! {
    /// Stops or restarts a container of the receiver after its last request.
    POST "replacement/withdraw" since DESIRED_STATE: Withdraw(parameters: Parameters, action: Verb, container: ContainerIdBuf) -> Change;
}

impl Inspected<'_> {
    /// Applies a client's stop or restart. Sends [`Withdraw`] if the container can have clients.
    pub(crate) async fn end_run(self, verb: Verb, parameters: &Parameters) -> Result<Change> {
        let container = self.container;
        let can_serve = container.status() == Status::Running
            && container.place() == Place::Current
            && container.service().is_some()
            && !container.labels().is_command()
            && self.inventories.site.gives_address(container);
        let call = Withdraw::with(parameters.clone(), verb, container.id());
        if can_serve
            && let Some(change) = self.engine.relay(call).await.unless(Fault::Unsupported)?
        {
            return Ok(change);
        }
        self.end_run_now(verb, parameters).await
    }

    async fn end_run_now(self, verb: Verb, parameters: &Parameters) -> Result<Change> {
        match verb {
            Verb::Restart => self.restart(parameters).await,
            _ => self.stop(parameters).await,
        }
    }
}

/// Handles [`Withdraw`]. As on one engine, the reply to a restart does not wait until the container is ready.
pub(crate) async fn on_request(
    inventories: &Arc<Inventories>,
    request: Withdraw,
) -> Result<Change> {
    let (container, (reply, result)) = (
        inventories.site.local.inspect(&request.container).await?,
        oneshot::channel(),
    );
    let shared = Arc::clone(inventories);
    inventories.site.spawn(async move {
        Withdrawal::new(&shared, &container)
            .run(&request, reply)
            .await
    });
    result
        .await
        .unwrap_or_else(|_| Err(Error::unavailable("the agent is stopping")))
}

struct Withdrawal<'a> {
    inventories: &'a Inventories,
    site: &'a Site,
    container: &'a Container,
    /// Whether other containers of its service or its group can take its clients.
    has_peers: bool,
    is_healthy: bool,
}

impl<'a> Withdrawal<'a> {
    fn new(inventories: &'a Inventories, container: &'a Container) -> Self {
        let (site, nodes, peers) = (
            &*inventories.site,
            inventories.site.nodes(),
            container.peers(),
        );
        let is_peer = |other: &ContainerSummary| {
            other.id != container.id()
                && other.state().is_expected()
                && other.place() == Place::Current
                && other.peers() == peers
        };
        Self {
            inventories,
            site,
            container,
            has_peers: nodes.containers().any(is_peer),
            is_healthy: nodes
                .container(container.id())
                .is_some_and(|(_, known)| known.state() == ServingState::Running),
        }
    }

    /// A restart keeps its turn, and the container stays withdrawn, until that is ready again or has failed.
    async fn run(&self, request: &Withdraw, reply: oneshot::Sender<Result<Change>>) {
        let (site, container, verb) = (self.site, self.container, request.action);
        let takes_turn = verb == Verb::Restart && self.has_peers;
        let _turn = match takes_turn {
            true => site
                .lock(ClusterLock::Restart(container.peers()))
                .await
                .ok(),
            false => None,
        };
        let sockets = Sockets::of(site, container).await.unwrap_or_default();
        let former = addresses::of_predecessor(site, container);
        let is_due = self.needs_drain(&sockets)
            && !site
                .cluster
                .plumbing()
                .is_container_drained(container.name());
        let withdrawal = is_due.then(|| site.mutex(LocalLock::Withdrawal(container.id())));
        if withdrawal.is_some() {
            let _ = timeout(limit_of(container, &request.parameters), self.drain()).await;
        }
        let result = match site.local.inspect(container.id()).await {
            Ok(current)
                if verb == Verb::Restart || current.started_at() == container.started_at() =>
            {
                Inspected::new(self.inventories, &site.local, &current)
                    .end_run_now(verb, &request.parameters)
                    .await
            }
            // Another client has ended this run meanwhile.
            Ok(_) => Ok(Change::Made),
            Err(error) if error.is_not_found() && verb == Verb::Stop => Ok(Change::Made),
            Err(error) => Err(error),
        };
        if !(takes_turn && self.is_healthy && result.is_ok()) {
            self.end_drain(withdrawal).await;
            return drop(reply.send(result));
        }
        let _ = reply.send(result);
        let _ = readiness::verify_here(
            site,
            Verify {
                container: container.id().to_owned(),
                listeners: sockets.listening,
                former,
                is_compared: true,
            },
        )
        .await;
        self.end_drain(withdrawal).await;
    }

    /// The last container of a service has only its open requests to finish. One with data is usually a database, whose clients never leave.
    fn needs_drain(&self, sockets: &Sockets) -> bool {
        let (container, ports) = (self.container, self.container.labels().public_ports());
        let has_ports = !ports.ingress.is_empty() || ports.published.is_some();
        match self.has_peers {
            true => {
                has_ports || !sockets.listening.is_empty() || container.routing_version().is_some()
            }
            false => sockets.connections > 0 && container.data().is_empty(),
        }
    }

    async fn drain(&self) -> Result<()> {
        let (site, container) = (self.site, self.container);
        site.cluster
            .drain_container(&container.name().parse()?)
            .await?;
        self.inventories
            .refresh_containers(&[container.id()])
            .await?;
        wait_for_handover(site, container.name()).await;
        if self.has_peers {
            match container.routing_version() {
                Some(_) => self.wait_for_proxy().await,
                None => sleep(LOOKUP_TIME).await,
            }
            wait_for_last_request(site, container, Conversations::are_endless).await;
        } else {
            wait_for_last_request(site, container, Conversations::are_between_requests).await;
        }
        Ok(())
    }

    /// Waits for [`PROXY_TIME`], and then for as long as requests arrive.
    async fn wait_for_proxy(&self) {
        let mut end = Instant::now() + PROXY_TIME;
        while Instant::now() < end
            && let Some(sockets) = Sockets::of(self.site, self.container).await
            && let Some(process) = self.container.process()
        {
            for connection in sockets.traffic_of_clients(process).await {
                let remaining = PROXY_SILENCE.saturating_sub(connection.since_received);
                end = end.max(Instant::now() + remaining);
            }
            sleep(POLL_INTERVAL).await;
        }
        sleep_until(end).await;
    }

    async fn end_drain(&self, withdrawal: Option<Arc<Mutex<()>>>) {
        if let Some(mark) = withdrawal
            && let Ok(name) = self.container.name().parse()
        {
            let _ = self.site.cluster.undrain_container(&name).await;
            drop(mark);
            let _ = self
                .inventories
                .refresh_containers(&[self.container.id()])
                .await;
        }
    }
}

/// Returns the timeout of a stop. A client's own one has priority, and a negative one means no limit.
fn limit_of(container: &Container, parameters: &Parameters) -> Duration {
    match parameters.query.get("t").parse::<i64>() {
        Ok(seconds) => seconds
            .try_into()
            .map_or(Duration::MAX, Duration::from_secs),
        Err(_) => container.settings().stop_timeout().unwrap_or(DEFAULT_GRACE),
    }
}
