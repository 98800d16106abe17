//! The background work of one node: the calls that must run to their end, and the scheduled backups.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_endpoint::data::{DataAccess, Subject};
use futures_util::FutureExt;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::context::Context;
use crate::decisions::schedule::{self, Situation};
use crate::holders::{Follower, is_unused, local_subjects};
use crate::peers::{self, Call, Stream};
use crate::store::{self, blocking, handover, listing};
use crate::{backup, migration, restore, upkeep};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(60);

/// A call, and its connection.
pub(crate) type Job = (Call, Stream);

/// Runs until it is cancelled.
pub(crate) async fn run(context: Arc<Context>, mut jobs: mpsc::UnboundedReceiver<Job>) {
    let store = context.directories.store.clone();
    let _ = tokio::task::spawn_blocking(move || store::remove_incomplete_files(&store)).await;
    let serve = async {
        let mut tasks = JoinSet::new();
        while let Some((call, stream)) = jobs.recv().await {
            while tasks.try_join_next().is_some() {}
            tasks.spawn(execute(Arc::clone(&context), call, stream).boxed());
        }
    };
    tokio::join!(
        serve,
        follow_data(&context).boxed(),
        look_after_repositories(&context).boxed(),
        keep_schedule(&context).boxed()
    );
}

async fn execute(context: Arc<Context>, call: Call, mut stream: Stream) {
    let (context, stream) = (&context, &mut stream);
    let data = match context.host.data().await {
        Ok(data) => data,
        Err(error) => return peers::reply(stream, Err::<(), _>(error)).await,
    };
    match call {
        Call::BackUp(order) => {
            backup::take_part(context, &data, order, stream)
                .boxed()
                .await
        }
        Call::Replace(order) => {
            restore::take_part(context, &data, order, stream)
                .boxed()
                .await
        }
        call => {
            let result = answer(context, &data, call, stream).boxed().await;
            peers::reply(stream, result).await;
        }
    }
}

async fn answer(
    context: &Arc<Context>,
    data: &DataAccess,
    call: Call,
    stream: &mut Stream,
) -> Result<Value> {
    Ok(match call {
        Call::Room => {
            let store = context.directories.store.clone();
            json!(
                blocking(move || store::room(&store))
                    .await
                    .map_err(store::failure)?
            )
        }
        Call::Prepare(new) => json!(listing::prepare(context, data, new).await?),
        Call::Change(known, change) => json!(listing::apply(context, data, known, change).await?),
        Call::Discard(path) => json!(listing::discard(context, data, &path).await?),
        Call::DeleteRepositories(name) => json!(listing::delete_all(context, data, &name).await?),
        Call::Receive(repository) => json!(
            handover::receive(context, data, repository, stream)
                .boxed()
                .await?
        ),
        Call::HandOver => json!(handover::run(context, data).boxed().await?),
        Call::Observe(name) => json!(context.observe(data, &name).await?.is_some()),
        Call::Create(name) => json!(backup::create(context, data, &name).boxed().await?),
        Call::Restore(request) => json!(
            restore::run(context, data, &request, stream)
                .boxed()
                .await?
        ),
        Call::Recover(request) => json!(restore::recover(context, data, &request).boxed().await?),
        Call::Coordinate(orders) => {
            json!(
                restore::coordinate(context, data, orders, stream)
                    .boxed()
                    .await?
            )
        }
        Call::Decision(id) => json!(restore::decision(context, data, &id).await?),
        Call::Check(name) => {
            let _turn = context.take_turn(data).await?;
            json!(upkeep::check(context, data, &name).boxed().await?)
        }
        Call::Remove(name) => {
            let _turn = context.take_turn(data).await?;
            json!(upkeep::remove(context, data, &name).boxed().await?)
        }
        Call::Open(_) | Call::BackUp(_) | Call::Replace(_) => {
            return Err(Error::new(
                ErrorKind::Internal,
                "this call has no single reply",
            ));
        }
    })
}

/// Ends interrupted work, and publishes which data this node has, also during a long backup. Runs until it is cancelled.
async fn follow_data(context: &Arc<Context>) {
    let (mut follower, mut migrated) = (Follower::default(), None);
    loop {
        if let Ok(data) = context.host.data().await {
            let changes = context.secrets.changes();
            if migrated != Some(changes) && migration::run(context).await.is_ok() {
                migrated = Some(changes);
            }
            if context.has_interrupted_work.swap(false, Ordering::SeqCst)
                && let Err(error) = restore::end_interrupted(context, &data).await
            {
                tracing::warn!(%error, "could not end an interrupted backup or restore");
                context.has_interrupted_work.store(true, Ordering::SeqCst);
            }
            follower.pass(context, &data).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Publishes the repositories of this node, and keeps them ready. Runs until it is cancelled.
async fn look_after_repositories(context: &Arc<Context>) {
    // The state of the last pass, and its time.
    let mut last = None::<((bool, bool, usize), Instant)>;
    loop {
        if let Ok(data) = context.host.data().await {
            let has_backups = !context.catalog().repositories.is_empty();
            // A user can copy repositories to this node.
            let count = listing::paths(context).await.map_or(0, |paths| paths.len());
            let state = (has_backups, context.secrets.changes() > 0, count);
            if last
                .is_none_or(|(earlier, time)| earlier != state || time.elapsed() >= UPKEEP_INTERVAL)
            {
                last = Some((state, Instant::now()));
                let mut result = listing::reconcile(context, &data).await;
                if has_backups {
                    result = result.and(upkeep::stay_ready(context, &data).await);
                }
                if let Err(error) = result {
                    tracing::warn!(%error, "could not look after the repositories of backups");
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn next_attempt(context: &Context, data: &DataAccess, subject: &Subject) -> Option<u64> {
    subject.schedule?;
    let members = data.members();
    let has_other_node = members.iter().any(|it| it.is_up && it.node != context.node);
    let catalog = context.catalog();
    let situation = Situation {
        subject,
        history: &catalog.history(&subject.name, &members),
        has_other_place: has_other_node || context.location().is_some(),
    };
    let mut time = situation.next_attempt()?;
    if schedule::is_ahead(situation.history, context.now()) {
        time = context.now();
    }
    if time <= context.now() {
        for other in backup::with_same_moment(context, data, subject) {
            let holder = catalog.holder(&other.name);
            time = time.max(
                holder
                    .and_then(|it| schedule::first_dump(&other, it))
                    .unwrap_or(0),
            );
        }
    }
    Some(time)
}

/// Makes the backups that are due on this node. Runs until it is cancelled.
async fn keep_schedule(context: &Arc<Context>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let Ok(data) = context.host.data().await else {
            continue;
        };
        if is_unused(context, &data) {
            continue;
        }
        let mut subjects = local_subjects(context, &context.subjects(&data));
        subjects.retain(|subject| !subject.is_standby());
        if subjects
            .iter()
            .any(|it| context.catalog().holder(&it.name).is_some())
        {
            let _ = context.clean_up(&data).await;
        }
        let times = subjects
            .iter()
            .filter_map(|it| Some((next_attempt(context, &data, it)?, it)));
        let first = times.min_by_key(|(time, _)| *time);
        if let Some((_, subject)) = first.filter(|(time, _)| *time <= context.now()) {
            let is_due =
                || next_attempt(context, &data, subject).is_some_and(|it| it <= context.now());
            if let Err(error) = backup::follow_schedule(context, &data, subject, &is_due).await {
                tracing::warn!(%error, name = subject.name, "a backup has failed");
            }
        }
    }
}
