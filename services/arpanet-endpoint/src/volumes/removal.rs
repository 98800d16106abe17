//! Deletes a volume on the nodes that have it.

use crate::error::{Error, Result};
use crate::inventory::{Inventories, job_runs};
use crate::transport::{ClusterLock, Node, Nodes, Selection};
use crate::volumes::location;

/// Returns false if no node has the volume. With `force`, engines ignore the errors of its driver.
pub(crate) async fn remove(inventories: &Inventories, name: &str, force: bool) -> Result<bool> {
    let site = &inventories.site;
    job_runs::remove_orphans(inventories).await;
    let _lock = site.lock(ClusterLock::Volume(name.to_owned())).await?;
    let location = location::find(inventories, name).await?;
    if location.node().is_none() && !location.is_new() {
        check_unused(&site.nodes(), name).await?;
    }
    for (engine, _) in &location.copies {
        engine.delete_volume(name, force).await?;
        engine.announce(&[]).await?;
    }
    location::remove_requests(&location).await?;
    Ok(!location.copies.is_empty() || !location.requests.is_empty())
}

/// Fails if a container on any node uses a shared volume.
///
/// Each engine checks only its own containers, and a plugin deletes the shared data at the first
/// removal.
async fn check_unused(nodes: &Nodes, name: &str) -> Result<()> {
    let answers = nodes.list(Selection::Volume(name)).await?;
    for (engine, list) in &answers.found {
        if let Some(user) = list.first() {
            let message = format!("remove {name}: volume is in use - [{}]", user.id());
            return Err(Error::conflict(message).on_node(&engine.name));
        }
    }
    let has_copy = |node: &&Node| node.volume(name).is_some();
    match answers.unreachable.iter().find(has_copy) {
        Some(node) => Err(node.unreachable(&format!("the volume {name} can be in use"))),
        None => Ok(()),
    }
}
