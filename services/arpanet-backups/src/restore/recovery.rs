//! Brings back the services of a lost node, with the latest backups of their data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::backup::{BackupError, RecoveryRequest, RecoveryStep, RestoreRequest};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_endpoint::data::{DataAccess, Expectation};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::{Item, carry_out, choice};
use crate::catalog::{History, Stored, project_of};
use crate::context::{Context, conflict, error, node_name};

/// The time in which this node learns of a removal that it has just made.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates the missing replicas of a service, on a node if one is given, and waits until all are ready.
pub(super) async fn start(data: &DataAccess, name: &str, node: Option<NodeAddr>) -> Result<()> {
    data.create_replicas(name, &[], node).await?;
    data.start_replicas(name).await
}

fn has_no_backups(context: &Context, data: &DataAccess, name: &str) -> Error {
    if let Some(group) = context.led_group_of(data, name) {
        let message =
            format!("a backup of its group {group} would replace the data of all members");
        let hint = format!(
            "arpanet2 backups decline {name} lets it start empty and copy its leader; if all members are lost, run docker compose create and arpanet2 backups restore {group}"
        );
        return conflict(message, hint);
    }
    let hint = format!("arpanet2 backups decline {name} lets it start with empty volumes");
    conflict("it has no backups of its data on another host", hint)
}

/// What the cluster has lost with a node.
#[derive(Default)]
struct Loss {
    /// The backups that replace the data, by the names of their projects. A single container is a project of its own.
    backups: BTreeMap<String, Vec<Stored>>,
    /// The services that only need new containers.
    others: BTreeSet<String>,
    obstacles: BTreeMap<String, Error>,
}

impl Loss {
    fn find(context: &Context, data: &DataAccess, node: NodeAddr) -> Self {
        let (catalog, mut members, mut loss) = (context.catalog(), data.members(), Self::default());
        members.retain(|member| member.node != node);
        let (mut projects, mut volumes) = (BTreeMap::<_, BTreeMap<_, _>>::new(), BTreeSet::new());
        let (subjects, replaced) = (data.subjects(), data.replaced_members(node));
        let is_back = |name: &str| {
            subjects
                .iter()
                .any(|it| it.name == name && it.holder.node != node && it.has_run)
        };
        for name in catalog.holders.keys() {
            let history = catalog.history(name, &members);
            let holder = history.holder.as_ref().map(|holder| &holder.data);
            let is_removed = name.contains('/') && data.expectation(name) == Expectation::Nothing;
            let Some(holder) =
                holder.filter(|it| it.node == node && !it.is_gone && !is_removed && !is_back(name))
            else {
                continue;
            };
            // The other members of a group have later data than its backups.
            let is_group = (history.holder.as_ref()).is_some_and(|holder| holder.member.is_some());
            let is_member = replaced.contains(name) || context.led_group_of(data, name).is_some();
            if history.backups.is_empty() || is_group || is_member {
                continue;
            } else if let Err(error) = choice::candidates(context, name, &history, true) {
                loss.obstacles.insert(name.clone(), error);
                continue;
            }
            volumes.extend(holder.volumes.clone());
            let project = Some(project_of(name)).filter(|it| !it.is_empty());
            let services = projects
                .entry(project.unwrap_or(name).to_owned())
                .or_default();
            services.insert(name.clone(), history);
        }
        for (project, histories) in projects {
            let backups = choice::latest(context, &histories, |_: &History| true);
            loss.backups.insert(project, backups.unwrap_or_default());
        }
        let waiting = data.waiting_services();
        for name in data.services_lost_with(node) {
            let mut restored = loss
                .backups
                .values()
                .flatten()
                .map(|it| &it.repository.name);
            if loss.obstacles.contains_key(&name)
                || restored.any(|other| other.split('@').next() == Some(&name))
            {
                continue;
            }
            // The backup of another service can have its volumes.
            let has_own_data = match subjects
                .iter()
                .find(|it| it.name == name && it.holder.node == node)
            {
                Some(subject) => {
                    let own = &subject.holder.volumes;
                    data.has_data(&name)
                        && (own.is_empty() || own.iter().any(|it| !volumes.contains(it)))
                }
                None => waiting.contains(&name) && !loss.backups.contains_key(project_of(&name)),
            };
            if has_own_data {
                loss.obstacles
                    .insert(name.clone(), has_no_backups(context, data, &name));
            }
            loss.others.insert(name);
        }
        loss
    }

