//! Removes what a call has created for a project, if that call could not: its node has died, or another node was down at the project's end.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use tokio::time::sleep;

use super::{command, provisions, state};
use crate::docker::{Container, Json, labels};
use crate::services::Services;
use crate::services::reconciler::{Duty, Wake};

const INTERVAL: Duration = Duration::from_secs(60);
/// The time after a command's end in which its caller reads the rest of its output, and removes it.
const READING_TIME: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Default)]
pub(super) struct Leftovers;

impl Duty for Leftovers {
    /// The inventories must be current, which they are not right after the start.
    async fn prepare(&mut self, _: &Services) {
        sleep(INTERVAL).await;
    }

    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        remove_commands(services).await;
        let (site, inventories) = (&services.site, &services.inventories);
        if site.cluster.has_quorum() && inventories.are_current() {
            let projects = state::projects(inventories);
            services.images.release_credentials(&projects, INTERVAL);
            let first = site.nodes().engines().map(|engine| engine.node).min();
            for project in provisions::projects_with_networks(site) {
                if first == Some(site.local.node) && !projects.contains(&project) {
                    provisions::release_network(services, &project).await;
                }
            }
        }
        Wake::After(INTERVAL)
    }
}

/// Ends the commands of this node that have outlasted their timeout, or whose caller has not removed them.
async fn remove_commands(services: &Services) {
    let (engine, inventory) = (&services.site.local, services.site.inventory());
    let all = inventory.containers.values();
    for known in all.filter(|known| state::is_command(known)) {
        if let Ok(container) = engine.inspect(&known.id).await
            && is_due(&container)
            && let Err(error) = command::remove_with_volumes(engine, &known.id, true).await
        {
            tracing::warn!(%error, name = %known.name, "could not remove the container of a command");
        }
    }
}

fn is_due(command: &Container) -> bool {
    let age = |time: &Value| SystemTime::from(time.time()?).elapsed().ok();
    let (json, state) = (&command.json, &command.json["State"]);
    if !command.is_running() {
        let ages = [&json["Created"], &state["FinishedAt"]].map(age);
        return ages.into_iter().flatten().min() > Some(READING_TIME);
    }
    let grace = command.settings().stop_timeout().unwrap_or_default() + INTERVAL;
    let limit = command
        .labels()
        .parse(labels::TIMEOUT)
        .map(Duration::from_secs);
    limit.is_some_and(|limit| age(&state["StartedAt"]) > Some(limit.saturating_add(grace)))
}
