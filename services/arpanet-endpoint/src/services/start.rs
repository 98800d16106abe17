//! Starts a container with its files, its addresses and its ports, and stops it.

use arpanet_core::{AppAddr, NodeAddr};

use super::addresses::TakeTurn;
use super::replacement::succession;
use super::{fencing, runtimes, vacancies, workloads};
use crate::decisions;
use crate::docker::{Container, ContainerName};
use crate::error::{Error, Result};
use crate::files::copies;
use crate::inventory::Inventories;
use crate::model::AnyContainer;
use crate::networks;
use crate::transport::requests::Refresh;
use crate::transport::{
    CALL_TIMEOUT, Change, Engine, Hold, Parameters, Site, Verb, retry_if_missing,
};

/// An inspected container, with the engine that has it.
#[derive(Clone, Copy, derive_more::Constructor)]
pub(crate) struct Inspected<'a> {
    pub(super) inventories: &'a Inventories,
    pub(super) engine: &'a Engine,
    pub(crate) container: &'a Container,
}

impl Inspected<'_> {
    /// Starts the container, if possible with one of the `preferred` addresses in each network.
    ///
    /// # Errors
    /// Those of the engine. [`Fault::Unavailable`](crate::error::Fault::Unavailable) if the container has been removed meanwhile, because its node can be restoring it.
    pub(crate) async fn start(
        self,
        preferred: &[AppAddr],
        parameters: &Parameters,
    ) -> Result<Change> {
        let (site, engine, container) = (&self.inventories.site, self.engine, self.container);
        succession::wait_for_election(self.inventories, container).await;
        self.check_data().await?;
        runtimes::check(engine, container).await?;
        Box::pin(workloads::before_start(self.inventories, engine, container)).await?;
        // Only an outer error is retried: the network was missing. A further prune can remove its new copy, too.
        let attempt = || async {
            match self.start_once(preferred, parameters).await {
                Err(error) if error.is_unavailable() => Ok(Err(error)),
                Err(_) if engine.lacks(container.id()).await => {
                    let message = format!("{} was removed before its start", container.name());
                    Ok(Err(Error::unavailable(message)))
                }
                Err(error)
                    if error.is_not_found()
                        && networks::reconnect(site, engine, container).await == Ok(true) =>
                {
                    Err(error)
                }
                result => Ok(result),
            }
        };
        Box::pin(retry_if_missing(attempt)).await?
    }

    /// Same as [`start`](Self::start), for a step that is repeated while the engine is unreachable. The inner error is that of any other failure.
    pub(crate) async fn try_start(self, preferred: &[AppAddr]) -> Result<Result<(), String>> {
        let parameters = Parameters::default();
        // `start` waits for an election, too, but that would count against the time limit below.
        succession::wait_for_election(self.inventories, self.container).await;
        match self
            .engine
            .within(CALL_TIMEOUT, self.start(preferred, &parameters))
            .await
        {
            Err(error) if error.is_unavailable() => Err(error),
            result => Ok(result.map(drop).map_err(|error| error.to_string())),
        }
    }

    async fn start_once(self, preferred: &[AppAddr], parameters: &Parameters) -> Result<Change> {
        let (site, engine, container) = (&self.inventories.site, self.engine, self.container);
        copies::refresh_on(site, engine, container, !container.is_running()).await?;
        let networks = site.cluster_networks(container.networks());
        let nets = Vec::from_iter(networks.iter().map(|network| Some(network.net)));
        let mut preferred = preferred.to_vec();
        preferred.retain(|address| nets.contains(&address.net()));
        // Without its turn, the container only gets another address.
        let take_turn = |tenure| TakeTurn::with(preferred, tenure);
        let _turn = match networks.is_empty() {
            true => None,
            false => Hold::acquire(engine, take_turn).await.ok(),
        };
        self.act_at_home(Verb::Start, parameters).await
    }

    /// Fails if the container must wait for lost data or for a restore, or its data might be outdated.
    async fn check_data(self) -> Result<()> {
        let site = &self.inventories.site;
        if self.container.mounts().is_empty() {
            return Ok(());
        }
        let holders = site.backups.as_ref().map(|it| it.holders());
        let mut holders = holders.unwrap_or_default();
        let backups = Vec::from_iter(holders.keys().cloned());
        holders.retain(|_, it| it.node == self.engine.node && !self.inventories.is_given_up(it));
        decisions::backups::check_no_restore(self.container, &holders)?;
        if self.container.data().is_empty() {
            return Ok(());
        }
        fencing::check_is_member(site, self.container).await?;
        let (all_labels, replica) = (self.container.labels(), self.container.replica());
        if vacancies::can_start_empty(self.inventories, all_labels, replica) {
            return Ok(());
        }
        let lost = self.inventories.lost_data();
        decisions::backups::check_first_start(self.container, &lost, &backups)
    }

    /// Restarts the container with its current files. A leader stays stopped until another member leads.
    pub(crate) async fn restart(self, parameters: &Parameters) -> Result<Change> {
        succession::wait_for_election(self.inventories, self.container).await;
        self.check_data().await?;
        runtimes::check(self.engine, self.container).await?;
        copies::refresh_on(&self.inventories.site, self.engine, self.container, true).await?;
        if succession::can_hand_over(self.inventories, self.container) {
            return Box::pin(succession::restart(
                self.inventories,
                self.container,
                parameters,
            ))
            .await;
        }
        self.act_at_home(Verb::Restart, parameters).await
    }

    /// Stops the container, unless it has a duplicate with other data.
    pub(crate) async fn stop(self, parameters: &Parameters) -> Result<Change> {
        let (site, engine, container) = (&self.inventories.site, self.engine, self.container);
        check_unique(site, engine.node, container.name())?;
        let change = engine.act(Verb::Stop, container.id(), parameters).await?;
        // A crashed container is no longer expected, and its engine does not report that.
        if !container.is_running() && container.service().is_some() {
            let refresh = Refresh::with([container.id().to_owned()], true, true);
            let _ = engine.ask(refresh).await;
        }
        Ok(change)
    }
}

/// Fails if a container has a duplicate with other data.
pub(crate) fn check_unique(site: &Site, node: NodeAddr, name: &ContainerName) -> Result<()> {
    decisions::duplicates::check_unique(&site.cluster.applications(), &site.nodes(), node, name)
}
