//! Assigns addresses to external containers, which other clients of the engine have created.
//!
//! Assigned addresses are stored in a label of the container, so they exist as long as the container does.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::containers::AddressOverrides;
use crate::cluster::node::{NodeContext, NodeView};
use crate::runtime::NetRequest;
use crate::{ContainerName, Error, ErrorKind, Result};

/// Returns the containers that need an address or have an invalid request.
fn containers_without_address(view: &mut NodeView) -> BTreeSet<ContainerName> {
    let have_names_changed = view.networks.take_name_change();
    view.containers
        .find_unassigned(have_names_changed, |container| {
            !view
                .networks
                .unassigned_nets(container)
                .is_ok_and(|nets| nets.is_empty())
        })
}

/// Assigns addresses to external containers that request a network.
///
/// Returns the failures by container, and whether a container still waits for an address. The caller reports failures
/// and retries them when something changes.
pub(super) async fn assign_requested_addresses(
    node: &NodeContext,
) -> (BTreeMap<ContainerName, Error>, bool) {
    let containers = containers_without_address(&mut node.view());
    let mut errors = BTreeMap::new();
    if containers.is_empty() {
        return (errors, false);
    }
    // The holder of the lock may wait for the result of this reconciliation. The next one assigns the addresses.
    let Ok(_guard) = node.address_change_lock.try_lock() else {
        return (errors, true);
    };
    let mut is_waiting = false;
    for name in containers {
        match assign_requested_addresses_of(node, &name).await {
            // The container was removed in the meantime.
            Err(error) if error.kind() == ErrorKind::NotFound && is_gone(node, &name).await => {}
            Ok(is_assigned) => is_waiting |= !is_assigned,
            Err(error) => errors.extend([(name, error)]),
        }
    }
    let problems = errors.iter().map(|(name, error)| {
        let hint = error.hint().map(|hint| format!(" ({hint})"));
        let problem = format!("has no address: {error}{}", hint.unwrap_or_default());
        (name.clone(), problem)
    });
    node.view().containers.assignment_problems = problems.collect();
    (errors, is_waiting)
}

async fn is_gone(node: &NodeContext, name: &ContainerName) -> bool {
    let Ok(runtime) = node.runtime() else {
        return true;
    };
    let result = runtime.inspect(name).await;
    result.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

async fn assign_requested_addresses_of(node: &NodeContext, name: &ContainerName) -> Result<bool> {
    let runtime = node.runtime()?;
    // The known state can be older than the container's label.
    let container = runtime.inspect(name).await?;
    let nets = node.view().networks.unassigned_nets(&container)?;
    let _bindings = node
        .view()
        .bindings()
        .bind_requested(&container.spec.nets)?;
    for net in &nets {
        node.view().bindings().check_no_overlap(*net)?;
        if let Some(demand) = node.view().allocator().pending_demand(*net) {
            return demand.map(|()| false);
        }
    }
    let mut new_ips = Vec::new();
    let overrides = {
        let mut view = node.view();
        let mut overrides = AddressOverrides::from_spec(&container.spec);

        for net in nets {
            let former = view
                .host_claims()
                .first_unclaimed(net, container.former_addresses());
            let request = former.map_or(NetRequest::Net(net), NetRequest::Addr);
            let addr = view
                .allocator()
                .assign_address(name, &request, &[].into())?;

            new_ips.push(addr.ip());
            overrides = overrides.with_address(addr, view.claims.next_logical_time());
        }
        overrides
    };
    node.store_overrides(container, &overrides).await?;
    node.view().addresses.finish_assignment(new_ips);
    Ok(true)
}
