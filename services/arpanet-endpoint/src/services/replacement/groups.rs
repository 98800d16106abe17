//! Stops the members of a group one at a time, and the leader last. A replicated store then keeps its majority, and changes its leader once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::application::ServingState;
use arpanet_core::discovery::MemberState;
use tokio::time::{Instant, sleep};

use super::driver::Companions;
use super::launch::Verdict;
use super::{driver, members, monitor, readiness};
use crate::docker::{Container, ContainerId, ContainerName, ContainerNameBuf};
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary, EngineInfo, Member, Order, Place};
use crate::transport::{ClusterLock, Lease, Node, Nodes, RETRY_INTERVAL, Site};

/// The time in which the requests arrive that a client sends for all members at once.
pub(crate) const ARRIVAL_TIME: Duration = Duration::from_secs(1);
/// The time in which ready members elect a leader, even if they must wait for the end of its lease.
pub(crate) const ELECTION_TIME: Duration = Duration::from_secs(30);

/// Works like [`driver::deploy`]. For a member of a group, it also waits for its turn, and until it is ready.
///
/// The member takes no turn while `is_deferred` returns true. An error of that function ends the deploy.
///
/// # Errors
/// Those of the deploy, and a conflict if it stops first while another member is not ready. The other members then keep their version.
pub(crate) async fn deploy(
    inventories: Arc<Inventories>,
    node: NodeAddr,
    successor: Container,
    companions: Companions,
    precondition: impl Future<Output = Verdict>,
    is_deferred: impl Fn() -> Result<bool>,
) -> Result<()> {
    let Some(group) = successor.labels().membership() else {
        let members =
            driver::deploy(&inventories, node, &successor, companions, precondition).await?;
        check_no_crash(&inventories, &successor, &members).await?;
        return watch_on_data(&inventories, &successor, &members).await;
    };
    // The next member must not get its turn before the cleanup after a failure.
    let mut _turn = None;
    let replace = async {
        let order = successor.generation().unwrap_or_default().order;
        let is_own = |known: &ContainerSummary| known.replica() == successor.replica();
        // A successor that starts first keeps the number of ready members, but not the leader.
        let needs_others = order.stops_first() || successor.labels().led_group().is_some();
        _turn = Some(wait_for_turn(&inventories, group, is_own, needs_others, is_deferred).await?);
        let members =
            driver::deploy(&inventories, node, &successor, companions, precondition).await?;
        let deployed = members.iter().find(|member| member.key == successor.key());
        if let Some(member) = deployed.filter(|_| order == Order::DeployOnData) {
            confirm(&inventories, node, &member.id, &member.replica).await?;
        }
        watch_on_data(&inventories, &successor, &members).await
    };
    let result = replace.await;
    if result.is_err() {
        remove_waiting_successors(&inventories, group).await;
    }
    result
}

/// Fails if a successor crashes after its start on data. The driver has not waited for it, because no predecessor could return.
async fn check_no_crash(
    inventories: &Inventories,
    successor: &Container,
    members: &[Member],
) -> Result<()> {
    let is_meant = |member: &&Member| {
        member.key == successor.key() && member.generation.order == Order::DeployOnData
    };
    let Some(member) = members.iter().find(is_meant) else {
        return Ok(());
    };
    let engine = inventories.site.nodes().live_engine(member.node)?.clone();
    let verdict = readiness::watch_for_crash(&engine, &member.id, &BTreeSet::new()).await?;
    verdict.map_err(|cause| {
        let message = format!("{} on {} {cause}", member.replica, engine.name);
        Error::conflict(message).with_hint(monitor::DATA_HINT)
    })
}

/// Watches the new containers of a finished deploy on data. The driver watches only those that it can roll back.
async fn watch_on_data(
    inventories: &Inventories,
    successor: &Container,
    members: &[Member],
) -> Result<()> {
    let is_finished = members.iter().all(|member| member.place != Place::Next);
    let generation = successor
        .generation()
        .filter(|own| own.order.is_on_data() && is_finished);
    let new = members
        .iter()
        .filter(|member| Some(member.generation) == generation);
    let keys = Vec::from_iter(new.map(|member| &*member.key));
    let watched = monitor::watch(&inventories.site, &keys).await;
    watched.map_err(|crash| Error::conflict(crash.description).with_hint(monitor::DATA_HINT))
}

/// The state of a member, in the order in which members take their turns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Standing {
    /// It is missing, stopped or broken. The others wait for it.
    Down,
    /// It fails its health check, but still gets the writes. So it stops only while the others are ready.
    FailingLeader,
    Serving,
    /// Each stop of a leader interrupts the writes, so it should be the last one.
    Leading,
}