    fn steps(&self, context: &Context) -> Vec<RecoveryStep> {
        let mut steps = BTreeMap::<&str, RecoveryStep>::new();
        for stored in self.backups.values().flatten() {
            let backup = stored.describe(&context.directories.store, &context.cluster);
            steps.entry(&stored.repository.name).or_default().backup = Some(backup);
        }
        for name in &self.others {
            steps.entry(name).or_default();
        }
        for (name, error) in &self.obstacles {
            let hint = error.hint().unwrap_or_default().to_owned();
            let obstacle = BackupError::new(context.now(), error.message_with_causes(), hint);
            steps.entry(name).or_default().obstacle = Some(obstacle);
        }
        let name = |(name, mut step): (&str, RecoveryStep)| {
            step.service = name.to_owned();
            step
        };
        steps.into_iter().map(name).collect()
    }
}

/// Handles [`Call::Recover`](crate::peers::Call::Recover).
pub(crate) async fn recover(
    context: &Arc<Context>,
    data: &DataAccess,
    request: &RecoveryRequest,
) -> Result<Vec<RecoveryStep>> {
    let (node, since) = (request.node, Instant::now());
    while !request.dry_run && data.members().iter().any(|member| member.node == node) {
        if since.elapsed() > REMOVAL_TIMEOUT {
            let name = node_name(data, node);
            let message =
                format!("{name} is still a member, and might have later data than its backups");
            return Err(conflict(
                message,
                format!("if it is lost for good, run arpanet2 forget {name} --restore"),
            ));
        }
        sleep(Duration::from_millis(100)).await;
    }
    context.secrets.sync().await;
    let mut loss = Loss::find(context, data, node);
    if request.dry_run {
        return Ok(loss.steps(context));
    }
    let (mut failures, mut names) = (BTreeMap::new(), loss.others.clone());
    for (project, backups) in &loss.backups {
        let item = |backup: &Stored| Item {
            holder: context.history(data, &backup.repository.name).holder,
            name: backup.repository.name.clone(),
            backup: backup.clone(),
            // They start together with the others, which they might need.
            starts: false,
            keeps_shared: true,
            group: None,
            filled_volumes: Vec::new(),
        };
        let items = Vec::from_iter(backups.iter().map(item));
        let request = RestoreRequest::new(project);
        match carry_out(context, data, items, &request, false, None).await {
            Ok(results) => names.extend(results.into_iter().map(|result| result.service)),
            Err(error) => _ = failures.insert(project.clone(), error),
        }
    }
    context.secrets.sync().await;
    let waiting = data.waiting_services();
    for name in std::mem::take(&mut names) {
        if waiting.contains(&name) && loss.others.contains(&name) {
            loss.obstacles
                .entry(name.clone())
                .or_insert_with(|| has_no_backups(context, data, &name));
        } else if !name.contains('/') && data.expectation(&name) == Expectation::Nothing {
            let message = "its volumes are restored, but the cluster does not know how to run it";
            failures.insert(
                name,
                conflict(message, "run the container again with those volumes"),
            );
        } else if data.expectation(&name) == Expectation::Running {
            loss.obstacles.remove(&name);
            names.insert(name.split('@').next().unwrap_or_default().to_owned());
        }
    }
    // A sidecar can start only after its owner.
    for is_last in [false, true] {
        let starts = Vec::from_iter(names.iter().map(|name| start(data, name, None)));
        let results = join_all(starts).await;
        for (name, result) in std::mem::take(&mut names).into_iter().zip(results) {
            match result {
                Err(error) if is_last => _ = failures.insert(name, error),
                Err(_) => _ = names.insert(name),
                Ok(()) => {}
            }
        }
    }
    let steps = loss.steps(context);
    failures.extend(loss.obstacles);
    if failures.is_empty() {
        return Ok(steps);
    }
    let describe = |(name, error): (&String, &Error)| {
        format!("{name} has not returned: {}", error.message_with_causes())
    };
    let message = Vec::from_iter(failures.iter().map(describe)).join("; ");
    let mut hints = Vec::from_iter(failures.values().filter_map(Error::hint));
    let repeat = format!("arpanet2 forget {node} --restore then continues");
    hints.push(&repeat);
    Err(error(ErrorKind::Conflict, message, hints.join("; ")))
}
