//! Keeps a group working while an operator moves its members, or drains their hosts.

use std::collections::BTreeSet;

use arpanet_core::NodeAddr;

use crate::docker::{ContainerId, ContainerIdBuf};
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary};
use crate::services::replacement::groups::{self, Standing};
use crate::services::start::Inspected;
use crate::services::vacancies;
use crate::transport::{Lease, Parameters, Verb};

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
/// A leader is restarted. It then hands over within seconds, whereas its group might notice the end of its host much later.
///
/// # Errors
/// A conflict if another member is not ready, so that the group might not survive the reboot.
pub(super) async fn prepare_stay(inventories: &Inventories, id: &ContainerId) -> Result<bool> {
    let (site, nodes) = (&*inventories.site, inventories.site.nodes());
    let is_own = |known: &ContainerSummary| known.id == id;
    let gone = || Error::conflict("another command has replaced or removed it meanwhile");
    let (node, known) = nodes.container(id).ok_or_else(gone)?;
    let Some(group) = known.labels().membership() else {
        return Ok(false);
    };
    let _turn = groups::take_turn(inventories, group, is_own).await?;
    let has_successor = groups::members(inventories, &site.nodes(), group)
        .iter()
        .any(|(host, other)| host.address != node.address && groups::is_ready(host, other));
    if !has_successor || groups::standing(site, is_own) != Standing::Leading {
        return Ok(false);
    }
    let engine = nodes.live_engine(node.address)?;
    let container = engine.inspect(id).await?;
    let leader = Inspected::new(inventories, engine, &container);
    leader
        .end_run(Verb::Restart, &Parameters::default())
        .await?;
    groups::wait_for_others(inventories, group, is_own).await?;
    let roles = site.cluster.group(group);
    Ok(roles
        .leader()
        .is_some_and(|leader| leader.node != node.address))
}
