//! What a [`Rollout`] checks and stores in the desired state of its service.

use std::collections::BTreeSet;
use std::sync::Arc;

use arpanet_core::{Error, ErrorKind, NodeAddr, Result};

use super::rollout::{Rollout, Scope};
use crate::docker::labels;
use crate::model::{DesiredState, Intent, Member, Order, PendingRollout, StoredRevision};
use crate::services::creation::Created;
use crate::services::revisions::custody;

/// Fails if an image has run on the data of a service before a later one.
pub(super) fn check_image_on_data(
    desired: &DesiredState,
    (image, image_id): (&str, &str),
    is_shareable: bool,
) -> Result<()> {
    if !desired.is_earlier_image_on_data(image_id, is_shareable) {
        return Ok(());
    }
    let service = desired.name();
    Err(needs_confirmation(format!(
        "{image} is an earlier image of {service}, and a later one might have converted the data"
    )))
}

/// Fails if a revision is an earlier one on data, unless it only takes back settings that its client has seen deployed.
fn check_revision_on_data(desired: &DesiredState, revision: &StoredRevision) -> Result<()> {
    let Some((current, earlier)) = desired.find_earlier_on_data(&revision.id) else {
        return Ok(());
    };
    // One image can have several versions of a program.
    let has_other_command = revision.notes.changes.as_ref().is_none_or(|changes| {
        let is_command = |name: &String| ["Cmd", "Entrypoint"].contains(&name.as_str());
        changes.omitted > 0 || changes.settings.iter().any(is_command)
    });
    if current.is_interrupted || (has_other_command && current.image_id == earlier.image_id) {
        let (service, earlier, later) = (desired.name(), earlier.number, current.number);
        return Err(needs_confirmation(format!(
            "the spec returns to revision {earlier} of {service}, and revision {later} might have converted the data"
        )));
    }
    Ok(())
}

fn needs_confirmation(message: String) -> Error {
    Error::new(ErrorKind::Conflict, message)
        .with_hint("back the data up, and set confirm_data; or use the later version")
}

impl Rollout {
    async fn store(&self, intent: Intent<'_>) -> Result<()> {
        let inventories = &self.services.inventories;
        Ok(inventories.store_intent(&self.service, intent).await?)
    }

    /// Fails if the revision could replace a later one without the client's confirmation.
    pub(super) fn check_revision(&self) -> Result<()> {
        let (service, desired, nodes) = (&self.service, self.desired(), self.services.site.nodes());
        let (revision, is_deploy) = (&self.revision, matches!(self.scope, Scope::Deploy { .. }));
        if matches!(
            self.scope,
            Scope::Deploy {
                confirm_data: true,
                ..
            }
        ) {
            return Ok(());
        }
        // A node that has just returned can have an earlier state than the other nodes, and than the containers show.
        let is_up_to_date = |current: &StoredRevision| {
            let containers = self.services.inventories.replicas_of(&nodes, service);
            !(containers.iter()).any(|known| current.is_superseded_on_data(known))
        };
        match desired.current().filter(|own| own.is_same(revision)) {
            Some(current) if is_up_to_date(current) => Ok(()),
            None if is_deploy && !revision.has_data => Ok(()),
            None if is_deploy => {
                let image = (&*revision.image, &*revision.image_id);
                check_image_on_data(&desired, image, revision.is_shareable)?;
                check_revision_on_data(&desired, revision)
            }
            _ => {
                let message = format!("{service} has got a later revision during this call");
                Err(Error::new(ErrorKind::Unavailable, message).with_hint("repeat the call"))
            }
        }
    }

    /// Whether the history stays as it is. The rollout then cannot overwrite a deploy on the other side of a partition.
    pub(super) fn keeps_revision(&self) -> bool {
        let desired = self.desired();
        let is_current =
            (desired.current()).is_some_and(|own| own.template == self.revision.template);
        match self.scope {
            Scope::Deploy { .. } => is_current && desired.overruled().is_none(),
            Scope::Scale(_) | Scope::Repair | Scope::Member(_) => true,
        }
    }

    /// Stores the goal, so that another node can finish the rollout.
    pub(super) async fn store_goal(&self, keeps_revision: bool) -> Result<()> {
        let Some(replicas) = self.scope.replicas() else {
            return Ok(());
        };
        custody::store_template(&self.services.site, &self.service, &self.template).await?;
        let goal = PendingRollout {
            revision: self.revision.clone(),
            replicas,
            caller: self.call.caller.clone(),
            name_pattern: self.name_pattern.clone(),
            keeps_revision,
        };
        self.store(Intent::Begin(&goal)).await
    }

    /// Withdraws the stored goal after an error, and returns that. A repair then restores the current revision where that is necessary.
    pub(super) async fn give_up(&self, error: Error) -> Error {
        // After a failure of this, the next attempt at the goal withdraws it.
        let _ = self.store(Intent::Withdraw(&self.call.caller)).await;
        error
    }

