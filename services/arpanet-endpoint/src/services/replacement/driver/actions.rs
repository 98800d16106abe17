//! Applies one step to a container and to its companions.

use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use super::Driver;
use super::failures::is_cancellable;
use crate::decisions::steps::{Action, Situation, limit_launches_by_memory};
use crate::error::{Fault, Optional, Result};
use crate::model::{Member, Order, Place};
use crate::services::replacement::launch::{LaunchPlan, Verdict};
use crate::services::replacement::members;
use crate::services::replacement::retirement::Retire;
use crate::services::revisions::recorder::RecordFailure;
use crate::transport::Engine;

/// Whether a container can enter a place without the name for that, which its engine has no room to store.
///
/// A predecessor does not leave for a successor on the same full disk. It gets no traffic again without its replica's name.
fn can_keep_name(member: &Member, place: Place, situation: Situation<'_>) -> bool {
    let is_heir = |own: &Member| own.succeeds(member) && own.node == member.node;
    match (member.place, place) {
        (Place::Current, Place::Old) => !situation.members.iter().any(is_heir),
        _ => place != Place::Next || member.name == member.replica,
    }
}

impl Driver<'_> {
    pub(super) async fn apply(
        &mut self,
        engine: &Engine,
        member: &Member,
        action: Action,
        situation: Situation<'_>,
    ) -> Result<()> {
        if action == Action::Rename(Place::Failed) && !self.has_failed(member.generation.number) {
            self.record_failure(engine, member, situation).await;
        }
        let (nodes, mut steps) = (self.site.nodes(), vec![(engine, member)]);
        let mut companions = situation.companions((member, action));
        if action == Action::Launch && !companions.is_empty() {
            let statuses = self.site.cluster.nodes().await.unwrap_or_default();
            limit_launches_by_memory(member, &mut companions, &statuses);
        }
        for companion in companions {
            steps.extend(nodes.engine(companion.node).zip(Some(companion)));
        }
        // The rollback of a failed launch does not wait for the others, unless their starts must be known to have used their data.
        let (has_failed, driver) = (&CancellationToken::new(), &*self);
        let attempts = steps.iter().map(|&(engine, own)| async move {
            let attempt = driver.attempt(engine, own, action, situation);
            let result = if own.generation.order.is_on_data() {
                attempt.await
            } else {
                has_failed.run_until_cancelled(attempt).await?
            };
            if let Ok(Some(Err(_))) = result {
                has_failed.cancel();
            }
            Some(result)
        });
        let results = join_all(Vec::from_iter(attempts)).await;
        let mut outcome = Ok(());
        for ((_, own), result) in steps.into_iter().zip(results) {
            let Some(result) = result else {
                continue;
            };
            match result {
                Ok(verdict) => {
                    match verdict {
                        Some(Err(_)) => self.listing.forget(),
                        _ => self.listing.apply(own, action),
                    }
                    if let Some(heir) = situation.local_heir((own, action)) {
                        self.listing.apply(heir, Action::Rename(Place::Current));
                    }
                    self.verdicts.extend(verdict.map(|it| (own.id.clone(), it)));
                }
                Err(error) => match action {
                    Action::Rename(place)
                        if error.is_disk_full() && can_keep_name(own, place, situation) =>
                    {
                        self.listing.unnamed_places.insert(own.id.clone(), place);
                        self.listing.forget();
                    }
                    _ => outcome = outcome.and(Err(error)),
                },
            }
        }
        outcome
    }

    /// Takes a step with one container. Returns the verdict of a launch.
    async fn attempt(
        &self,
        engine: &Engine,
        member: &Member,
        action: Action,
        situation: Situation<'_>,
    ) -> Result<Option<Verdict>> {
        self.observer.inspect(|observe| observe(member, action));
        match action {
            Action::Launch => {
                let plan = LaunchPlan::new(self.site, member, situation.members);
                let launch = plan.send(engine);
                // After an interrupted start, it would be unknown whether the container has used its data.
                if member.generation.order == Order::DeployOnData
                    || !is_cancellable(member, situation.members)
                {
                    return launch.await.map(Some);
                }
                let result = self.cancellation.run(launch).await;
                return result
                    .unwrap_or_else(|cause| Ok(Err(cause.to_owned())))
                    .map(Some);
            }
            Action::Rename(place) if member.name == member.name_in(place) => {}
            Action::Rename(place) => {
                let mut renamings = vec![(member, place)];
                if let Some(heir) = situation.local_heir((member, action)) {
                    (self.observer)
                        .inspect(|observe| observe(heir, Action::Rename(Place::Current)));
                    renamings.push((heir, Place::Current));
                }
                members::rename_all(engine, &renamings).await?;
            }
            Action::Retire if self.listing.unnamed_places.contains_key(&member.id) => {
                members::withdraw(self.inventories, engine, &member.id).await?;
            }
            Action::Retire => engine.ask(Retire::with(&member.id)).await?,
            Action::Remove => {
                // A call of the service API has added its revision before the start.
                if member.place == Place::Failed
                    && member.generation.order == Order::DeployOnSharedData
                    && member.has_started
                    && !member.is_from_api
                {
                    engine
                        .ask(RecordFailure::with(&member.id))
                        .await
                        .unless(Fault::Conflict)?;
                }
                members::remove(engine, &member.id).await?;
            }
        }
        Ok(None)
    }
}
