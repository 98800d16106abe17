//! Keeps a group working while an operator moves its members, or drains their hosts.

use std::collections::BTreeSet;

use arpanet_core::NodeAddr;

use crate::docker::{ContainerId, ContainerIdBuf, ContainerNameBuf};
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary};
use crate::services::replacement::groups::{self, Standing};
use crate::services::replacement::readiness;
use crate::services::start::Inspected;
use crate::services::vacancies;
use crate::transport::{Engine, Lease, Parameters, Verb};

/// Returns the groups of some containers, in the order of their locks.
fn groups_of(inventories: &Inventories, ids: &[ContainerIdBuf]) -> BTreeSet<String> {
    let nodes = inventories.site.nodes();
    let all = ids.iter().filter_map(|id| nodes.container(id));
    let groups = all.filter_map(|(_, known)| known.labels().membership());
    groups.map(str::to_owned).collect()
}

/// Returns when some containers may leave for the node `to`. No other member of their groups stops until the result is dropped.
///
/// # Errors
/// A conflict if another member is not ready, or is on that node.
pub(super) async fn take_turns(
    inventories: &Inventories,
    ids: &[ContainerIdBuf],
    to: NodeAddr,
) -> Result<Vec<Lease>> {
    let (mut turns, is_own) = (Vec::new(), |known: &ContainerSummary| {
        ids.contains(&known.id)
    });
    for group in groups_of(inventories, ids) {
        turns.extend(groups::take_turn(inventories, &group, is_own).await?);
        vacancies::check_is_free(inventories, &group, to).await?;
    }
    Ok(turns)
}

/// Repeats the checks of [`take_turns`] right before the stop, because a copy of volumes can take minutes.
pub(super) async fn check_again(
    inventories: &Inventories,
    ids: &[ContainerIdBuf],
    to: NodeAddr,
) -> Result<()> {
    for group in groups_of(inventories, ids) {
        groups::wait_for_others(inventories, &group, |known| ids.contains(&known.id)).await?;
        vacancies::check_is_free(inventories, &group, to).await?;
    }
    Ok(())
}

/// Prepares a member for the reboot of its drained host. Returns whether it was the leader, and another member has taken over.
///
/// # Errors
/// A conflict if another member is missing or not ready, or none takes over. The group might then not survive the reboot.
pub(super) async fn prepare_stay(inventories: &Inventories, id: &ContainerId) -> Result<bool> {
    let (site, nodes) = (&*inventories.site, inventories.site.nodes());
    let is_own = |known: &ContainerSummary| known.id == id;
    let gone = || Error::conflict("another command has replaced or removed it meanwhile");
    let (node, known) = nodes.container(id).ok_or_else(gone)?;
    let Some(group) = known.labels().membership() else {
        return Ok(false);
    };
    // An unhealthy member takes no turn, but can still count for a majority.
    if !known.is_serving() {
        return Ok(false);
    }
    let _turn = groups::take_turn(inventories, group, is_own).await?;
    let refusal = |cause: String, remedy: String| {
        let name = &known.name;
        let message = format!("its group might not survive a reboot, because {cause}");
        let hint = format!("{remedy} first; or stop {name} yourself, which skips this check");
        Err(Error::conflict(message).with_hint(hint))
    };
    if let Some(other) = find_missing(inventories, group) {
        return refusal(
            format!("{other} does not run"),
            format!("bring {other} back"),
        );
    }
    if let Some(other) = find_neighbour(inventories, group, node.address, known) {
        let remedy = format!("run arpanet2 move {other} --volumes");
        return refusal(format!("{other} is on the same host"), remedy);
    }
    let has_successor = groups::members(inventories, &site.nodes(), group)
        .iter()
        .any(|(host, other)| host.address != node.address && groups::is_ready(host, other));
    let leads =
        [Standing::Leading, Standing::FailingLeader].contains(&groups::standing(site, is_own));
    if !has_successor || !leads {
        return Ok(false);
    }
    let engine = nodes.live_engine(node.address)?;
    hand_over(inventories, engine, known, group)
        .await
        .map(|()| true)
}

/// Returns another member that runs on the node of this one, unless the whole group does.
fn find_neighbour(
    inventories: &Inventories,
    group: &str,
    node: NodeAddr,
    own: &ContainerSummary,
) -> Option<ContainerNameBuf> {
    let nodes = inventories.site.nodes();
    let mut others = groups::members(inventories, &nodes, group);
    others.retain(|(_, other)| other.is_serving() && other.replica() != own.replica());
    let (_, neighbour) = others.iter().find(|(host, _)| host.address == node)?;
    let has_other_host = others.iter().any(|(host, _)| host.address != node);
    has_other_host.then(|| neighbour.name.clone())
}

/// Returns a member that is stopped, is on a dead host, or was lost with its host. A deploy accepts that, because its stops are short.
fn find_missing(inventories: &Inventories, group: &str) -> Option<ContainerNameBuf> {
    let (nodes, vanished) = (inventories.site.nodes(), inventories.vanished());
    let members = groups::members(inventories, &nodes, group);
    let present = members.iter().map(|(_, known)| *known);
    let gone = vanished.iter().map(|lost| &lost.container);
    let gone = gone.filter(|lost| lost.labels().membership() == Some(group));
    let is_missing = |known: &&ContainerSummary| {
        !members.iter().any(|(host, other)| {
            host.engine.is_some() && other.is_running && other.replica() == known.replica()
        })
    };
    let missing = present.chain(gone).find(is_missing);
    missing.map(|known| known.replica().to_owned())
}

/// Restarts a leader, which [waits for an election](crate::services::replacement::succession). Its own node does that, even if this one dies.
async fn hand_over(
    inventories: &Inventories,
    engine: &Engine,
    leader: &ContainerSummary,
    group: &str,
) -> Result<()> {
    let (site, name) = (&*inventories.site, &leader.name);
    let container = engine.inspect(&leader.id).await?;
    let live = Inspected::new(inventories, engine, &container);
    live.end_run(Verb::Restart, &Parameters::default()).await?;
    let verdict = readiness::wait_until_ready(engine, &leader.id).await?;
    verdict.map_err(|cause| {
        Error::conflict(format!("after its stop as the leader, {name} {cause}"))
    })?;
    let roles = site.cluster.group(group);
    if (roles.leader()).is_some_and(|new| new.key != leader.key().as_str()) {
        return Ok(());
    }
    let message = format!(
        "it was stopped for {:?}, and no other member has become the leader",
        groups::ELECTION_TIME
    );
    Err(Error::conflict(message)
        .with_hint("switch the leader with the tool of your database, and repeat the command"))
}
