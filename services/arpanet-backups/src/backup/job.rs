//! The backup of one service of this node.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arpanet_core::backup::Backup;
use arpanet_core::{Error, ErrorKind, Result, label};
use arpanet_endpoint::data::{DataAccess, FrozenCopy, Part, Source, Subject, ToolMount};

use super::destination::Destination;
use crate::catalog::{Lineage, Reason, Snapshot};
use crate::context::{Context, conflict};
use crate::decisions::schedule;
use crate::layout::{self, Manifest};
use crate::leaders::check_leads;
use crate::restic::{self, BACKUP, code, local_failure, stored_snapshot};

/// Returns a script that runs a label's command, and fails if any part of that does. Debian's `sh` lacks `pipefail`, but its images have bash.
pub(crate) fn shell_script(command: &str) -> String {
    let quoted = format!("'{}'", command.replace('\'', r"'\''"));
    let mut fallback = format!("exec sh -ec {quoted}");
    if command.replace("||", "").contains('|') {
        fallback =
            "echo 'the image has no shell that reports the failures in a pipeline' >&2; exit 2"
                .to_owned();
    }
    format!(
        "if (set -o pipefail) 2>/dev/null; then set -eo pipefail; eval {quoted}; \
        elif command -v bash >/dev/null; then exec bash -eo pipefail -c {quoted}; else {fallback}; fi"
    )
}

pub(super) fn interrupted(name: &str) -> Error {
    let message = format!("{name} has moved, or was replaced or removed");
    conflict(message, "repeat the command")
}

pub(crate) struct Job {
    pub(crate) name: String,
    /// See [`Subject::replica`].
    pub(crate) replica: String,
    is_of_member: bool,
    pub(super) source: Source,
    pub(super) destination: Destination,
    /// The fields that the finished snapshot gets.
    pub(super) facts: Snapshot,
    /// The unfinished snapshot of the last attempt.
    stored: Option<Snapshot>,
    pub(super) error: Option<Error>,
}

impl Job {
    /// Opens the repository. The caller has this node's turn.
    pub(crate) async fn open(
        context: &Arc<Context>,
        data: &DataAccess,
        subject: &Subject,
        mut reason: Reason,
        is_shared: bool,
    ) -> Result<Self> {
        let name = &*subject.name;
        let observed = context.observe_subject(data, subject).await?;
        let (mut source, lineage) = observed.ok_or_else(|| interrupted(name))?;
        let (container, history) = (source.container(), context.history(data, name));
        if reason == Reason::Schedule {
            reason = schedule::reason(&history);
        }
        if history
            .holder
            .is_some_and(|holder| holder.data.restoring.is_some())
        {
            let hint = "arpanet2 status shows why it does not continue";
            return Err(conflict(format!("a restore of {name} has not ended"), hint));
        } else if lineage.is_none() && reason != Reason::BeforeRestore {
            let message = format!("{container} has never run, so it has no data yet");
            return Err(conflict(message, "start it first"));
        }
        let is_dump = source.policy.dump.is_some() && reason != Reason::BeforeRestore;
        if !is_dump && source.parts.iter().all(|part| part.is_missing) {
            let message =
                format!("{container} has no volume and no writable bind mount to back up");
            return Err(conflict(message, "put its data into a volume"));
        }
        source.parts.retain(|part| !part.is_missing);
        let lineage = lineage.unwrap_or_else(|| Lineage {
            id: DataAccess::new_id(),
            ..Lineage::default()
        });
        Ok(Self {
            name: name.to_owned(),
            replica: subject.replica.clone(),
            is_of_member: subject.has_leader_check,
            destination: Destination::open(context, data, name).await?,
            facts: Snapshot {
                lineage: lineage.id,
                origin: lineage.origin,
                cluster: context.cluster.clone(),
                is_dump,
                is_shared,
                reason,
                ..Snapshot::default()
            },
            stored: None,
            error: None,
            source,
        })
    }

    /// Fails if it backs a group up, and its container no longer leads that.
    pub(super) fn check_still_leads(&self) -> Result<()> {
        let session = &self.destination.session;
        let subject = session.context.local_subject(&session.data, &self.name);
        subject.as_ref().map_or(Ok(()), check_leads)
    }

    /// Whether it still needs a copy of its files.
    pub(super) fn copies_files(&self) -> bool {
        !self.facts.is_dump && self.error.is_none()
    }

