//! Restarts the containers of this node that stay unhealthy, if their label `arpanet.unhealthy` requests that.
//!
//! A failed database makes all its clients unhealthy. So one container of a service or a group restarts at a time, and the pauses grow.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::{Cause, ServingState};
use arpanet_core::label;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::reconciler::{Duty, Wake};
use super::replacement::{groups, readiness};
use super::start::Inspected;
use super::{Services, builder, recipe};
use crate::docker::{ContainerIdBuf, Status};
use crate::error::Result;
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary, Place, policy};
use crate::transport::{CALL_TIMEOUT, ClusterLock, Nodes, Parameters};

/// The pause after a first restart. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_secs(60);
const MAX_PAUSE: Duration = Duration::from_secs(30 * 60);
/// After a container has been healthy for this time, the pauses begin anew.
const RECOVERY_TIME: Duration = Duration::from_secs(10 * 60);
/// The interval of attempts while a deploy, a move or a failure prevents the restart.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Restarts {
    /// By the ids of the containers. A restart of the agent resets them.
    histories: BTreeMap<ContainerIdBuf, Arc<Mutex<History>>>,
}

#[derive(Debug, Default)]
struct History {
    unhealthy_since: Option<Instant>,
    healthy_since: Option<Instant>,
    restarts: u32,
    /// No attempt begins before this time.
    paused_until: Option<Instant>,
}

impl History {
    fn observe(&mut self, known: &ContainerSummary) {
        if (self.healthy_since).is_some_and(|time| time.elapsed() >= RECOVERY_TIME) {
            (self.restarts, self.paused_until) = (0, None);
        }
        let since = |earlier: Option<Instant>, applies: bool| {
            applies.then(|| earlier.unwrap_or_else(Instant::now))
        };
        self.unhealthy_since = since(self.unhealthy_since, is_unhealthy(known));
        self.healthy_since = since(self.healthy_since, known.state() == ServingState::Running);
    }

    fn due(&self, delay: Duration) -> Option<Instant> {
        Some(self.unhealthy_since? + delay).max(self.paused_until)
    }

    fn note_restart(&mut self) {
        let pause = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(self.restarts));
        self.paused_until = Some(Instant::now() + pause.min(MAX_PAUSE));
        (self.restarts, self.unhealthy_since) = (self.restarts + 1, None);
    }
}

fn is_unhealthy(known: &ContainerSummary) -> bool {
    known.place() == Place::Current && known.condition().cause == Some(Cause::Unhealthy)
}

impl Duty for Restarts {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let (mut earlier, mut pauses) = (std::mem::take(&mut self.histories), Vec::new());
        for known in services.site.inventory().containers.values() {
            let delay = policy::restart_delay(known.labels()).unwrap_or_default();
            let Some(delay) = delay.filter(|_| known.is_placed()) else {
                continue;
            };
            let history = earlier.remove(&known.id).unwrap_or_default();
            history.lock().observe(known);
            let due = history.lock().due(delay);
            // An attempt that is under way has the other reference.
            if due.is_some_and(|time| time <= Instant::now()) && Arc::strong_count(&history) == 1 {
                let inventories = Arc::clone(&services.inventories);
                let (known, history) = (known.clone(), Arc::clone(&history));
                services.site.spawn(async move {
                    history.lock().paused_until = Some(Instant::now() + RETRY_INTERVAL);
                    if let Err(error) = restart_in_turn(&inventories, &known, &history).await {
                        tracing::warn!(container = known.name.as_str(), fault = ?error.fault, "could not restart an unhealthy container");
                    }
                });
            }
            pauses.extend(due.map(|time| match time - Instant::now() {
                Duration::ZERO => RETRY_INTERVAL,
                pause => pause,
            }));
            self.histories.insert(known.id.clone(), history);
        }
        Wake::AtLocalChange(pauses.into_iter().min())
    }
}

/// Keeps the turn until the container is healthy, or its time for that has passed. A deploy need not wait for that.
async fn restart_in_turn(
    inventories: &Inventories,
    known: &ContainerSummary,
    history: &Mutex<History>,
) -> Result<()> {
    let (site, id) = (&inventories.site, &*known.id);
    let _turn = site.lock(ClusterLock::Restart(known.peers())).await?;
    if !restart(inventories, known).await? {
        return Ok(());
    }
    history.lock().note_restart();
    let restarts = history.lock().restarts;
    tracing::warn!(
        container = known.name.as_str(),
        restarts,
        "has restarted a container that stayed unhealthy"
    );
    inventories.refresh_containers(&[id]).await?;
    let has_settled = |nodes: &Arc<Nodes>| {
        (nodes.container(id))
            .is_none_or(|(_, known)| !known.is_serving() || known.state() == ServingState::Running)
    };
    let limit = policy::update_timeout(known.labels()).unwrap_or_default();
    let mut changes = site.nodes.subscribe();
    let settled = async { drop(changes.wait_for(has_settled).await) };
    let _ = timeout(limit.unwrap_or(readiness::DEFAULT_TIMEOUT), settled).await;
    Ok(())
}

/// Returns false if the container needs no restart any more, or a command is changing it.
async fn restart(inventories: &Inventories, known: &ContainerSummary) -> Result<bool> {
    let (site, service) = (&inventories.site, known.unit());
    let _lease = site.lock(ClusterLock::Service(service.clone())).await?;
    let nodes = site.nodes();
    let is_replaced =
        |other: &ContainerSummary| other.place() != Place::Current && other.replica() == known.name;
    let is_moving = inventories.transfers().is_moving(known.key());
    let is_due = nodes
        .container(&known.id)
        .is_some_and(|(_, current)| is_unhealthy(current));
    if !is_due || is_moving || nodes.containers().any(is_replaced) {
        return Ok(false);
    }
    let container = site.local.inspect(&known.id).await?;
    // An invalid check fails for ever. An inspection also has the labels of the image, which have no effect.
    let request = builder::stored_request(site, &container).await;
    let settings = recipe::requested_settings(&container, request.as_ref());
    let mut checks = settings.labels().to_map();
    checks.retain(|name, _| name.starts_with(label::CHECK));
    checks.extend(settings.labels().select(&[label::PORT, label::SERVICE]));
    let is_futile =
        !container.has_health("unhealthy") && !label::parse(&checks, None).problems.is_empty();
    if container.status() != Status::Running
        || is_futile
        || inventories.is_stopping(&container).await
    {
        return Ok(false);
    }
    let (parameters, grace) = (Parameters::default(), container.settings().stop_timeout());
    let restart = Inspected::new(inventories, &site.local, &container).restart(&parameters);
    let limit = (CALL_TIMEOUT + groups::ELECTION_TIME).saturating_add(grace.unwrap_or_default());
    site.local.within(limit, restart).await.map(|_| true)
}