/// Returns the highest standing of the containers for which `is_own` is true.
pub(crate) fn standing(site: &Site, is_own: impl Fn(&ContainerSummary) -> bool) -> Standing {
    let nodes = site.nodes();
    let own = nodes.containers().filter(|known| is_own(known));
    let highest = own.map(|known| standing_of(site, known)).max();
    highest.unwrap_or(Standing::Down)
}

/// Whether a container is the only leader of its group.
pub(crate) fn leads(site: &Site, container: &dyn AnyContainer) -> bool {
    let group = (container.labels().led_group()).map(|id| site.cluster.group(id));
    let leader = group.as_ref().and_then(|group| group.leader());
    leader.is_some_and(|own| own.key == container.key().as_str())
}

fn standing_of(site: &Site, known: &ContainerSummary) -> Standing {
    match (serves(known), known.is_serving() && leads(site, known)) {
        (false, false) => Standing::Down,
        (false, true) => Standing::FailingLeader,
        (true, false) => Standing::Serving,
        (true, true) => Standing::Leading,
    }
}

fn serves(known: &ContainerSummary) -> bool {
    known.is_serving() && known.state().is_running()
}

fn responds(node: &Node) -> bool {
    node.engine.is_some() && node.is(EngineInfo::responds)
}

/// Whether a container of this node has the name of its member, and runs in any health.
pub(super) fn runs(node: &Node, known: &ContainerSummary) -> bool {
    responds(node) && known.is_serving()
}

/// Whether a container of this node has the name of its member, and passes its checks.
pub(crate) fn is_ready(node: &Node, known: &ContainerSummary) -> bool {
    runs(node, known) && known.state() == ServingState::Running
}

/// Returns the containers of a group with their nodes, except for those that count as removed.
pub(crate) fn members<'a>(
    inventories: &Inventories,
    nodes: &'a Nodes,
    group: &str,
) -> Vec<(&'a Node, &'a ContainerSummary)> {
    let removals = inventories.removals();
    let all = nodes.containers_with_nodes();
    all.filter(|(_, known)| known.labels().membership() == Some(group) && !removals.covers(*known))
        .collect()
}

/// Returns when the caller may stop the members for which `is_own` is true. Returns `None` if none of them serves, because members that start
/// for the first time can need each other to become ready.
///
/// # Errors
/// A conflict if another member is not ready.
pub(crate) async fn take_turn(
    inventories: &Inventories,
    group: &str,
    is_own: impl Fn(&ContainerSummary) -> bool,
) -> Result<Option<Lease>> {
    if standing(&inventories.site, &is_own) == Standing::Down {
        return Ok(None);
    }
    let turn = wait_for_turn(inventories, group, &is_own, true, || Ok(false));
    turn.await.map(Some)
}

/// Same as [`take_turn`], for one container that might be in no group.
pub(crate) async fn take_turn_of(
    inventories: &Inventories,
    container: &Container,
) -> Result<Option<Lease>> {
    match container.labels().membership() {
        Some(group) => take_turn(inventories, group, |known| known.id == container.id()).await,
        None => Ok(None),
    }
}

/// A leader gives its first turn up, and queues again behind the members whose requests have arrived meanwhile.
async fn wait_for_turn(
    inventories: &Inventories,
    group: &str,
    is_own: impl Fn(&ContainerSummary) -> bool,
    needs_others: bool,
    is_deferred: impl Fn() -> Result<bool>,
) -> Result<Lease> {
    let (site, mut has_yielded) = (&*inventories.site, false);
    loop {
        while is_deferred()? {
            sleep(RETRY_INTERVAL).await;
        }
        let turn = site.lock(ClusterLock::Group(group.to_owned())).await?;
        if needs_others {
            wait_for_others(inventories, group, &is_own).await?;
        }
        // The leader can have changed during these waits.
        let must_yield = !has_yielded && standing(site, &is_own) == Standing::Leading;
        if !must_yield && !is_deferred()? {
            return Ok(turn);
        }
        has_yielded |= must_yield;
        drop(turn);
        sleep(ARRIVAL_TIME).await;
    }
}

