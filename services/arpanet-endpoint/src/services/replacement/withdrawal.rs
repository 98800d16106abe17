//! Stops or restarts a server for a client, without a failed request.
//!
//! A successor takes over the addresses of its predecessor, but no container does that for a stopped replica. So the replica first leaves ingress, DNS and the lists
//! of proxies, and stops when its clients have noticed that. Its own node takes these steps, so that they outlast the client.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::conversations::Conversations;
use super::launch::Verdict;
use super::readiness::{self, Verify};
use super::retirement::{
    DEFAULT_GRACE, wait_for_handover, wait_for_last_request, wait_for_sessions,
};
use super::rolling_restart::{is_working, peers_of};
use super::sockets::{ListListeners, Sockets};
use crate::docker::{Container, ContainerIdBuf, Status};
use crate::error::{Error, Fault, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, Defect, Place};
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
    POST "replacement/withdraw" since BASE: Withdraw(parameters: Parameters, action: Verb, container: ContainerIdBuf) -> Change;
}

impl Inspected<'_> {
    /// Applies a client's stop or restart. Sends [`Withdraw`] if the container can have clients, or other replicas might wait for it.
    pub(crate) async fn end_run(self, verb: Verb, parameters: &Parameters) -> Result<Change> {
        let container = self.container;
        let can_serve =
            container.status() == Status::Running && self.inventories.site.gives_address(container);
        let is_replica = container.place() == Place::Current
            && (container.service().is_some() || container.labels().led_group().is_some())
            && !container.labels().is_command();
        if is_replica && (can_serve || verb == Verb::Restart) {
            let call = Withdraw::with(parameters.clone(), verb, container.id());
            return self.engine.relay(call).await;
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

/// Handles [`Withdraw`].
pub(crate) async fn on_request(
    inventories: &Arc<Inventories>,
    request: Withdraw,
) -> Result<Change> {
    let container = inventories.site.local.inspect(&request.container).await?;
    let shared = Arc::clone(inventories);
    let run = async move { Withdrawal::new(&shared, &container).run(&request).await };
    inventories.site.complete(Box::pin(run)).await
}

struct Withdrawal<'a> {
    inventories: &'a Inventories,
    site: &'a Site,
    container: &'a Container,
    /// Whether other containers of its service or its group can take its clients.
    has_peers: bool,
    /// Whether it must be ready after a restart. If no replica works, they might need each other for that.
    must_return: bool,
}

impl<'a> Withdrawal<'a> {
    fn new(inventories: &'a Inventories, container: &'a Container) -> Self {
        let (site, nodes) = (&*inventories.site, inventories.site.nodes());
        let peers = peers_of(&nodes, container);
        let known = nodes.container(container.id());
        let is_expected = known.is_some_and(|(_, known)| known.state().is_expected());
        // The two names of a renamed service have the same clients, and so has a successor.
        let has_counterpart = nodes.containers().any(|other| {
            let is_related = other.takes_over_from(container)
                || container.takes_over_from(other)
                || other.labels().has_ports_of(container.labels());
            let is_successor = other.place() == Place::Next && other.replica() == container.name();
            ((is_related && other.is_serving()) || (is_successor && other.is_running))
                && other.id != container.id()
        });
        let has_working_peer = peers.iter().any(|other| is_working(&nodes, &other.id));
        Self {
            inventories,
            site,
            container,
            has_peers: !peers.is_empty() || has_counterpart,
            must_return: is_working(&nodes, container.id()) || (is_expected && has_working_peer),
        }
    }

    /// A restart keeps its turn, and the container stays withdrawn, until that is ready again or has failed.
    async fn run(&self, request: &Withdraw) -> Result<Change> {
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
        let is_due = container.status() == Status::Running
            && site.gives_address(container)
            && self.needs_drain(&sockets)
            && !site
                .cluster
                .plumbing()
                .is_container_drained(container.name());
        let withdrawal = is_due.then(|| site.mutex(LocalLock::Withdrawal(container.id())));
        if withdrawal.is_some() {
            let _ = timeout(limit_of(container, &request.parameters), self.drain()).await;
        }
        let mut result = match site.local.inspect(container.id()).await {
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
        if takes_turn && self.must_return && result.is_ok() {
            let verify = Verify {
                container: container.id().to_owned(),
                listeners: self.expected_listeners(sockets.listening).await,
                former,
                is_compared: true,
            };
            if let Ok(Err(cause)) = self.wait_for_return(&verify).await {
                let (name, node) = (container.name(), &site.local.name);
                let log = readiness::last_lines(&site.local, container.id()).await;
                let message =
                    format!("the restart has stopped at {name} on {node}, which {cause}{log}");
                let hint =
                    "the further replicas were not restarted; correct the cause, and restart again";
                result = Err(Error::new(Fault::NOT_READY, message).with_hint(hint));
            }
            let _ = self.inventories.refresh_containers(&[container.id()]).await;
        }
        self.end_drain(withdrawal).await;
        result
    }

    /// A broken replica has no ports of its own, so it must listen like a working one.
    async fn expected_listeners(&self, own: BTreeSet<u16>) -> BTreeSet<u16> {
        let nodes = self.site.nodes();
        let mut peers = peers_of(&nodes, self.container).into_iter();
        if own.is_empty()
            && let Some(peer) = peers.find(|other| {
                other.revision() == self.container.revision()
                    && other.unit() == self.container.unit()
                    && is_working(&nodes, &other.id)
            })
            && let Some(engine) = nodes
                .container(&peer.id)
                .and_then(|(node, _)| node.engine.as_ref())
        {
            return engine
                .ask(ListListeners::with(&peer.id))
                .await
                .unwrap_or(own);
        }
        own
    }

    /// Waits until the restarted container is ready, or has ended as a job.
    ///
    /// Its restart policy gets some time, because the same command might be restarting its database.
    async fn wait_for_return(&self, verify: &Verify) -> Result<Verdict> {
        let (engine, deadline) = (&self.site.local, Instant::now() + readiness::CRASH_TIME);
        let mut run = engine.inspect(&verify.container).await?;
        loop {
            let verdict = readiness::verify_run(self.site, run, verify, true).await?;
            run = engine.inspect(&verify.container).await?;
            match Defect::of(&run, false) {
                Some(Defect::Exited(0)) if verify.listeners.is_empty() => return Ok(Ok(())),
                Some(Defect::Restarted | Defect::Restarting(_))
                    if verdict.is_err() && Instant::now() < deadline =>
                {
                    sleep(readiness::MIN_UPTIME).await
                }
                _ => return Ok(verdict),
            }
        }
    }

    /// The last container of a service has only its open requests to finish. One with data is usually a database, whose clients never leave.
    ///
    /// The same holds for a member with a leader check, whose peers take its clients only after its stop.
    fn needs_drain(&self, sockets: &Sockets) -> bool {
        let (container, ports) = (self.container, self.container.labels().public_ports());
        let has_ports = !ports.ingress.is_empty() || ports.published.is_some();
        match self.has_peers {
            _ if container.labels().led_group().is_some() => false,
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
            wait_for_sessions(container).await;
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
