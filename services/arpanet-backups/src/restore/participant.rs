//! Takes the steps of a restore on a node with data.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arpanet_core::backup::Restored;
use arpanet_core::{Error, Result};
use arpanet_endpoint::data::{DataAccess, DataKind, Part, Phase, Source, Stage};

use super::plan::{Plan, describe_item};
use super::settlement::{self, Note, NotedService};
use super::{Order, dump, members};
use crate::backup::{Job, back_up_stopped};
use crate::catalog::Reason;
use crate::context::{Context, conflict, node_name};
use crate::group::{Participant, Signal, Vote};
use crate::peers::Stream;

/// Handles [`Call::Replace`](crate::peers::Call::Replace).
pub(crate) async fn take_part(
    context: &Arc<Context>,
    data: &DataAccess,
    order: Order,
    stream: &mut Stream,
) {
    let mut restore = Restore {
        group: Participant::new(data, order.coordinator, stream),
        plans: Vec::new(),
        results: Vec::new(),
        context,
        data,
        order,
    };
    let (mut turn, mut stage) = (None, None);
    let steps = async {
        turn = Some(context.take_turn(data).await?);
        // An earlier restore must end first, because it would replace this one's data.
        settlement::end_interrupted(context, data)
            .await
            .map_err(|error| error.context("an earlier backup or restore has not ended"))?;
        restore.group.meet().await?;
        restore.plan().await?;
        let stage = stage.insert(data.stage(&restore.order.id, &restore.parts()).await?);
        let signal = restore.fetch(stage).await?;
        restore.replace(stage, &signal).await
    };
    let mut result = steps.await;
    if let Some(stage) = stage {
        let (is_restored, is_aborted) =
            (stage.phase() == Phase::Installed, restore.group.is_aborted);
        let ended = settlement::conclude(context, data, stage, is_aborted).await;
        result = result.and(ended.map_err(|error| match is_restored {
            true => error.context("the data is restored, but a container has not started"),
            false => error,
        }));
    }
    if result.is_err() && !restore.order.request.dry_run {
        context.has_interrupted_work.store(true, Ordering::SeqCst);
    }
    for (restored, plan) in restore.results.iter_mut().zip(&restore.plans) {
        if result.is_ok() && plan.source.is_some() {
            let source = data.source(&plan.item.name).await;
            restored.is_started = source.is_ok_and(|it| it.is_some_and(|it| it.is_running()));
        }
    }
    restore.group.end(result.map(|()| restore.results)).await;
    drop(turn);
}

struct Restore<'a> {
    context: &'a Arc<Context>,
    data: &'a DataAccess,
    order: Order,
    group: Participant<'a>,
    plans: Vec<Plan>,
    /// One for each plan.
    results: Vec<Restored>,
}

fn has_changed(name: &str) -> Error {
    let message =
        format!("the volumes of {name} have changed during the restore, and stay as they are");
    conflict(message, "repeat the command")
}

/// Returns the present container of a plan, and whether the restore replaces any data. Fails if that has other volumes now.
async fn read_again(data: &DataAccess, plan: &Plan) -> Result<(Option<Source>, bool)> {
    let name = &plan.item.name;
    if plan.source.is_none() {
        for part in &plan.parts {
            // No backup could save these files.
            if !(data.volume(&part.source).await?).is_some_and(|it| it.is_empty) {
                return Err(has_changed(name));
            }
        }
        return Ok((None, false));
    }
    let source = data.source(name).await?.ok_or_else(|| has_changed(name))?;
    let mut has_data = false;
    for part in &plan.parts {
        // The stage has created a missing path if another one is inside it.
        let is_same = |it: &&Part| {
            it.identity == part.identity || (part.is_missing && it.source == part.source)
        };
        let same = source.parts.iter().find(is_same);
        has_data |= !same.ok_or_else(|| has_changed(name))?.is_empty && !part.is_missing;
    }
    Ok((Some(source), has_data))
}

/// Opens the backup of the data that a restore replaces, under the name of the service or of its group.
async fn open_job(
    context: &Arc<Context>,
    data: &DataAccess,
    order: &Order,
    name: &str,
    is_for_group: bool,
) -> Result<Job> {
    let subject = context.local_subject(data, name);
    let mut subject = subject.ok_or_else(|| has_changed(name))?;
    if is_for_group {
        subject = subject.for_group();
    }
    Job::open(
        context,
        data,
        &subject,
        Reason::BeforeRestore,
        order.is_shared,
    )
    .await
}

