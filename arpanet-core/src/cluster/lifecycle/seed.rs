//! Waits until a joining node reaches its seed.

use std::time::Duration;

use super::rollback::JoinParams;
use crate::admission::Seed;
use crate::cluster::node::NodeContext;
use crate::cluster::reconcile::Reconciler;
use crate::{Error, ErrorKind, NodeAddr, Result};

/// Time that a joining node waits for the seed, first for its records and then for its overlay.
const SEED_TIMEOUT: Duration = Duration::from_secs(7);

/// Waits until the seed is reachable: its records must have arrived, and its overlay must respond.
pub(super) async fn wait_for_seed(reconciler: &Reconciler, join: &JoinParams<'_>) -> Result<()> {
    let node = &reconciler.node;
    let (password, seed) = (join.password, join.seed);
    let result = tokio::time::timeout(SEED_TIMEOUT, wait_for_seed_record(reconciler, seed.node));
    if let Ok(result) = result.await {
        result?;
    } else {
        let seen_by_seed = node.admission.withdraw(password, &join.info, seed).await;
        return Err(udp_unreachable_error(seed, seen_by_seed));
    }
    node.overlay.wait_reachable(seed.node, SEED_TIMEOUT).await
}

/// Waits until the seed is configured as a peer. Fails if the seed's cluster is not compatible.
async fn wait_for_seed_record(reconciler: &Reconciler, seed: NodeAddr) -> Result<()> {
    let node = &reconciler.node;
    let (mut reconcile_count, mut connected) = (
        node.reconcile_count.subscribe(),
        reconciler.connected_peers(),
    );
    loop {
        let has_record = check_compatibility(node, seed)?;
        if has_record && connected.borrow_and_update().contains(&seed) {
            return Ok(());
        }
        // `reconciler` keeps the senders alive.
        let _ = tokio::select! {
            changed = connected.changed() => changed,
            changed = reconcile_count.changed() => changed,
        };
    }
}

/// Checks that the cluster uses the same overlay and discovery backends as this node.
///
/// Nodes with different backends would not see each other or their services. Returns `false` while the seed's record is
/// missing.
fn check_compatibility(node: &NodeContext, seed: NodeAddr) -> Result<bool> {
    if !node.discovery.capabilities().records {
        return Ok(true);
    }
    let Some(node_record) = node.view().records.node_record(seed) else {
        return Ok(false);
    };
    for (layer, local, remote) in [
        ("overlay", node.overlay.name(), node_record.overlay),
        ("discovery", node.discovery.name(), node_record.discovery),
    ] {
        if let Some(remote) = remote.filter(|remote| remote != local) {
            let message = format!("this node's {layer} is {local}, and the cluster's is {remote}");
            return Err(Error::new(ErrorKind::Incompatible, message)
                .with_hint(format!("join with --{layer} {remote}")));
        }
    }
    Ok(true)
}

/// Describes a seed that is reachable over TCP but not over UDP. `seen_by_seed` is whether the seed has received packets of
/// this node.
fn udp_unreachable_error(seed: Seed, seen_by_seed: Result<bool>) -> Error {
    let (node, ip, port) = (seed.node, seed.endpoint.ip(), seed.endpoint.port());
    let silence = format!("nothing from {ip} port {port}/udp arrives here");
    let seconds = SEED_TIMEOUT.as_secs();
    let problem = match seen_by_seed {
        // UDP is blocked in both directions, or this node stopped sending because it received no answer.
        Ok(false) => format!("{silence}, and the seed does not see this node"),
        Ok(true) => format!("{silence}, while the seed sees this node"),
        Err(_) => format!("no UDP packets from {ip} port {port} arrived within {seconds} s"),
    };
    let hint = match seen_by_seed {
        Ok(true) => format!("allow UDP from {ip} port {port} to this host"),
        _ => format!("allow UDP in both directions between this host and {ip} port {port}"),
    };
    let message = format!("the seed {node} admitted this node over tcp, but {problem}");
    Error::new(ErrorKind::Timeout, message).with_hint(format!(
        "{hint}; to find where packets are dropped, run on both hosts: tcpdump -ni any udp port {port}"
    ))
}