    /// Returns the revision as the history gets it, given the nodes of its replicas.
    fn deployed_on(&self, nodes: impl IntoIterator<Item = NodeAddr>) -> StoredRevision {
        StoredRevision {
            deployed_at: labels::now() / 1_000_000_000,
            image_nodes: custody::first_image_nodes(nodes),
            is_interrupted: false,
            ..self.revision.clone()
        }
    }

    /// Adds a new revision with data to the history, before any node can start its containers. Returns whether it has.
    ///
    /// After a power cut, such a container can start although this call has failed.
    pub(super) async fn announce_start_on_data(&self, created: &[Created]) -> Result<bool> {
        let desired = self.desired();
        let is_due = self.revision.has_exclusive_data()
            && !created.is_empty()
            && desired.is_applied() == self.is_applied()
            && (desired.current()).is_some_and(|current| !current.is_same(&self.revision));
        if is_due {
            let revision = self.deployed_on(created.iter().map(|new| new.engine.node));
            self.store(Intent::StartOnData(&revision)).await?;
        }
        Ok(is_due)
    }

    /// Takes a revision that was rolled back out of the history, if none of its containers has started.
    pub(super) async fn undo_start_on_data(&self, created: &[Created]) {
        // A container with this order is rolled back only if it could not start.
        let has_not_started = |new: &Created| new.plan.order() == Order::DeployOnData;
        if created.iter().all(has_not_started) {
            // After a failure of this, the revision counts as one that might have started.
            let _ = self.store(Intent::UndoStartOnData(&self.revision.id)).await;
        }
    }

    /// Notes that the client of a deploy knows its revision, unless the `result` leaves that open.
    pub(super) async fn acknowledge(&self, result: &Result<()>) {
        let is_unknown = result
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::Unavailable);
        if matches!(self.scope, Scope::Deploy { .. }) && self.events.is_some() && !is_unknown {
            // After a failure of this, an earlier revision only needs a confirmation.
            let _ = self.store(Intent::Acknowledge(&self.revision.id)).await;
        }
    }

    /// Marks the revision if it has entered the history although its deploy has failed. A later success removes the mark.
    pub(super) async fn store_result(&self, before: &DesiredState, has_failed: bool) {
        let is_current = |state: &DesiredState| {
            state
                .current()
                .is_some_and(|current| current.is_same(&self.revision))
        };
        if is_current(&self.desired()) && !(has_failed && is_current(before)) {
            // The mark only informs, so its failure must not change the result.
            let _ = self.store(Intent::SetFailed(has_failed)).await;
        }
    }

    /// Stores the result: these replicas, and unless it `keeps_revision`, a new current revision.
    pub(super) async fn commit(&self, replicas: &[&Member], keeps_revision: bool) -> Result<()> {
        let (services, desired) = (&*self.services, self.desired());
        let numbers = &BTreeSet::from_iter(replicas.iter().map(|member| member.number));
        if self.scope.replicas().is_none() || (numbers.is_empty() && !desired.exists()) {
            return Ok(());
        } else if numbers.is_empty() {
            return self.store(Intent::Remove).await;
        }
        // A client can have removed the last replica meanwhile, and with it the history.
        if keeps_revision && desired.current().is_some() {
            return self.store(Intent::Scale(numbers)).await;
        }
        let has_template = desired
            .kept_revisions()
            .any(|stored| stored.template == self.revision.template);
        if !has_template {
            custody::store_template(&services.site, &self.service, &self.template).await?;
        }
        self.store(Intent::Deploy {
            revision: &self.deployed_on(replicas.iter().map(|member| member.node)),
            is_applied: self.is_applied(),
            name_pattern: &self.name_pattern,
            numbers,
        })
        .await?;
        self.notify_keepers();
        Ok(())
    }

    /// Same as [`commit`](Self::commit), for a service that stays stopped.
    pub(super) async fn commit_stopped(&self) -> Result<()> {
        let (desired, count) = (self.desired(), self.scope.replicas().unwrap_or_default());
        let added = (1..).filter(|number| desired.run_state(*number).is_none());
        let numbers = &BTreeSet::from_iter(desired.numbers().chain(added).take(count));
        if self.keeps_revision() && desired.numbers().count() == count {
            return Ok(());
        }
        custody::store_template(&self.services.site, &self.service, &self.template).await?;
        let revision = &self.deployed_on(self.image.holders());
        self.store(Intent::DeployStopped { revision, numbers })
            .await?;
        self.notify_keepers();
        Ok(())
    }

    fn notify_keepers(&self) {
        let (shared, service) = (Arc::clone(&self.services), self.service.clone());
        (self.services.site)
            .spawn(async move { custody::notify(&shared.inventories, &service).await });
    }
}
