//! The steps of a [`Rollout`] that only a service in a group has.

use arpanet_core::deployment::Applied;
use arpanet_core::{Error, ErrorKind, Result};

use super::rollout::{Rollout, Scope};
use super::turn::Turn;
use crate::decisions::replicas::Differences;
use crate::model::{AnyContainer, ContainerSummary, Member, Order, ServiceId, replica_name};
use crate::services::replacement::driver::Driver;
use crate::services::replacement::groups::{self, Standing};
use crate::services::vacancies;
use crate::transport::{ClusterLock, Lease};

impl Rollout {
    /// Waits until the other members of its group are ready, if the rollout replaces a container, or creates one without its data.
    pub(super) async fn take_turn_in_group(&self) -> Result<Option<Lease>> {
        let (inventories, all_labels) =
            (&self.services.inventories, self.template.settings.labels());
        let Some(group) = ServiceId::named_group(all_labels) else {
            return Ok(None);
        };
        if let Scope::Member(number) = self.scope {
            let turn = inventories.site.lock(ClusterLock::Group(group)).await?;
            let name = replica_name(&self.name_pattern, number);
            if !vacancies::can_start_empty(inventories, all_labels, &name) {
                let message = format!("the group of {name} has stopped working");
                return Err(Error::new(ErrorKind::Conflict, message));
            }
            return Ok(Some(turn));
        }
        vacancies::note_request(inventories, &self.service, &group, &self.revision.id).await?;
        let is_own = |known: &ContainerSummary| known.is_in_unit(&self.service);
        let other_variant_until = self.desired().other_variant_until(&self.revision);
        let is_outdated = |known: &ContainerSummary| {
            is_own(known)
                && (known.revision() != self.revision.id
                    || Some(known.placed_at()) <= other_variant_until)
        };
        if !inventories.site.nodes().containers().any(is_outdated) {
            return Ok(None);
        }
        Ok(groups::take_turn(inventories, &group, is_own).await?)
    }

    /// Same as [`compare`](Self::compare), without the replicas that are `applied` already. Their labels do not show their variant.
    pub(super) fn compare_rest<'m>(
        &self,
        members: &'m [Member],
        applied: &Applied,
    ) -> Differences<'m> {
        let mut differences = self.compare(members);
        let is_replaced = |member: &Member| {
            applied
                .changes
                .iter()
                .any(|change| change.replica == member.replica.0)
        };
        differences.outdated.retain(|member| !is_replaced(member));
        differences
    }

    /// Replaces the outdated replicas of a member service one at a time, until only the last one is left. Returns the containers after that.
    ///
    /// The caller has the turn of the group. The replicas that are down go first, and together, because they can need each other.
    pub(super) async fn replace_all_but_last(
        &self,
        turn: &Turn,
        driver: &mut Driver<'_>,
        mut members: Vec<Member>,
        keeps_revision: bool,
        applied: &mut Applied,
    ) -> Result<Vec<Member>> {
        let inventories = &self.services.inventories;
        let group = ServiceId::group(self.template.settings.labels(), "");
        let standing =
            |member: &Member| groups::standing(&inventories.site, |known| known.id == member.id);
        loop {
            let mut outdated = self.compare_rest(&members, applied).outdated;
            let count = outdated.len();
            if count > 0
                && outdated
                    .iter()
                    .all(|member| standing(member) != Standing::Down)
            {
                let checked = groups::wait_for_others(inventories, &group, |known| {
                    known.id == outdated[0].id
                })
                .await;
                if let Err(error) = checked {
                    return Err(self.give_up(error.into()).await);
                }
                outdated.sort_by_cached_key(|member| standing(member));
                outdated.truncate(1);
            } else {
                outdated.retain(|member| standing(member) == Standing::Down);
            }
            if outdated.len() == count {
                return Ok(members);
            }
            let step = Differences {
                outdated,
                ..Differences::default()
            };
            let (created, later) = self
                .hand_over(turn, driver, &step, keeps_revision, applied)
                .await?;
            for new in created
                .iter()
                .filter(|new| new.plan.order() == Order::DeployOnData)
            {
                let member = later
                    .iter()
                    .find(|member| member.key == new.plan.placed.key);
                if let Some(member) = member
                    && let Err(error) = turn.confirm(self.confirm(member)).await
                {
                    return Err(self.give_up(error).await);
                }
            }
            members = later;
        }
    }
}
