//! Leads the nodes with data through the steps of a restore.
//!
//! A client that leaves before the decision cancels the restore. Otherwise, it would replace data long after the user's Ctrl-C.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::backup::Restored;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_endpoint::data::DataAccess;

use super::{Order, members};
use crate::context::{Context, conflict, is_up, node_name};
use crate::group::Group;
use crate::peers::{self, Call, Stream};

/// Handles [`Call::Coordinate`].
pub(crate) async fn coordinate(
    context: &Arc<Context>,
    data: &DataAccess,
    orders: Vec<(NodeAddr, Order)>,
    caller: &mut Stream,
) -> Result<Vec<Restored>> {
    let items = orders.iter().flat_map(|(_, order)| &order.items);
    let names = items.flat_map(|item| [Some(item.name.clone()), item.group.clone()]);
    let names = Vec::from_iter(names.flatten());
    let is_dry_run = orders.iter().any(|(_, order)| order.request.dry_run);
    let client_node = orders.iter().find_map(|(_, order)| order.client_node);
    let mut check_is_wanted = || {
        if client_node.is_some_and(|node| peers::has_left(caller) || !is_up(data, node)) {
            let message =
                "the restore was cancelled, because its client has left or is unreachable";
            return Err(conflict(
                message,
                "the data is unchanged; repeat the command",
            ));
        }
        Ok(())
    };
    let calls = orders
        .into_iter()
        .map(|(node, order)| (node, Call::Replace(order)));
    let mut group = Group::begin(context, data, BTreeMap::from_iter(calls)).await;
    let mut lock = None;
    // Returns the plan of a dry run.
    let prepare = async {
        group.check()?;
        let planned = group.step().await;
        group.check()?;
        if is_dry_run {
            return Ok(Some(Vec::from_iter(
                planned.into_iter().flat_map(|vote| vote.plan),
            )));
        }
        check_is_wanted()?;
        let staged = group.step().await;
        group.check()?;
        lock = Some(
            data.lock(staged.into_iter().map(|vote| vote.locks).collect())
                .await?,
        );
        check_is_wanted()?;
        group.step_with(members::stop_signal(context, data)).await;
        group.check()?;
        check_is_wanted()?;
        let moment = context.next_moment(data, Vec::from_iter(names.iter().map(String::as_str)));
        group.step_at(moment).await;
        group.check()?;
        check_is_wanted().map(|()| None)
    };
    if let Some(result) = prepare.await.transpose() {
        group.abort().await;
        return result;
    }
    // This node stores the decision. If that fails, the others ask it for the result.
    group.step().await;
    if let Some(Err(failure)) = group.results.get(&context.node) {
        return Err(failure.clone().into());
    }
    group.step().await;
    group.step().await;
    drop(lock);
    let mut all = Vec::new();
    for (node, result) in group.results {
        let value = result.map_err(|failure| match Error::from(failure) {
            error if error.kind() == ErrorKind::Unavailable => error.context(format!(
                "{} completes the restore when it can",
                node_name(data, node)
            )),
            error => error,
        })?;
        all.extend(peers::decode::<Vec<Restored>>(value)?);
    }
    Ok(all)
}