    pub(super) fn set_moment(&mut self, moment: u64, pause: Duration) {
        self.facts.moment = moment;
        if !self.facts.is_dump {
            self.facts.time = self.destination.session.context.now().min(moment / 1_000);
            self.facts.pause_ms = pause.as_millis() as u64;
        }
    }

    /// Notes the result of a run of restic.
    fn note(&mut self, result: Result<Snapshot>) {
        self.destination.has_leftovers |= result.is_err() || self.stored.is_some();
        match result {
            Ok(snapshot) => self.stored = Some(snapshot),
            Err(error) => self.error = Some(error),
        }
    }

    pub(super) fn fail(&mut self, error: Error) {
        self.destination.has_leftovers |= self.stored.is_some();
        self.error.get_or_insert(error);
    }

    /// Stores the output of the container's command.
    pub(super) async fn dump(&mut self) {
        let context = &self.destination.session.context;
        (self.facts.time, self.facts.moment) =
            (context.now(), context.host.now().as_millis() as u64);
        let mut result = self.store_dump().await;
        if matches!(result, Ok(None)) {
            result = self.store_dump().await;
        }
        let locked = || conflict("the repository is locked", "repeat the command");
        self.note(result.and_then(|stored| stored.ok_or_else(locked)));
    }

    /// Returns `None` after it has removed a stale lock.
    async fn store_dump(&self) -> Result<Option<Snapshot>> {
        let (session, container) = (&self.destination.session, self.source.container());
        let failed = |cause: String| {
            let message = format!("the command in {} {cause}", label::BACKUP_DUMP);
            conflict(
                message,
                format!("try it with docker exec {container} sh -c COMMAND"),
            )
        };
        if !self.source.is_running() {
            let message = format!("{container} does not run, so it cannot make a dump");
            return Err(conflict(
                message,
                "start it, or remove its label arpanet.backup",
            ));
        }
        self.check_still_leads()?;
        let arguments = [&BACKUP[..], &["--stdin", "--stdin-filename", layout::DUMP]].concat();
        let (_tool, reader) = session.start(&arguments, &[]).await?;
        let script = shell_script(self.source.policy.dump.as_deref().unwrap_or_default());
        let (writer, mut ignore) = (session.data.shell(container, &script).await?, |_: &[u8]| {});
        let pipe = restic::pipe(writer, reader, true, &mut ignore);
        let [written, read] = session.while_reachable(pipe).await?;
        if written.code != 0 {
            return Err(failed(format!("has failed: {}", written.cause())));
        } else if written.piped_bytes == 0 {
            return Err(failed("has printed nothing".to_owned()));
        } else if read.code == code::LOCKED {
            return session.unlock(&read).await.map(|()| None);
        }
        let snapshot = stored_snapshot(&session.check(read)?)?;
        if snapshot.bytes != written.piped_bytes {
            return Err(failed(
                "has printed more than restic has received".to_owned(),
            ));
        }
        Ok(Some(snapshot))
    }

    async fn store_files(&self, copy: &FrozenCopy) -> Result<Snapshot> {
        let (session, parts) = (&self.destination.session, &self.source.parts);
        let path = session.path("manifest.json");
        let mut mounts = vec![ToolMount::new(&path, layout::MANIFEST, false)];
        let mut manifest = Manifest {
            user_mapping: session.data.user_mapping().await?,
            is_of_member: self.is_of_member,
            ..Manifest::default()
        };
        for part in parts {
            let (described, bytes) = copy.describe(part);
            mounts.extend(copy.mounts(part, &layout::content(part)));
            manifest.parts.push(described);
            manifest.used_bytes += bytes;
        }
        let written = tokio::fs::write(path, serde_json::json!(manifest).to_string()).await;
        written.map_err(local_failure)?;
        let mut earlier = self
            .stored
            .iter()
            .chain(&self.destination.repository.snapshots);
        // Each link changes a file's `ctime`, and a copy has a new inode.
        let comparison = match earlier.find(|it| copy.continues(parts, &it.id)) {
            Some(parent) => vec!["--parent", &parent.id, "--ignore-inode", "--ignore-ctime"],
            None => vec!["--force"],
        };
        let arguments = [&BACKUP[..], &comparison, &["--no-scan", layout::ROOT]].concat();
        stored_snapshot(&session.check(session.attempt_unlocked(&arguments, &mounts).await?)?)
    }

