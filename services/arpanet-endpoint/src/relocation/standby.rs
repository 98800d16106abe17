//! Keeps the images and networks of the recipes that this node has as a deputy. After the loss of their node, no other one has to have them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use tokio::time::sleep;

use super::body::Arrival;
use super::store::{self, Kind};
use crate::context::Context;
use crate::error::ApiResult;
use crate::json::Json;
use crate::pruning::keepers::{self, Owner};
use crate::removals::Removals;

/// A recipe can arrive before the inventory with its container. So it must be unneeded at both ends of this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps the image of the stored recipe of a container.
///
/// # Errors
/// 404 if a prune has just removed the image, and 503 without the engine. After other failures, the node is a deputy without a keeper.
pub(super) async fn keep_image(context: &Context, id: &str) -> ApiResult<()> {
    let Some(Arrival { recipe, .. }) = store::read(context, Kind::Recipe, id).await? else {
        return Ok(());
    };
    let owner = Owner::Recipe(id.to_owned());
    let networks = Vec::from_iter(recipe.networks.entries().map(|(name, _)| name));
    keepers::keep_networks(context, &owner, networks).await?;
    match keepers::keep(context, &owner, Some(&recipe.image), []).await {
        Err(error)
            if ![StatusCode::NOT_FOUND, StatusCode::SERVICE_UNAVAILABLE]
                .contains(&error.status) =>
        {
            tracing::warn!(%error, container = recipe.name, "could not protect an image for failover from a prune");
            Ok(())
        }
        result => result,
    }
}

/// Returns the ids of the containers whose image this node keeps, although it will not take them over.
fn find_unneeded(context: &Context) -> BTreeSet<String> {
    let (nodes, removals) = (context.nodes(), Removals::of(context));
    let can_fail_over = |id: &String| {
        let mut known = nodes
            .iter()
            .filter_map(|node| node.inventory.as_ref()?.containers.get(id));
        known.any(|it| it.is_running && !removals.covers(it.key(), true))
    };
    let ids = context
        .keepers
        .owners()
        .into_iter()
        .filter_map(|owner| match owner {
            Owner::Recipe(id) => Some(id),
            _ => None,
        });
    ids.filter(|id| !can_fail_over(id)).collect()
}

async fn release_image(context: &Context, id: &str) {
    let _ = keepers::release(context, &Owner::Recipe(id.to_owned())).await;
}

pub(crate) async fn release_unneeded_images(context: &Context) {
    for id in find_unneeded(context) {
        release_image(context, &id).await;
    }
}

/// Ends the keepers of the recipes that this node has removed.
pub(super) async fn release_removed(context: &Context) {
    for owner in context.keepers.owners() {
        if let Owner::Recipe(id) = owner
            && store::contains(context, Kind::Recipe, &id).await == Ok(false)
        {
            release_image(context, &id).await;
        }
    }
}

pub(super) async fn follow(context: Arc<Context>) {
    // Version 0.1.3 has stored recipes without keepers, and their node can be down already.
    for id in store::list(&context, Kind::Recipe, None).await {
        while let Err(error) = keep_image(&context, &id).await
            && error.status == StatusCode::SERVICE_UNAVAILABLE
        {
            sleep(CHECK_INTERVAL).await;
        }
    }
    let mut earlier = BTreeSet::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let unneeded = find_unneeded(&context);
        for id in unneeded.intersection(&earlier) {
            release_image(&context, id).await;
        }
        earlier = unneeded;
    }
}
