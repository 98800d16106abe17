//! Keeps the recipes that this node has as a deputy, with their images and networks. After the loss of their node, no other one has to have them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use crate::docker::{ContainerId, ContainerIdBuf};
use crate::error::Result;
use crate::inventory::{Inventories, Owner};
use crate::keepers;
use crate::model::EngineInfo;
use crate::old_formats;
use crate::services::Services;
use crate::services::recipe::Arrival;
use crate::services::reconciler::{Duty, Wake};
use crate::transport::peer_requests;
use crate::transport::store::{self, Stored};

/// A recipe can arrive before the inventory with its container. So it must be unneeded at both ends of this interval.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(2);

peer_requests! {
    /// Returns whether the node has the recipe of a container with this [digest](store::digest), and its images.
    POST "relocation/check" since BASE: HasRecipe(container: ContainerIdBuf, digest: String) -> bool;
    /// The body is an [`Arrival`]. It is stored unchanged, because a later release can add fields.
    POST "relocation/store" since BASE: StoreRecipe(container: ContainerIdBuf; arrival: Value) -> ();
    POST "relocation/discard" since BASE: DiscardRecipe(container: ContainerIdBuf) -> ();
}

/// Handles [`HasRecipe`].
pub(crate) async fn has_recipe(inventories: &Inventories, request: HasRecipe) -> Result<bool> {
    let HasRecipe { container, digest } = request;
    match store::read(&inventories.site, Stored::Recipe, &container).await {
        Ok(Some(stored)) if store::digest(&stored) == digest => {
            keep(inventories, &container).await.map(|()| true)
        }
        _ => Ok(false),
    }
}

/// Handles [`StoreRecipe`].
pub(crate) async fn store_recipe(inventories: &Inventories, request: StoreRecipe) -> Result<()> {
    let StoreRecipe { container, arrival } = request;
    store::write(&inventories.site, Stored::Recipe, &container, &arrival).await?;
    keep(inventories, &container).await
}

/// Handles [`DiscardRecipe`].
pub(crate) async fn discard_recipe(inventories: &Inventories, id: &ContainerId) -> Result<()> {
    store::remove(&inventories.site, Stored::Recipe, id).await?;
    inventories.recipe_changes.send_replace(());
    Ok(())
}

/// Keeps the images and networks of the stored recipe of a container.
///
/// # Errors
/// If a prune has just removed an image, or the engine does not respond. After other failures, the node is a deputy without a keeper.
pub(crate) async fn keep(inventories: &Inventories, id: &ContainerId) -> Result<()> {
    let Some(Arrival { recipe, .. }) = store::read(&inventories.site, Stored::Recipe, id).await?
    else {
        return Ok(());
    };
    let owner = Owner::Recipe(id.to_string());
    // Also a failed or cancelled call can leave a claim.
    scopeguard::defer!(inventories.recipe_changes.send_replace(()););
    keepers::keep_networks(inventories, &owner, recipe.network_names()).await?;
    for image in recipe.images() {
        match keepers::keep(inventories, &owner, Some(image), []).await {
            Err(error) if !error.is_not_found() && !error.is_unavailable() => {
                tracing::warn!(%error, container = recipe.name.as_str(), "could not protect an image for failover from a prune");
            }
            result => result?,
        }
    }
    Ok(())
}

/// Returns the claims for containers that this node will not take over.
async fn find_unneeded(inventories: &Inventories) -> BTreeSet<Owner> {
    let site = &inventories.site;
    let (nodes, removals) = (site.nodes(), inventories.removals());
    let mut owners = BTreeSet::from_iter(inventories.claims.owners());
    owners.retain(|owner| matches!(owner, Owner::Recipe(_)) && owner.revision_image().is_none());
    if owners.is_empty() {
        return owners;
    }
    let stored = BTreeSet::from_iter(store::list(site, Stored::Recipe, None).await);
    let is_needed = |id: &String| {
        let known = nodes.container(ContainerId::new(id));
        let known = known.filter(|_| stored.contains(id));
        known.is_some_and(|(_, known)| known.is_running && !removals.covers(known))
    };
    owners.retain(|owner| !matches!(owner, Owner::Recipe(id) if is_needed(id)));
    owners
}

/// Makes the other nodes check their recipes, if someone has removed the keeper of one. A prune can have removed its image since.
async fn report_losses(inventories: &Inventories) {
    let removed = std::mem::take(&mut inventories.touched.lock().keepers);
    let is_affected = |owner: &Owner| {
        let claim = inventories.claims.claim(owner).unwrap_or_default();
        matches!(owner, Owner::Recipe(_)) && !claim.keepers.is_disjoint(&removed)
    };
    if !removed.is_empty() && inventories.claims.owners().iter().any(is_affected) {
        let count = |info: &mut EngineInfo| info.standby_losses += 1;
        let _ = inventories
            .amend(|own| own.info.iter_mut().for_each(count))
            .await;
    }
}

/// Handles [`ReleaseKeepers`](crate::transport::requests::ReleaseKeepers).
pub(crate) async fn release_unneeded(inventories: Arc<Inventories>) -> Result<()> {
    for owner in find_unneeded(&inventories).await {
        keepers::release(&inventories, &owner).await?;
    }
    Ok(())
}

/// Ends the keepers of the recipes that are no longer needed.
#[derive(Debug, Default)]
pub(crate) struct Standby {
    unneeded: BTreeSet<Owner>,
}

impl Duty for Standby {
    async fn prepare(&mut self, services: &Services) {
        old_formats::keep_recipes(&services.inventories).await;
    }

    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let unneeded = find_unneeded(&services.inventories).await;
        let earlier = std::mem::replace(&mut self.unneeded, unneeded);
        for owner in &earlier & &self.unneeded {
            let _ = keepers::release(&services.inventories, &owner).await;
        }
        report_losses(&services.inventories).await;
        Wake::PollOnChange {
            interval: CHECK_INTERVAL,
            limit: (!self.unneeded.is_empty()).then_some(CHECK_INTERVAL),
        }
    }
}