/// Waits until the other members are ready, and have elected a leader. The caller has the turn.
///
/// # Errors
/// A conflict if another member is not ready. A group without one leader is no error, because a deploy must be able to correct its check.
pub(crate) async fn wait_for_others(
    inventories: &Inventories,
    group: &str,
    is_own: impl Fn(&ContainerSummary) -> bool,
) -> Result<()> {
    let (since, mut last_absence) = (Instant::now(), Instant::now());
    while let Some(own) = find_serving(&inventories.site, &is_own) {
        if let Some(absence) = find_absent(inventories, group, &is_own) {
            if since.elapsed() >= absence.patience {
                let Absence { name, reason, .. } = absence;
                let message =
                    format!("{own} must keep running, because {name} of its group {reason}");
                let hint = format!(
                    "start or repair {name} first; or stop {own} yourself, which skips this check"
                );
                return Err(Error::conflict(message).with_hint(hint));
            }
            last_absence = Instant::now();
        } else if last_absence.elapsed() >= ELECTION_TIME || !is_electing(inventories, group) {
            break;
        }
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

fn find_serving(
    site: &Site,
    is_own: impl Fn(&ContainerSummary) -> bool,
) -> Option<ContainerNameBuf> {
    let nodes = site.nodes();
    let own = nodes
        .containers()
        .find(|known| is_own(known) && standing_of(site, known) != Standing::Down);
    own.map(|known| known.name.clone())
}

/// Whether all serving members have a leader check, and do not have exactly one leader.
fn is_electing(inventories: &Inventories, group: &str) -> bool {
    let (site, nodes) = (&inventories.site, inventories.site.nodes());
    let all = members(inventories, &nodes, group);
    let mut serving = all.iter().filter(|(_, known)| serves(known));
    serving.all(|(_, known)| known.labels().led_group().is_some())
        && site.cluster.group(group).leader().is_none()
}

/// A member that should serve, and is not ready.
struct Absence {
    name: ContainerNameBuf,
    /// The end of a sentence about it.
    reason: String,
    /// The time in which that can change by itself.
    patience: Duration,
}

/// Skips the members that have no container, because they might lack a host for a long time.
fn find_absent(
    inventories: &Inventories,
    group: &str,
    is_own: impl Fn(&ContainerSummary) -> bool,
) -> Option<Absence> {
    let (nodes, removals) = (inventories.site.nodes(), inventories.removals());
    let all = members(inventories, &nodes, group);
    for &(node, known) in all.iter().filter(|(_, known)| !is_own(known)) {
        let mut of_replica = all
            .iter()
            .filter(|(_, other)| other.replica() == known.replica());
        // A removed host can have returned with an earlier container of the member.
        if of_replica
            .clone()
            .any(|(node, other)| is_ready(node, other))
            || removals.stops(known)
        {
            continue;
        }
        let (condition, short_wait) = (known.condition(), MemberState::RESTART_TIME);
        let (reason, patience) = match (known.place(), condition.state) {
            // The node that has had the turn for this deploy can have died.
            (Place::Old, _) if of_replica.all(|(_, other)| other.place() != Place::Current) => {
                ("is being replaced".to_owned(), readiness::DEFAULT_TIMEOUT)
            }
            (Place::Temporary | Place::Next | Place::Old | Place::Failed, _) => continue,
            (_, ServingState::Stopped) if known.labels().led_group().is_none() => continue,
            _ if !responds(node) => {
                let reason = format!("is on {}, which {}", node.name, node.absence());
                (reason, short_wait)
            }
            (_, ServingState::Stopped) => ("is stopped".to_owned(), short_wait),
            (_, ServingState::Starting) => (
                "has not become ready".to_owned(),
                readiness::DEFAULT_TIMEOUT,
            ),
            _ => {
                let reason = condition
                    .reason
                    .unwrap_or_else(|| "has not been started".to_owned());
                (reason, short_wait)
            }
        };
        return Some(Absence {
            name: known.replica().to_owned(),
            reason,
            patience,
        });
    }
    None
}

async fn confirm(
    inventories: &Inventories,
    node: NodeAddr,
    id: &ContainerId,
    name: &ContainerName,
) -> Result<()> {
    let nodes = inventories.site.nodes();
    let engine = nodes.live_engine(node)?;
    readiness::wait_until_ready(engine, id).await?.map_err(|cause| {
        Error::conflict(format!("{name} on {} {cause}", engine.name)).with_hint(
            "it stays, because it can have changed its data, and the other members keep their version; correct the cause, and run docker compose up again",
        )
    })
}

/// Compose can have requested their starts already, which would stop further members.
async fn remove_waiting_successors(inventories: &Inventories, group: &str) {
    let nodes = inventories.site.nodes();
    let has_predecessor =
        |next: &ContainerSummary| nodes.containers().any(|old| old.name == next.replica());
    let is_waiting = |known: &&ContainerSummary| {
        known.labels().membership() == Some(group)
            && known.place() == Place::Next
            && !known.is_running
            && !known.labels().is_applied()
            && known.generation().is_some_and(|own| !own.order.is_move())
            && has_predecessor(known)
    };
    for node in nodes.iter() {
        for known in Vec::from_iter(node.containers().filter(is_waiting)) {
            if let Some(engine) = &node.engine {
                let _ = members::remove(engine, &known.id).await;
            }
        }
    }
}
