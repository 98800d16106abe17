//! Backs some services up at one moment. The node that has got the request coordinates those with the data.
//!
//! 1. The dumps are made.
//! 2. Each node builds a copy of its files while their writers run.
//! 3. All writers pause, and each node brings its copy up to date. No writer resumes before all have paused.
//! 4. restic reads the copies. If a linked file has changed meanwhile, all nodes return to step 2.

mod destination;
mod job;
mod participant;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arpanet_core::backup::Backup;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_endpoint::data::{DataAccess, Subject};
use serde::{Deserialize, Serialize};

pub(crate) use self::destination::rank_nodes;
pub(crate) use self::job::{Job, back_up_stopped, shell_script};
pub(crate) use self::participant::take_part;
use crate::catalog::{Reason, project_of};
use crate::context::{Context, error, is_up, node_name};
use crate::decisions::selection;
use crate::group::{Group, Signal};
use crate::leaders;
use crate::peers::{self, Call, Failure};

/// The number of pauses after which a backup fails, because further linked files keep changing.
const MAX_ATTEMPTS: u32 = 4;

/// The part of one node in a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Order {
    coordinator: NodeAddr,
    services: Vec<(String, Reason)>,
    /// Whether the backup has several services.
    is_shared: bool,
}

/// The results of a backup, by the names of the services.
type Results = BTreeMap<String, Result<Backup, Failure>>;

/// Fails if the node of a container is down.
pub(crate) fn check_is_up(data: &DataAccess, subject: &Subject) -> Result<()> {
    if is_up(data, subject.holder.node) {
        return Ok(());
    }
    let (name, node) = (&subject.name, node_name(data, subject.holder.node));
    let message =
        format!("{name} is on {node}, which is down and might still have its latest data");
    let hint =
        format!("bring {node} back; if it is lost for good, run arpanet2 forget {node} --restore");
    Err(error(ErrorKind::Unavailable, message, hint))
}

/// Handles [`Call::Create`].
pub(crate) async fn create(
    context: &Arc<Context>,
    data: &DataAccess,
    name: &str,
) -> Result<Backup> {
    let all = context.subjects(data);
    let known = BTreeSet::from_iter(all.iter().map(|subject| subject.name.clone()));
    // No restore could use the backup of a single member.
    let member = (data.subjects().into_iter()).find(|subject| subject.name == name);
    let group = member.and_then(|member| member.group);
    let mut names = leaders::members(&all, group.as_deref().unwrap_or(name));
    if names.is_empty() {
        names = selection::services(name, &known);
    }
    let mut subjects = all.clone();
    subjects.retain(|subject| names.contains(&&*subject.name));
    let mut skipped = BTreeSet::new();
    if subjects.iter().any(|subject| subject.has_label) {
        let unlabelled = subjects.extract_if(.., |subject| !subject.has_label);
        skipped.extend(unlabelled.map(|subject| subject.name));
    }
    for subject in &subjects {
        check_is_up(data, subject)?;
    }
    let results = coordinate(context, data, &subjects, None).await?;
    let (count, mut backups, mut failures) = (results.len(), Vec::new(), Vec::new());
    for (name, result) in results {
        match result {
            Ok(backup) => backups.push(backup),
            Err(failure) => failures.push((name, Error::from(failure))),
        }
    }
    let names = Vec::from_iter(failures.iter().map(|(name, _)| name.clone())).join(", ");
    match failures.into_iter().next() {
        Some((_, error)) if count == 1 => return Err(error),
        Some((_, error)) => return Err(error.context(format!("the backup of {names} has failed"))),
        None if backups.is_empty() => {
            let hint = "use PROJECT or PROJECT/SERVICE, such as shop/db, also for a container of Compose; arpanet2 services lists the services";
            let message = format!("there is no service {name} with data");
            return Err(error(ErrorKind::NotFound, message, hint));
        }
        None => {}
    }
    let mut first = backups.remove(0);
    first.further = backups;
    first.skipped = Vec::from_iter(skipped);
    Ok(first)
}

/// Returns a service, the reachable ones of its project that have the same schedule, and the other members of their groups.
pub(crate) fn with_same_moment(
    context: &Context,
    data: &DataAccess,
    due: &Subject,
) -> Vec<Subject> {
    let (mut subjects, project) = (context.subjects(data), project_of(&due.name));
    let is_scheduled = |other: &Subject| {
        let is_related = !project.is_empty() && project_of(&other.name) == project;
        (is_related || other.name == due.name) && other.schedule == due.schedule
    };
    let scheduled = subjects.iter().filter(|other| is_scheduled(other));
    let groups = BTreeSet::from_iter(scheduled.filter_map(|other| other.group.clone()));
    subjects.retain(|other| {
        let is_member = (other.group.as_ref()).is_some_and(|group| groups.contains(group));
        (is_scheduled(other) || is_member)
            && other.has_run
            && !other.is_standby()
            && is_up(data, other.holder.node)
    });
    subjects
}

/// Backs a service up, with the others of its moment. Does nothing unless it `is_due` when the nodes are free.
pub(crate) async fn follow_schedule(
    context: &Arc<Context>,
    data: &DataAccess,
    due: &Subject,
    is_due: &(dyn Fn() -> bool + Sync),
) -> Result<()> {
    let subjects = with_same_moment(context, data, due);
    let results = coordinate(context, data, &subjects, Some(is_due)).await;
    results.map(drop)
}

/// A service that fails does not keep the others from their backups.
async fn coordinate(
    context: &Arc<Context>,
    data: &DataAccess,
    subjects: &[Subject],
    is_due: Option<&(dyn Fn() -> bool + Sync)>,
) -> Result<Results> {
    let mut orders = BTreeMap::new();
    for subject in subjects {
        let reason = match is_due {
            Some(_) => Reason::Schedule,
            None => Reason::Request,
        };
        let order = orders.entry(subject.holder.node).or_insert_with(|| Order {
            coordinator: context.node,
            services: Vec::new(),
            is_shared: subjects.len() > 1,
        });
        order.services.push((subject.name.clone(), reason));
    }
    let calls = orders
        .iter()
        .map(|(node, order)| (*node, Call::BackUp(order.clone())));
    let mut group = Group::begin(context, data, BTreeMap::from_iter(calls)).await;
    // Another node can have made the backup meanwhile.
    if is_due.is_some_and(|is_due| !is_due()) {
        group.abort().await;
        return Ok(Results::new());
    }
    group.step().await;
    let mut copied = group.step().await;
    for attempt in 1..=MAX_ATTEMPTS {
        let lock = data
            .lock(copied.into_iter().map(|vote| vote.locks).collect())
            .await?;
        group.step().await;
        let moment = context.next_moment(data, Vec::from_iter(subjects.iter().map(|it| &*it.name)));
        group.step_at(moment).await;
        group.step().await;
        drop(lock);
        let is_inconsistent = group.step().await.iter().any(|vote| vote.is_inconsistent);
        let repeats = is_inconsistent && attempt < MAX_ATTEMPTS;
        copied = group
            .step_with(Signal {
                repeats,
                ..Signal::default()
            })
            .await;
        if !repeats {
            break;
        }
    }
    let mut results = Results::new();
    for (node, result) in group.results {
        match result {
            Ok(value) => results.extend(peers::decode::<Results>(value)?),
            Err(failure) => {
                let names = orders[&node].services.iter().map(|(name, _)| name.clone());
                results.extend(names.map(|name| (name, Err(failure.clone()))));
            }
        }
    }
    Ok(results)
}