    /// Makes its snapshot a backup, unless it has failed.
    pub(super) async fn complete(&mut self, copy: Option<&FrozenCopy>) -> Result<Backup> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }
        let missing = || Error::new(ErrorKind::Internal, "the backup has no snapshot");
        let unfinished = self.stored.take().ok_or_else(missing)?;
        let snapshot = Snapshot {
            id: unfinished.id.clone(),
            bytes: unfinished.bytes,
            ..self.facts.clone()
        };
        let completed = self.destination.complete(snapshot).await;
        self.destination.has_leftovers |= completed.is_err();
        let (stored, context) = (completed?, &self.destination.session.context);
        if let Some(copy) = copy {
            copy.rename_snapshot(&unfinished.id, &stored.snapshot.id);
        }
        Ok(stored.describe(&context.directories.store, &context.cluster))
    }
}

/// Returns the data that the copy for some jobs needs.
pub(super) fn parts_of(jobs: &[Job]) -> Vec<Part> {
    let copying = jobs.iter().filter(|job| job.copies_files());
    copying.flat_map(|job| job.source.parts.clone()).collect()
}

pub(super) async fn begin_copy(
    context: &Context,
    data: &DataAccess,
    jobs: &[Job],
) -> Result<FrozenCopy> {
    let directory = context.directories.cache.join("files");
    let copy = data.begin_copy(&parts_of(jobs), &directory).await;
    copy.inspect_err(|_| context.has_interrupted_work.store(true, Ordering::SeqCst))
}

pub(super) async fn remove_copy(context: &Context, copy: FrozenCopy) {
    if let Err(error) = copy.remove().await {
        tracing::warn!(%error, "could not delete the copy of a backup");
        context.has_interrupted_work.store(true, Ordering::SeqCst);
    }
}

/// Lets restic read the copy for each job. If the snapshots are inconsistent, returns the name of a file that has changed meanwhile.
pub(super) async fn read_copy(copy: &FrozenCopy, jobs: &mut [Job]) -> Result<Option<PathBuf>> {
    let mut ids = BTreeSet::new();
    for job in jobs.iter_mut() {
        if job.copies_files() {
            let result = job.store_files(copy).await;
            ids.extend(result.iter().map(|snapshot| snapshot.id.clone()));
            job.note(result);
        }
    }
    if ids.is_empty() {
        return Ok(None);
    }
    copy.check(ids).await
}

pub(super) fn keeps_changing(name: &std::path::Path) -> Error {
    let message = format!("files such as {name:?} have changed while restic was reading them");
    let hint = format!(
        "free disk space for copies of the files that change, or omit them with the label {}",
        label::BACKUP_EXCLUDE
    );
    conflict(message, hint)
}

/// Backs the files of stopped containers up. The caller has locked them.
pub(crate) async fn back_up_stopped(
    context: &Context,
    data: &DataAccess,
    mut jobs: Vec<Job>,
    moment: u64,
) -> Result<Vec<Backup>> {
    if jobs.is_empty() {
        return Ok(Vec::new());
    }
    let copy = begin_copy(context, data, &jobs).await?;
    let back_up = async {
        copy.update().await?;
        if let Some(name) = read_copy(&copy, &mut jobs).await? {
            return Err(keeps_changing(&name));
        }
        let mut backups = Vec::new();
        for job in &mut jobs {
            job.set_moment(moment, Duration::ZERO);
            backups.push(job.complete(Some(&copy)).await?);
        }
        Ok(backups)
    };
    let result = back_up.await;
    remove_copy(context, copy).await;
    result
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_failure_anywhere_in_a_command_fails_its_script() {
        for (command, output) in [
            (r#"echo "it's" '$HOME' | cat"#, Some("it's $HOME\n")),
            ("false || echo other", Some("other\n")),
            ("false | cat", None),
            ("false; echo rest", None),
        ] {
            let ended = Command::new("sh")
                .args(["-c", &shell_script(command)])
                .output()
                .unwrap();
            let printed = String::from_utf8(ended.stdout).unwrap();
            assert_eq!(
                ended.status.success().then_some(&*printed),
                output,
                "{command}"
            );
        }
    }
}
