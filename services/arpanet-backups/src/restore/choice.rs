//! Finds the backups that a request means.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use arpanet_core::backup::RestoreRequest;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_endpoint::data::{DataAccess, Schedule};

use crate::catalog::{History, Reason, Stored, project_of};
use crate::context::{Context, conflict, error, is_up, no_backups};
use crate::decisions::selection::{self, Doubt};
use crate::peers::{self, Call};
use crate::{leaders, upkeep};

/// The number of backups that an error offers.
const MAX_OFFERS: usize = 5;

fn describe(stored: &Stored) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(stored.snapshot.time);
    format!(
        "{} from {}",
        stored.snapshot.id,
        humantime::format_rfc3339_seconds(time)
    )
}

/// Returns the error that lists the latest backup of each lineage.
fn must_choose(context: &Context, name: &str, history: &History, doubt: Doubt) -> Error {
    if history.backups.is_empty() {
        return no_backups(name);
    }
    let present = history.holder.as_ref().map(|it| &it.lineage.id);
    let mut lineages = BTreeSet::new();
    let offer = |stored: &Stored| {
        let snapshot = &stored.snapshot;
        let content = match snapshot.reason {
            _ if snapshot.cluster != context.cluster => "another cluster",
            Reason::BeforeRestore => "before a restore",
            _ if Some(&snapshot.lineage) == present => "the new volumes",
            _ => "earlier volumes",
        };
        format!("{} ({content})", describe(stored))
    };
    let is_new = |it: &&Stored| {
        lineages.insert((
            it.snapshot.lineage.clone(),
            it.snapshot.reason == Reason::BeforeRestore,
        ))
    };
    let offers = history.backups.iter().filter(is_new).take(MAX_OFFERS);
    let offers = Vec::from_iter(offers.map(offer)).join(", ");
    let cause = match doubt {
        Doubt::NewVolumes => format!("the volumes of {name} were created anew"),
        Doubt::Clusters => format!("several clusters have made backups of {name}"),
        Doubt::NoBackup => format!("{name} has no backup of its latest data"),
    };
    let hint = format!(
        "choose one with arpanet2 backups restore {name} --backup ID; arpanet2 backups ls {name} lists all"
    );
    conflict(
        format!("{cause}, so the restore needs one of these backups: {offers}"),
        hint,
    )
}

/// Returns the backups that a restore may take of a service, with the best one first.
pub(super) fn candidates<'a>(
    context: &Context,
    name: &str,
    history: &'a History,
    is_lost: bool,
) -> Result<Vec<&'a Stored>> {
    selection::candidates(history, &context.cluster, is_lost)
        .map_err(|doubt| must_choose(context, name, history, doubt))
}

fn schedule_of(history: &History) -> Option<&str> {
    history.holder.as_ref()?.schedule.as_deref()
}

/// Returns the latest backups of some services of one project. Those with the same schedule get the same moment, if they have one.
///
/// If that moment is much older than another backup, lost data gets the latest ones instead. For other data, the user must choose.
pub(super) fn latest(
    context: &Context,
    histories: &BTreeMap<String, History>,
    is_lost: impl Fn(&History) -> bool,
) -> Result<Vec<Stored>> {
    let (mut groups, mut chosen) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
    for (name, history) in histories {
        let all = candidates(context, name, history, is_lost(history))?;
        groups.entry(schedule_of(history)).or_default().push(all);
    }
    for (schedule, services) in groups {
        let mut backups = Vec::from_iter(services.iter().map(|all| all[0]));
        if let Some(common) = selection::of_one_moment(&services) {
            let interval = Schedule::parse(schedule.unwrap_or_default()).ok().flatten();
            let limit = interval.map_or(u64::MAX, |it| common[0].snapshot.time + 2 * it.interval);
            match backups.iter().find(|stored| stored.snapshot.time > limit) {
                None => backups = common,
                Some(_) if histories.values().all(&is_lost) => {}
                Some(later) => {
                    let (name, id) = (&later.repository.name, &common[0].snapshot.id);
                    let message = format!(
                        "the last backup of all services is {}, but {name} also has {}",
                        describe(common[0]),
                        describe(later)
                    );
                    return Err(conflict(
                        message,
                        format!("add --backup {id}, or restore each service by its name"),
                    ));
                }
            }
        } else if schedule.is_some() && !histories.values().all(&is_lost) {
            let names = Vec::from_iter(backups.iter().map(|it| &*it.repository.name));
            let message = format!("{} have no backups from one moment", names.join(" and "));
            return Err(conflict(message, "restore each service by its name"));
        }
        chosen.extend(backups.into_iter().cloned());
    }
    Ok(chosen)
}

