//! Creates the missing members with the label `arpanet.group.replace` again, on a free host and without their data.
//!
//! Each node with a member of the project's groups tries that. The lock of the service lets only the first one act.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::Result;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::rollback::{self, Target};
use super::rollout::Rollout;
use crate::docker::{PENDING_SUFFIX, Volume, labels};
use crate::model::{AnyContainer, DesiredState, ServiceId, policy, replica_name};
use crate::services::reconciler::{Duty, Wake};
use crate::services::revisions::custody;
use crate::services::{Services, vacancies};
use crate::volumes::location;

/// The interval of the checks while a replica is missing. A client's request changes a container and its desired state one after the other.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The pause after a failed attempt, and the interval of the checks for a service without the label.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const BATCH_TIME: Duration = Duration::from_secs(1);
/// Most changes on other nodes wake no task of this one.
const IDLE_INTERVAL: Duration = Duration::from_secs(15);

/// The time of the next check of each service that lacks a replica.
#[derive(Debug, Default)]
pub(super) struct Recreations(BTreeMap<ServiceId, Instant>);

impl Duty for Recreations {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        sleep(BATCH_TIME).await;
        let mut earlier = std::mem::take(&mut self.0);
        for (desired, number) in find_missing(services) {
            let service = desired.service();
            let mut due =
                (earlier.remove(&service)).unwrap_or_else(|| Instant::now() + CHECK_INTERVAL);
            if due <= Instant::now() {
                let result = Box::pin(recreate(services, &desired, number)).await;
                let pause = result.unwrap_or_else(|error| {
                    // The message can have the log of a container.
                    tracing::warn!(%service, kind = ?error.kind(), "could not create a missing member again");
                    RETRY_INTERVAL
                });
                due = Instant::now() + pause;
            }
            self.0.insert(service, due);
        }
        if self.0.is_empty() {
            return Wake::AtMajorChange(Some(IDLE_INTERVAL));
        }
        Wake::After(Duration::ZERO)
    }
}

/// Returns the first missing replica of each service, in the projects of which this node has a member of a group.
fn find_missing(services: &Services) -> Vec<(DesiredState, u32)> {
    let (site, inventories) = (&services.site, &services.inventories);
    let (nodes, inventory, mut missing) = (site.nodes(), site.inventory(), Vec::new());
    let all_labels = inventory.containers.values().map(AnyContainer::labels);
    let of_members = all_labels.filter(|own| own.membership().is_some());
    for project in BTreeSet::from_iter(of_members.map(|own| own.get(labels::PROJECT))) {
        for desired in inventories.project(project).0.into_values() {
            let present = inventories.replicas_of(&nodes, &desired.service());
            let first = desired
                .missing(present.iter().map(|known| known.number()))
                .next();
            if let Some(number) = first.filter(|_| desired.pending().is_none()) {
                missing.push((desired, number));
            }
        }
    }
    missing
}

/// Creates a missing replica if its label and its group permit that. Returns the time until the next check.
async fn recreate(
    services: &Arc<Services>,
    desired: &DesiredState,
    number: u32,
) -> Result<Duration> {
    let (inventories, service) = (&services.inventories, desired.service());
    // In an outdated version, the member could become the leader with a setting or a defect that a command has removed.
    let Some(revision) = desired.current().filter(|_| !desired.has_missed_version()) else {
        return Ok(RETRY_INTERVAL);
    };
    let settings = custody::load_template(&services.site, &service, revision)
        .await?
        .settings;
    if policy::replaces_members(settings.labels()) != Ok(true) {
        return Ok(RETRY_INTERVAL);
    }
    let name = replica_name(desired.name_pattern(), number);
    if inventories.are_current()
        && vacancies::can_start_empty(inventories, settings.labels(), &name)
        && !vacancies::lacks_host(inventories, &settings).await
    {
        let rollout = rollback::begin(Arc::clone(services), service, Target::Member(number));
        if !rollout.await?.finished().await?.changes.is_empty() {
            tracing::warn!(
                container = name.as_str(),
                "has created a missing member of a group again"
            );
        }
    }
    Ok(CHECK_INTERVAL)
}

impl Rollout {
    /// Requests the new volumes of a service of Compose with the labels of its project. Compose would otherwise take them for foreign ones.
    pub(super) async fn request_volumes(&self) -> Result<()> {
        let (inventories, project) = (
            &self.services.inventories,
            self.service.project().unwrap_or_default(),
        );
        let prefix = format!("{project}_");
        for mount in self.template.settings.mounts() {
            let Some(short_name) = mount
                .source
                .strip_prefix(&prefix)
                .filter(|_| !self.is_applied())
            else {
                continue;
            };
            let location = location::find(inventories, &mount.source).await?;
            if location.is_new() && location.requests.is_empty() {
                let json = json!({
                    "Name": format!("{}{PENDING_SUFFIX}", mount.source),
                    "Driver": "local",
                    "Labels": {labels::PROJECT: project, labels::VOLUME: short_name},
                });
                let engine = inventories.engine_with_room().await;
                engine.create_volume(&Volume { json }).await?;
            }
        }
        Ok(())
    }
}
