//! Makes a restore replace the data of all members of a group. A member that kept its data would overwrite that of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use arpanet_core::{ErrorKind, Result, label};
use arpanet_endpoint::data::{DataAccess, Expectation, Subject};
use tokio::time::{sleep, timeout};

use super::Item;
use crate::context::{Context, conflict, error};
use crate::group::Signal;

/// A database can replay its log before it elects a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Replaces the item of each group with a leader check by one for each member. Fails if any group would be restored in part.
pub(super) fn expand(context: &Context, data: &DataAccess, items: &[Item]) -> Result<Vec<Item>> {
    let (subjects, mut expanded) = (data.subjects(), Vec::new());
    for item in items {
        let is_member = |subject: &&Subject| subject.group.as_ref() == Some(&item.name);
        let members = Vec::from_iter(subjects.iter().filter(is_member));
        if !members.iter().any(|member| member.has_leader_check) {
            check_is_no_member(context, data, item)?;
            check_has_other_members(context, data, item, items)?;
            expanded.push(item.clone());
            continue;
        }
        check_all_present(context, data, &item.name, &members)?;
        let mut filled_volumes = Vec::new();
        for member in members {
            expanded.push(Item {
                name: member.name.clone(),
                group: Some(item.name.clone()),
                filled_volumes: filled_volumes.clone(),
                ..item.clone()
            });
            filled_volumes.extend(member.holder.volumes.clone());
        }
    }
    Ok(expanded)
}

/// Fails if an item would restore a single member of a group with a leader check.
pub(super) fn check_is_no_member(context: &Context, data: &DataAccess, item: &Item) -> Result<()> {
    let (name, from) = (&item.name, &item.backup.repository.name);
    let group = context.led_group_of(data, name);
    let Some(group) = group.filter(|group| item.group.is_none() && group != name) else {
        return Ok(());
    };
    let message = format!(
        "{name} is a member of the group {group}, whose other members would keep their data"
    );
    let mut command = format!("arpanet2 backups restore {from}");
    if *from != group {
        command += &format!(" --into {group}");
    }
    let id = &item.backup.snapshot.id;
    let hint = format!("to replace the data of all members, run {command} --backup {id}");
    Err(conflict(message, hint))
}

/// Fails if a member of a group without a leader check would get a backup, and another member none from that moment.
///
/// A member whose data is lost can return alone, because the others then have the latest data.
fn check_has_other_members(
    context: &Context,
    data: &DataAccess,
    item: &Item,
    items: &[Item],
) -> Result<()> {
    let (name, snapshot) = (&item.name, &item.backup.snapshot);
    // The group of each service, and whether it has data. A holder knows that of a service without a container.
    let (catalog, mut services) = (context.catalog(), BTreeMap::new());
    for service in catalog.holders.keys() {
        if let Some(holder) = catalog.holder(service) {
            let has_data = !holder.data.is_gone && !data.is_given_up(&holder.data);
            let group = holder.group.clone().filter(|_| holder.member.is_none());
            services.insert(service.clone(), (group, has_data));
        }
    }
    for subject in data.subjects() {
        let has_data = subject.has_run || services.get(&subject.name).is_some_and(|own| own.1);
        services.insert(subject.name, (subject.group, has_data));
    }
    let Some((Some(group), _)) = services.get(name) else {
        return Ok(());
    };
    let is_restored = |member: &str| {
        (items.iter())
            .any(|item| item.name == member && item.backup.snapshot.moment == snapshot.moment)
    };
    let kept = services.iter().find(|(member, (own_group, has_data))| {
        own_group.as_ref() == Some(group) && *has_data && !is_restored(member)
    });
    let Some((kept, _)) = kept.filter(|_| !data.waiting_services().contains(name)) else {
        return Ok(());
    };
    let (id, label) = (&snapshot.id, label::GROUP);
    let message =
        format!("{name} would get backup {id}, but {kept} in its group would keep other data");
    let mut hint = format!("to restore it alone, deploy {name} without the label {label}");
    let mut backups = context.history(data, kept).backups.into_iter();
    if backups.any(|other| other.snapshot.moment == snapshot.moment) {
        hint = format!(
            "when all members have containers, arpanet2 backups restore {group} --backup {id} restores them together; {hint}"
        );
    }
    Err(conflict(message, hint))
}

/// Fails if the restore cannot fill a member. That could return with its earlier data, and the others might wait for it.
fn check_all_present(
    context: &Context,
    data: &DataAccess,
    group: &str,
    members: &[&Subject],
) -> Result<()> {
    if let Some(member) = members.iter().find(|member| !member.has_leader_check) {
        let (name, label) = (&member.name, label::LEADER);
        let message = format!("{name} is a member of {group}, but lacks the label {label}");
        return Err(conflict(message, "deploy all members with that label"));
    }
    let (catalog, subjects) = (context.catalog(), data.subjects());
    for holder in catalog.holders.get(group).into_iter().flatten() {
        let has_data = !holder.data.is_gone && !data.is_given_up(&holder.data);
        if let Some(name) = &holder.member
            && (has_data || data.expectation(name) != Expectation::Nothing)
            && subjects.iter().all(|subject| subject.name != *name)
        {
            let message =
                format!("{name} is a member of {group}, but has no container for the restore");
            let hint = "create that without starting it, as docker compose create does; if it is no longer a member, remove the service and its volumes";
            return Err(conflict(message, hint));
        }
    }
    Ok(())
}

/// Returns the signal that lets the members stop. It selects those whose present data is backed up.
///
/// Without a leader, any member might have the latest data, so all are backed up.
pub(super) fn stop_signal(context: &Context, data: &DataAccess) -> Signal {
    let groups = context.subjects(data).into_iter().filter(Subject::is_group);
    let containers = data.subjects().into_iter();
    let standbys = containers.filter(|member| member.leader.is_some() && !member.is_leader());
    Signal {
        leaders: groups.map(|group| group.replica).collect(),
        standbys: standbys.map(|member| member.replica).collect(),
        ..Signal::default()
    }
}

/// Runs some work, and returns its result with the members that have led meanwhile. A leader that stops can hand over to a standby.
pub(super) async fn watch_leaders<T>(
    data: &DataAccess,
    work: impl Future<Output = T>,
) -> (T, BTreeSet<String>) {
    let (mut work, mut leaders) = (std::pin::pin!(work), BTreeSet::new());
    loop {
        leaders.extend(
            data.subjects()
                .into_iter()
                .filter_map(|member| member.leader),
        );
        if let Ok(result) = timeout(POLL_INTERVAL, work.as_mut()).await {
            return (result, leaders);
        }
    }
}

/// Returns the groups with a leader check that some items restore while they run. Other groups might need services that have not started.
pub(super) fn running_groups(data: &DataAccess, items: &[Item]) -> BTreeSet<String> {
    let mut members = data.subjects();
    members.retain(|member| {
        member.is_running
            && (items.iter()).any(|item| item.group.is_some() && item.name == member.name)
    });
    members
        .into_iter()
        .filter_map(|member| member.group)
        .collect()
}

/// Fails unless a restored group gets a leader in time.
pub(super) async fn wait_for_leader(data: &DataAccess, group: &str) -> Result<()> {
    let leads = |member: &Subject| member.group.as_deref() == Some(group) && member.is_leader();
    let election = async {
        while !data.subjects().iter().any(leads) {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(ELECTION_TIMEOUT, election).await.map_err(|_| {
        let message = format!("the data of {group} is restored, but no member has become its leader");
        let hint = "docker compose logs shows why; if the members keep their state in a store such as etcd, reset it there";
        error(ErrorKind::Timeout, message, hint)
    })
}
