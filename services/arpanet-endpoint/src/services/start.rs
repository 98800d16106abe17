//! Starts a container with its files, its addresses and its ports, and stops it.

use arpanet_core::AppAddr;

use super::addresses::TakeTurn;
use super::ports;
use crate::docker::Container;
use crate::error::{Error, Result};
use crate::files::copies;
use crate::inventory::duplicates;
use crate::model::AnyContainer;
use crate::networks;
use crate::transport::requests::Refresh;
use crate::transport::{Change, Engine, Hold, Parameters, Site, Verb};

/// Starts an inspected container, if possible with one of the `preferred` addresses in each network.
///
/// # Errors
/// Those of the engine. [`Fault::Unavailable`] if the container has been removed meanwhile, because its node can be restoring it.
pub(crate) async fn start(
    site: &Site,
    engine: &Engine,
    container: &Container,
    preferred: &[AppAddr],
    parameters: &Parameters,
) -> Result<Change> {
    let attempt = || start_once(site, engine, container, preferred, parameters);
    match attempt().await {
        Err(error) if error.is_unavailable() => Err(error),
        Err(_) if engine.lacks(container.id()).await => Err(Error::unavailable(format!(
            "{} was removed before its start",
            container.name()
        ))),
        Err(error)
            if error.is_not_found()
                && networks::reconnect(site, engine, container).await == Ok(true) =>
        {
            attempt().await
        }
        result => result,
    }
}

/// Same as [`start`], for a step that is repeated while the engine is unreachable. The inner error is that of any other failure.
pub(super) async fn try_start(
    site: &Site,
    engine: &Engine,
    container: &Container,
    preferred: &[AppAddr],
) -> Result<Result<(), String>> {
    match start(site, engine, container, preferred, &Parameters::default()).await {
        Err(error) if error.is_unavailable() => Err(error),
        result => Ok(result.map(drop).map_err(|error| error.to_string())),
    }
}

async fn start_once(
    site: &Site,
    engine: &Engine,
    container: &Container,
    preferred: &[AppAddr],
    parameters: &Parameters,
) -> Result<Change> {
    copies::refresh_on(site, engine, container).await?;
    let networks = site.cluster_networks(container.networks());
    let mut preferred = preferred.to_vec();
    preferred.retain(|address| {
        networks
            .iter()
            .any(|network| Some(network.net) == address.net())
    });
    // Without its turn, the container only gets another address.
    let _turn = match networks.is_empty() {
        true => None,
        false => Hold::acquire(engine, |tenure| TakeTurn::with(preferred, tenure))
            .await
            .ok(),
    };
    ports::start(site, Verb::Start, engine, container, parameters).await
}

/// Restarts an inspected container with its current files.
pub(crate) async fn restart(
    site: &Site,
    engine: &Engine,
    container: &Container,
    parameters: &Parameters,
) -> Result<Change> {
    copies::refresh_on(site, engine, container).await?;
    ports::start(site, Verb::Restart, engine, container, parameters).await
}

/// Stops an inspected container, unless it has a duplicate with other data.
pub(crate) async fn stop(
    site: &Site,
    engine: &Engine,
    container: &Container,
    parameters: &Parameters,
) -> Result<Change> {
    duplicates::check_unique(
        &site.cluster.applications(),
        &site.nodes(),
        engine.node,
        container.name(),
    )?;
    let change = engine.act(Verb::Stop, container.id(), parameters).await?;
    // A crashed container is no longer expected, and its engine does not report that.
    if !container.is_running() && container.service().is_some() {
        let _ = engine
            .ask(Refresh::with([container.id().to_owned()], true))
            .await;
    }
    Ok(change)
}