impl Restore<'_> {
    fn parts(&self) -> Vec<Part> {
        self.plans
            .iter()
            .flat_map(|plan| plan.parts.clone())
            .collect()
    }

    fn describe(&self, plan: &Plan) -> Restored {
        let mut restored = describe_item(self.context, &plan.item, &plan.parts);
        restored.node = node_name(self.data, self.context.node);
        restored
    }

    /// Of several services with the same volume, the first one with a backup of files fills it.
    async fn plan(&mut self) -> Result<()> {
        let mut items = std::mem::take(&mut self.order.items);
        items.sort_by_key(|item| item.backup.snapshot.is_dump);
        for item in items {
            let mut plan = Plan::make(self.context, self.data, item, &self.order.request).await?;
            self.results.push(self.describe(&plan));
            plan.yield_to(&self.parts());
            self.plans.push(plan);
        }
        let plan = self.results.clone();
        self.group
            .meet_with(Vote {
                plan,
                ..Vote::default()
            })
            .await
            .map(drop)
    }

    /// Fills the stage while the services run, and returns the signal to stop them.
    async fn fetch(&mut self, stage: &mut Stage) -> Result<Signal> {
        for index in 0..self.plans.len() {
            let plan = &mut self.plans[index];
            plan.check_room(stage).await?;
            if self.order.request.volume.is_some() {
                plan.fetch_all(stage).await?;
            } else if plan.item.backup.snapshot.is_dump {
                plan.parts = dump::load(plan, stage).await?;
                if plan.item.keeps_shared && plan.parts.iter().any(Part::is_shared) {
                    plan.parts.clear();
                }
                stage.keep_other_directories(&plan.parts).await?;
                self.results[index] = self.describe(&self.plans[index]);
            } else {
                plan.fetch_parts(stage).await?;
            }
            if self.plans[index].item.group.is_some() {
                stage.mark(&self.plans[index].parts).await?;
            }
        }
        let locks = self.data.lock_names(&self.parts()).await?;
        self.group
            .meet_with(Vote {
                locks,
                ..Vote::default()
            })
            .await
    }

    fn note(&self) -> Note {
        // A dump needs no backup of the files that the image creates, or that the project has on this host.
        let is_of_deploy = |part: &Part| {
            part.kind == DataKind::Anonymous || (part.kind == DataKind::Path && !part.is_missing)
        };
        let all = self.parts();
        let describe = |plan: &Plan| {
            let mut lacking = plan
                .source
                .as_ref()
                .map(|it| it.parts.clone())
                .unwrap_or_default();
            lacking.retain(|part| {
                all.iter().all(|other| other.source != part.source)
                    && !(plan.item.backup.snapshot.is_dump && is_of_deploy(part))
                    && !part.is_shared()
            });
            NotedService {
                name: plan.item.name.clone(),
                origin: plan.item.backup.snapshot.id.clone(),
                parts: plan.parts.clone(),
                lacking,
            }
        };
        let has_services = self.order.request.volume.is_none();
        Note {
            coordinator: self.order.coordinator,
            services: self
                .plans
                .iter()
                .filter(|_| has_services)
                .map(describe)
                .collect(),
        }
    }

    async fn replace(&mut self, stage: &mut Stage, signal: &Signal) -> Result<()> {
        let (context, data, parts) = (self.context, self.data, self.parts());
        // The repositories of the present data open before the services stop, because that can fail.
        let (mut jobs, mut sources) = (Vec::new(), Vec::new());
        let not_saved = |error: Error| error.context("the present data could not be backed up");
        for plan in &self.plans {
            let (name, (source, has_data)) = (&plan.item.name, read_again(data, plan).await?);
            if plan.item.group.is_some() {
                // The member's own holder keeps it from starting during the restore.
                context.observe(data, name).await?;
            }
            if has_data && !signal.standbys.contains(name) {
                let job = open_job(
                    context,
                    data,
                    &self.order,
                    name,
                    signal.leaders.contains(name),
                );
                jobs.push(job.await.map_err(not_saved)?);
            }
            sources.extend(source.filter(|_| plan.item.starts));
        }
        let note = serde_json::json!(self.note());
        let sources = Vec::from_iter(&sources);
        let stop = stage.stop_users(&parts, &sources, note);
        let (stopped, leaders) = members::watch_leaders(data, stop).await;
        stopped?;
        for plan in &self.plans {
            let name = &plan.item.name;
            if !read_again(data, plan).await?.1 || jobs.iter().any(|job| job.replica == *name) {
                continue;
            } else if !signal.standbys.contains(name) {
                return Err(has_changed(name));
            } else if leaders.contains(name) {
                // It has taken over during the stop, so it might have the latest writes.
                jobs.push(
                    open_job(context, data, &self.order, name, false)
                        .await
                        .map_err(not_saved)?,
                );
            }
        }
        let moment = self.group.meet().await?.moment;
        let replicas = Vec::from_iter(jobs.iter().map(|job| job.replica.clone()));
        let backups = back_up_stopped(context, data, jobs, moment).await;
        for (backup, replica) in backups.map_err(not_saved)?.into_iter().zip(replicas) {
            for result in self
                .results
                .iter_mut()
                .filter(|result| result.service == replica)
            {
                result.previous = Some(backup.clone());
            }
        }
        stage.prepare(&parts).await?;
        settlement::block_starts(context, stage, Some(stage.user_keys())).await?;
        self.group.meet().await?;
        if self.order.coordinator == context.node {
            stage.commit().await?;
        }
        self.group.meet().await?;
        stage.commit().await?;
        let installed = settlement::install(context, data, stage).await;
        installed.map_err(|error| {
            error.context("the data is incomplete, and its node keeps trying to restore the rest")
        })?;
        // No service starts before all have their data, unless the coordinator is gone.
        let _ = self.group.meet().await;
        Ok(())
    }
}
