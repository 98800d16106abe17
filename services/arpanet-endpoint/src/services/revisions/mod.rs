//! Keeps what a rollback or a repair needs of each revision in a [desired state](crate::model::DesiredState).
//!
//! The [`recorder`] reads the revisions of Compose from their containers. A few nodes keep the [`Template`] and the [`images`] of each
//! revision; [`custody`] selects them.
//! Each successful command adds its revisions to the [`releases`] of its project, and each other one is among its [`failures`].

pub(crate) mod custody;
pub(crate) mod failures;
pub(crate) mod images;
pub(crate) mod recorder;
pub(crate) mod releases;
mod template;

use std::sync::Arc;

pub(crate) use self::template::Template;
use super::Services;
use crate::docker::{ContainerId, labels};
use crate::model::{AnyContainer, ContainerSummary, Place};

/// Saves the image of a container of this node, if another revision replaces it. A failure must not prevent its removal.
pub(crate) async fn before_removal(services: &Arc<Services>, reference: &str) {
    if let Some(known) = find_replaced(services, reference) {
        images::keep_replaced(services, &known).await;
    }
}

/// Same as [`before_removal`], for a container that stays for some time. Its service is down, so this does not wait for a keeper.
pub(super) fn before_setting_aside(services: &Arc<Services>, id: &ContainerId) {
    if let Some(known) = find_replaced(services, id) {
        let shared = Arc::clone(services);
        services
            .site
            .spawn(async move { images::keep_replaced(&shared, &known).await });
    }
}

/// Returns a container, unless it has not failed, and is removed without a successor of another revision.
fn find_replaced(services: &Services, reference: &str) -> Option<ContainerSummary> {
    let inventory = services.site.inventory();
    let known = inventory.containers.values().find(|known| {
        known.name == reference
            || (labels::is_container_id(reference) && known.has_had_id(reference))
    })?;
    let nodes = services.site.nodes();
    let replicas = services
        .inventories
        .replicas_of(&nodes, &known.managed_service()?);
    let has_failed = match known.place() {
        Place::Failed => !known.generation().is_some_and(|own| own.order.is_move()),
        _ => known.predecessor().is_some(),
    };
    let has_successor = replicas
        .iter()
        .any(|other| other.revision() != known.revision());
    // A predecessor that was restored after a prune has not started.
    let is_replaced =
        known.place() == Place::Old || (!known.is_unstarted() && (has_failed || has_successor));
    is_replaced.then(|| known.clone())
}