/// Returns the backup with an id, and those of the other services from the same moment.
fn at_moment_of(
    name: &str,
    histories: &BTreeMap<String, History>,
    id: &str,
) -> Result<Vec<Stored>> {
    let all = histories.values().flat_map(|history| &history.backups);
    let named = selection::with_id(all, id).ok_or_else(|| {
        let example = histories.keys().next().map_or(name, String::as_str);
        let message = format!("{name} has no backup {:?}", Error::sanitize(id));
        error(
            ErrorKind::NotFound,
            message,
            format!("arpanet2 backups ls {example} lists them"),
        )
    })?;
    let mut chosen = vec![named.clone()];
    for (other, history) in histories
        .iter()
        .filter(|(other, _)| **other != named.repository.name)
    {
        let mut all = history.backups.iter();
        let same =
            all.find(|it| it.snapshot.is_shared && it.snapshot.moment == named.snapshot.moment);
        // A restore makes no backup of empty volumes.
        if same.is_none() && named.snapshot.reason != Reason::BeforeRestore {
            let message = format!(
                "{other} has no backup from the moment of {}",
                describe(named)
            );
            return Err(conflict(
                message,
                "choose another backup, or restore each service by its name",
            ));
        }
        chosen.extend(same.cloned());
    }
    Ok(chosen)
}

/// Returns the histories of the services that a request names.
async fn histories(
    context: &Arc<Context>,
    data: &DataAccess,
    request: &RestoreRequest,
) -> Result<BTreeMap<String, History>> {
    context.secrets.sync().await;
    let (subjects, mut all) = (context.subjects(data), BTreeMap::new());
    let mut known = BTreeSet::from_iter(context.catalog().repositories.keys().cloned());
    known.extend(subjects.iter().map(|subject| subject.name.clone()));
    let mut names = leaders::members(&subjects, &request.service);
    // A member can have the name of its group.
    if names.is_empty() || (request.volume.is_some() && known.contains(&request.service)) {
        names = selection::services(&request.service, &known);
    }
    let is_project = names != [&request.service];
    let own = Vec::from_iter(subjects.iter().filter(|it| names.contains(&&*it.name)));
    let has_labels = own.iter().any(|subject| subject.has_label);
    for name in names {
        let subject = own.iter().find(|subject| subject.name == name);
        let is_removed = || {
            context
                .catalog()
                .holder(name)
                .is_some_and(|it| it.data.is_gone)
        };
        let is_skipped = match subject {
            Some(subject) => has_labels && !subject.has_label,
            None if context.led_group_of(data, name).is_some() => true,
            None => !own.is_empty() && is_removed(),
        };
        if is_project && is_skipped {
            continue;
        }
        upkeep::discover(context, data, name).await?;
        if let Some(node) = subject
            .map(|it| it.holder.node)
            .filter(|node| is_up(data, *node))
            && !context.history(data, name).backups.is_empty()
        {
            // The volumes can have been created a moment ago.
            let observed =
                peers::ask::<bool>(context, data, node, &Call::Observe(name.to_owned())).await;
            if request.volume.is_none() {
                observed?;
            }
        }
        let history = context.history(data, name);
        if !history.backups.is_empty() {
            all.insert(name.to_owned(), history);
        } else if is_project && subject.is_some_and(|it| it.schedule.is_some()) {
            return Err(no_backups(name).with_hint("restore each other service by its name"));
        }
    }
    if all.is_empty() {
        let (name, error) = (&request.service, no_backups(&request.service));
        let group = context.led_group_of(data, name);
        return Err(match group.filter(|group| group != name) {
            Some(group) => error.with_hint(format!(
                "it is a member of a group; arpanet2 backups restore {group} replaces the data of all members"
            )),
            None => error,
        });
    }
    Ok(all)
}

/// Returns at least one backup.
pub(super) async fn choose(
    context: &Arc<Context>,
    data: &DataAccess,
    request: &RestoreRequest,
) -> Result<Vec<Stored>> {
    let histories = histories(context, data, request).await?;
    if request.volume.is_some() && histories.len() > 1 {
        let names = Vec::from_iter(histories.keys().map(String::as_str)).join(", ");
        let message = "a volume or an archive gets the backup of one service";
        return Err(error(
            ErrorKind::InvalidInput,
            message,
            format!("name one of these: {names}"),
        ));
    }
    let is_lost = |history: &History| {
        let holder = history.holder.as_ref().map(|holder| &holder.data);
        holder.is_some_and(|holder| !holder.is_gone && data.is_given_up(holder))
    };
    match request.backup.as_deref().map(|id| id.trim().to_lowercase()) {
        Some(id) if id != "latest" => at_moment_of(&request.service, &histories, &id),
        _ => latest(context, &histories, is_lost),
    }
}

/// Returns the services with backups that the restore of a project leaves out, because they lack the label of the others.
pub(super) fn unlabelled(context: &Context, data: &DataAccess, project: &str) -> Vec<String> {
    let mut subjects = context.subjects(data);
    subjects.retain(|subject| project_of(&subject.name) == project);
    if !subjects.iter().any(|subject| subject.has_label) {
        return Vec::new();
    }
    subjects.retain(|it| !it.has_label && !context.history(data, &it.name).backups.is_empty());
    Vec::from_iter(subjects.into_iter().map(|subject| subject.name))
}
