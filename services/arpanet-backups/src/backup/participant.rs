//! Takes the steps of a backup on a node with data.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::backup::BackupError;
use arpanet_core::{Error, ErrorKind, Result, label};
use arpanet_endpoint::data::{DataAccess, FrozenCopy, Part, SourceLock};
use tokio::time::{Instant, sleep, timeout};

use super::job::{self, Job, interrupted, keeps_changing, parts_of};
use super::{Order, Results};
use crate::context::{Context, error};
use crate::group::{Participant, Vote};
use crate::leaders::check_leads;
use crate::peers::{self, Failure, Stream};

/// A pass that takes longer is repeated before the pause, because much has changed meanwhile.
const SHORT_PASS: Duration = Duration::from_millis(200);
/// The number of passes that show whether the pause suffices.
const MAX_REHEARSALS: u32 = 2;
/// The longest wait for the last steps of a move.
const MOVE_PATIENCE: Duration = Duration::from_secs(10 * 60);

/// Handles [`Call::BackUp`](crate::peers::Call::BackUp). Old backups are deleted after the reply.
pub(crate) async fn take_part(
    context: &Arc<Context>,
    data: &DataAccess,
    order: Order,
    stream: &mut Stream,
) {
    let _turn = match context.take_turn(data).await {
        Ok(turn) => turn,
        Err(error) => return peers::reply(stream, Err::<(), _>(error)).await,
    };
    let mut group = Participant::new(data, order.coordinator, stream);
    if let Err(error) = group.meet().await {
        return group.end(Err::<(), _>(error)).await;
    }
    let (mut jobs, mut results, mut copy) = (Vec::new(), Results::new(), None);
    for (name, reason) in order.services {
        let open = async {
            let subject = context.local_subject(data, &name);
            let subject = subject.ok_or_else(|| interrupted(&name))?;
            check_leads(&subject)?;
            Job::open(context, data, &subject, reason, order.is_shared).await
        };
        match open.await {
            Ok(job) => jobs.push(job),
            Err(error) => _ = results.insert(name, Err((&error).into())),
        }
    }
    for job in &mut jobs {
        if job.facts.is_dump {
            job.dump().await;
        }
    }
    if let Err(error) = copy_files(context, data, &mut jobs, &mut copy, &mut group).await {
        for job in jobs.iter_mut().filter(|job| job.copies_files()) {
            job.fail(Failure::from(&error).into());
        }
    }
    for job in &mut jobs {
        let result = job.complete(copy.as_ref()).await;
        results.insert(job.name.clone(), result.map_err(|error| (&error).into()));
    }
    for (name, result) in &results {
        let failure = result
            .as_ref()
            .err()
            .map(|it| describe_failure(context, name, &it.clone().into()));
        let _ = context.note_result(name, failure).await;
    }
    // After an error, the coordinator can have the locks until this reply.
    group.end(Ok(&results)).await;
    if let Some(copy) = copy {
        let parts = Vec::from_iter(jobs.iter().flat_map(|job| job.source.parts.clone()));
        let _lock = lock_out_moves(data, &parts).await;
        job::remove_copy(context, copy).await;
    }
    for job in jobs {
        let tidied = match results[&job.name].clone().map_err(Error::from) {
            Ok(_) => job.destination.tidy(&job.source.policy.retention).await,
            // The next attempt continues with what has arrived.
            Err(error) if error.kind() == ErrorKind::Unavailable => Ok(()),
            Err(_) => job.destination.discard().await,
        };
        if let Err(error) = tidied {
            let (error, name) = (error.message_with_causes(), job.name);
            tracing::warn!(error, name, "could not delete or check old backups");
        }
    }
}

/// Each link and unlink changes a file's `ctime`. A move would take that for a write, and fail.
async fn lock_out_moves(data: &DataAccess, parts: &[Part]) -> Result<SourceLock> {
    let since = Instant::now();
    loop {
        let lock = data.lock(vec![data.lock_names(parts).await?]).await?;
        // A move stays open while its target is down.
        if !data.is_leaving(parts) || since.elapsed() > MOVE_PATIENCE {
            return Ok(lock);
        }
        drop(lock);
        sleep(SHORT_PASS).await;
    }
}

fn describe_failure(context: &Context, name: &str, error: &Error) -> BackupError {
    let message = Error::sanitize(&error.message_with_causes());
    tracing::warn!(error = message, name, "a backup has failed");
    let default = format!("the cluster tries again; `arpanet2 backups create {name}` does so now");
    BackupError::new(
        context.now(),
        message,
        error.hint().map_or(default, str::to_owned),
    )
}

