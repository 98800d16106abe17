//! Stops the containers that mount some data for its replacement, and starts them again.
//!
//! Their [keys](AnyContainer::key) identify them, because a container that a prune has removed returns with another id.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::OwnedMutexGuard;

use super::DataAccess;
use super::sharing::users;
use super::source::{Part, Source};
use crate::docker::{Container, ContainerKey, Labels, Parameters, Settings, Status, labels};
use crate::error::Result;
use crate::inventory::job_runs::{self, JobPause};
use crate::model::{AnyContainer, Details, RunState, UrlClaim};
use crate::services::spares;
use crate::services::start::Inspected;
use crate::services::urls::routes::Routes;
use crate::transport::{LocalLock, Verb};

/// A container that mounts the data of a restore.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct User {
    pub(super) key: String,
    /// Its restart policy, if the engine would start it after a power cut. It has none during the restore.
    policy: Option<Value>,
    /// Whether it starts after a restore that has failed.
    resumes: bool,
    /// Whether it starts after one that has succeeded.
    starts: bool,
}

impl DataAccess {
    /// Whether a start would make a container do its work a second time.
    fn is_job(&self, container: &Container) -> bool {
        let (inventories, settings) = (&self.services.inventories, container.settings());
        let desired = inventories.desired(&container.unit());
        let inventory = inventories.site.inventory();
        let known = inventory.containers.get(container.id());
        let has_completed = container.status() == Status::Ended
            && container.exit_code() == Some(0)
            && !known.is_some_and(|known| known.is_stopped_by_command());
        let is_server = settings.restarts_always() || !settings.bindings().is_empty();
        let is_known_job = desired.current().is_some_and(|it| desired.is_job(it));
        container.labels().is_command() || (!is_server && (has_completed || is_known_job))
    }

    /// Pauses the scheduled jobs of all projects that mount some data, because a run can also write to it over the network.
    pub(super) async fn pause_jobs(&self, parts: &[Part]) -> Result<Vec<JobPause>> {
        let (inventories, mut pauses) = (&self.services.inventories, Vec::new());
        if !inventories.jobs.ids().is_empty() {
            let users = users(&inventories.site, parts, false).await?;
            // The volume of a lost service has no container yet.
            let of_volumes = parts.iter().map(|part| Labels(&part.labels));
            let all = users.iter().map(Container::labels).chain(of_volumes);
            let projects = BTreeSet::from_iter(all.map(|own| own.get(labels::PROJECT)));
            for project in projects {
                pauses.push(job_runs::pause(inventories, project).await?);
            }
        }
        Ok(pauses)
    }

    /// Returns the containers that mount some data in the order of their starts, and protects them from prunes for an hour.
    pub(super) async fn keep_users(
        &self,
        parts: &[Part],
        sources: &[&Source],
    ) -> Result<(Vec<User>, Vec<OwnedMutexGuard<()>>)> {
        let (site, mut containers, mut locks) = (&self.services.site, Vec::new(), Vec::new());
        for listed in users(site, parts, false).await? {
            // A container can be listed beside the one that a restoration has left.
            let lock = site.mutex(LocalLock::DataUser(listed.key()));
            locks.extend(lock.try_lock_owned());
            let _ = site.local.keep(listed.id()).await;
            containers.push(site.local.inspect(listed.id()).await?);
        }
        containers.sort_by_key(Container::started_at);
        let describe = |container: &Container| {
            let (settings, is_job) = (container.settings(), self.is_job(container));
            let is_source = |source: &&Source| source.container.key() == container.key();
            User {
                key: container.key().as_str().to_owned(),
                policy: (settings.outlasts_stop()).then(|| settings.restart_policy().clone()),
                resumes: container.is_running() && !is_job,
                starts: (container.is_running() || sources.iter().any(is_source)) && !is_job,
            }
        };
        Ok((containers.iter().map(describe).collect(), locks))
    }

    /// Stops containers of this node in reverse order, as a client would. So no repair starts them.
    pub(super) async fn stop(&self, users: &[User]) -> Result<()> {
        let (inventories, parameters) = (&*self.services.inventories, Parameters::default());
        let engine = &inventories.site.local;
        for user in users.iter().rev() {
            let Some(container) =
                spares::find_inspected(inventories, ContainerKey::new(&user.key)).await?
            else {
                continue;
            };
            if user.policy.is_some() {
                engine.set_restart_policy(container.id(), None).await?;
            }
            if container.is_running() {
                let replica = Inspected::new(inventories, engine, &container);
                let stop = Box::pin(replica.end_run(Verb::Stop, &parameters));
                inventories
                    .with_run_state(&container, RunState::Stopped(0), stop)
                    .await?;
                if user.resumes && UrlClaim::of(container.labels()).is_some() {
                    inventories.refresh_containers(&[container.id()]).await?;
                    let pause = |details: &mut Details| details.is_restoring = true;
                    inventories.amend_details(container.id(), pause).await?;
                }
            }
        }
        Ok(())
    }

    /// Undoes [`stop`](Self::stop), and returns the first error. The other containers start nevertheless.
    pub(super) async fn start(&self, users: &[User], is_restored: bool) -> Result<()> {
        let (inventories, parameters) = (&*self.services.inventories, Parameters::default());
        let (engine, mut result) = (&inventories.site.local, Ok(()));
        let mut earlier_routes = Vec::new();
        for user in users {
            let start = async {
                let Some(container) =
                    spares::find_inspected(inventories, ContainerKey::new(&user.key)).await?
                else {
                    return Ok(());
                };
                if let Some(policy) = &user.policy {
                    let json = json!({"HostConfig": {"RestartPolicy": policy}});
                    let settings = Settings { json };
                    engine
                        .set_restart_policy(container.id(), Some(&settings))
                        .await?;
                }
                if user.resumes || (user.starts && is_restored) {
                    earlier_routes.push(Routes::of(inventories, &container.unit()));
                    let replica = Inspected::new(inventories, engine, &container);
                    let start = Box::pin(replica.start(&[], &parameters));
                    inventories
                        .with_run_state(&container, RunState::Running, start)
                        .await?;
                }
                engine.announce(&[container.id()]).await
            };
            result = result.and(start.await);
        }
        for routes in earlier_routes {
            // The data is in place, and `status` reports a proxy that lacks its routes.
            let _ = routes.wait_for_changes(inventories).await;
        }
        result
    }
}
