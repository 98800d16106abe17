//! Rolling restart of a service's containers.

use std::collections::BTreeMap;
use std::time::Duration;

use arpanet_core::discovery::{Discovery, Health, Selector};
use arpanet_core::runtime::Runtime;
use arpanet_core::{ContainerName, Error, ErrorKind, Result, ServiceName};

/// Restarts the containers of a service on this host one by one.
///
/// Each container must be healthy in discovery within `limit` before the next one is stopped. The agent registers the
/// containers.
///
/// # Errors
/// [`ErrorKind::Timeout`] names the container that did not become healthy. The remaining ones are not restarted.
/// Otherwise, the errors of the backends.
pub async fn restart(
    discovery: &dyn Discovery,
    runtime: &dyn Runtime,
    service: &ServiceName,
    limit: Duration,
) -> Result<Vec<ContainerName>> {
    let mut restarted = Vec::new();
    for container in runtime.list().await? {
        let provided = container.spec.service.as_ref();
        if provided.is_none_or(|provided| provided.name != *service) {
            continue;
        }
        let name = container.name;
        runtime.stop(&name).await?;
        // Clients must stop using the container before it starts again.
        wait_for_health(discovery, service, &name, false, limit).await?;
        runtime.start(&name).await?;
        wait_for_health(discovery, service, &name, true, limit).await?;
        restarted.push(name);
    }
    Ok(restarted)
}

/// Waits until the container has healthy instances, or none.
async fn wait_for_health(
    discovery: &dyn Discovery,
    service: &ServiceName,
    name: &ContainerName,
    passing: bool,
    limit: Duration,
) -> Result<()> {
    let mut changes = discovery.watch(Selector::Service(service.clone())).await?;
    let mut instances = BTreeMap::new();
    let wait = tokio::time::timeout(limit, async {
        // The first change is a snapshot.
        while let Some(change) = changes.next().await {
            change.apply_to(&mut instances);
            let is_passing = instances.iter().any(|(id, instance)| {
                // The ids have the format NODE:CONTAINER:IP.
                let container = id.as_str().split(':').nth(1);
                container == Some(name.as_str()) && instance.health == Health::Passing
            });
            if is_passing == passing {
                return Ok(());
            }
        }
        Err(Error::new(ErrorKind::Unavailable, "discovery was stopped"))
    });
    wait.await.unwrap_or_else(|_| {
        let action = if passing { "enter" } else { "leave" };
        let message = format!("{name} did not {action} service discovery within {limit:?}");
        Err(Error::new(ErrorKind::Timeout, message)
            .with_hint("the remaining containers were not restarted"))
    })
}