/// Gives each job without a dump an unfinished snapshot that is consistent. A node without such jobs takes the same steps.
async fn copy_files(
    context: &Context,
    data: &DataAccess,
    jobs: &mut [Job],
    copy: &mut Option<FrozenCopy>,
    group: &mut Participant<'_>,
) -> Result<()> {
    group.meet().await?;
    let parts = parts_of(jobs);
    if !parts.is_empty() {
        *copy = Some(job::begin_copy(context, data, jobs).await?);
    }
    let copying = jobs.iter().filter(|job| job.copies_files());
    let limit = copying.map(|job| job.source.policy.max_pause).max();
    let frozen = copy.as_ref().zip(limit);
    loop {
        let mut pass = Duration::ZERO;
        if let Some((copy, _)) = frozen {
            let _lock = lock_out_moves(data, &parts).await?;
            pass = copy.update().await?;
        }
        let locks = data.lock_names(&parts).await?;
        group
            .meet_with(Vote {
                locks,
                ..Vote::default()
            })
            .await?;
        check_unchanged(data, jobs).await?;
        if let Some((copy, limit)) = frozen {
            rehearse(copy, pass, limit).await?;
        }
        let moment = group.meet().await?.moment;
        let pause = match frozen {
            Some((copy, limit)) => freeze(data, copy, &parts, limit, group).await?,
            None => group.meet().await.map(|_| Duration::ZERO)?,
        };
        jobs.iter_mut()
            .for_each(|job| job.set_moment(moment, pause));
        group.meet().await?;
        let changed = match frozen {
            Some((copy, _)) => job::read_copy(copy, jobs).await?,
            None => None,
        };
        let is_inconsistent = changed.is_some();
        let vote = Vote {
            is_inconsistent,
            ..Vote::default()
        };
        // The snapshots are complete, so the loss of the coordinator does not matter any more.
        if !group
            .meet_with(vote)
            .await
            .is_ok_and(|signal| signal.repeats)
        {
            return changed.map_or(Ok(()), |name| Err(keeps_changing(&name)));
        }
    }
}

/// Fails each job whose service has got other data, or whose group has got another leader, since the start of the backup.
async fn check_unchanged(data: &DataAccess, jobs: &mut [Job]) -> Result<()> {
    for job in jobs {
        if job.error.is_none() {
            let present = data.source(&job.replica).await?;
            let present = present.map(|source| source.parts).unwrap_or_default();
            let is_present = |part: &Part| present.iter().any(|it| it.identity == part.identity);
            if !job.source.parts.iter().all(is_present) {
                job.fail(interrupted(&job.name));
            } else if job.copies_files()
                && let Err(error) = job.check_still_leads()
            {
                job.fail(error);
            }
        }
    }
    Ok(())
}

/// Repeats a long pass, and fails without a pause if the next one would not fit into that.
async fn rehearse(copy: &FrozenCopy, mut pass: Duration, limit: Duration) -> Result<()> {
    for rehearsal in 0..MAX_REHEARSALS {
        let target = if rehearsal == 0 {
            SHORT_PASS.min(limit)
        } else {
            limit / 2
        };
        if pass > target {
            pass = copy.update().await?;
        }
    }
    if pass > limit {
        return Err(too_long(limit));
    }
    Ok(())
}

/// Pauses the writers until the copy is up to date, and the other nodes have paused theirs. Returns the length of the pause.
async fn freeze(
    data: &DataAccess,
    copy: &FrozenCopy,
    parts: &[Part],
    limit: Duration,
    group: &mut Participant<'_>,
) -> Result<Duration> {
    let pause = data.pause(parts, limit).await?;
    let rest = limit.saturating_sub(pause.elapsed());
    let both = async { tokio::join!(copy.freeze(&pause, rest), group.meet()) };
    match timeout(rest, both).await {
        Ok((Ok(()), met)) => met.map(drop)?,
        Ok((Err(error), _)) if error.kind() != ErrorKind::Timeout => return Err(error),
        _ => return Err(too_long(limit)),
    }
    data.resume(parts, pause).await
}

fn too_long(limit: Duration) -> Error {
    let message = format!(
        "the changed files could not be copied within the pause of {}",
        humantime::format_duration(limit)
    );
    let hint = format!(
        "permit a longer pause with the label {}=1m, or back a large database up with a command in {}",
        label::BACKUP_PAUSE,
        label::BACKUP_DUMP
    );
    error(ErrorKind::Timeout, message, hint)
}
