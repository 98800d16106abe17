//! Lets a group with the label `arpanet.leader` take the place of its members, so that it has one series of backups.

use arpanet_core::{ErrorKind, Result};
use arpanet_endpoint::data::{DataAccess, Subject};

use crate::context::{Context, error, is_up};

impl Context {
    /// Returns one container for each series of backups. That of a group is its leader, or else its last leader, or any member that is up.
    pub(crate) fn subjects(&self, data: &DataAccess) -> Vec<Subject> {
        let (catalog, containers) = (self.catalog(), data.subjects());
        let rank = |member: &Subject| {
            let node = member.holder.node;
            let has_led = (catalog.holder(&member.name)).is_some_and(|last| last.data.node == node);
            (member.is_leader(), is_up(data, node), has_led)
        };
        let mut all = Vec::<Subject>::new();
        for container in &containers {
            let mut subject = container.for_group();
            if subject.group.is_none() {
                all.push(subject);
                continue;
            }
            subject.has_label |= (containers.iter())
                .any(|other| other.has_label && other.shares_group_with(container));
            let is_same_group = |other: &&mut Subject| {
                subject.is_group() && other.is_group() && other.name == subject.name
            };
            match all.iter_mut().find(is_same_group) {
                Some(other) if rank(&subject) > rank(other) => *other = subject,
                Some(_) => {}
                None => all.push(subject),
            }
        }
        all
    }

    /// Returns the container of this node with a name of backups, which can be that of its group.
    pub(crate) fn local_subject(&self, data: &DataAccess, name: &str) -> Option<Subject> {
        let all = data.subjects().into_iter();
        all.flat_map(|subject| [subject.for_group(), subject])
            .filter(|subject| subject.name == name && subject.holder.node == self.node)
            .max_by_key(Subject::is_leader)
    }

    /// Returns the group with a leader check of which a service is a member, or was one when it lost its container.
    pub(crate) fn led_group_of(&self, data: &DataAccess, name: &str) -> Option<String> {
        let mut subjects = data.subjects().into_iter();
        if let Some(subject) = subjects.find(|subject| subject.name == name) {
            return subject.group.filter(|_| subject.has_leader_check);
        }
        let catalog = self.catalog();
        let (group, _) = catalog.holders.iter().find(|(_, holders)| {
            (holders.iter()).any(|holder| holder.member.as_deref() == Some(name))
        })?;
        Some(group.clone())
    }
}

/// Returns the names of the subjects that belong to the group with a name.
pub(crate) fn members<'a>(subjects: &'a [Subject], group: &str) -> Vec<&'a str> {
    let members = (subjects.iter()).filter(|subject| subject.group.as_deref() == Some(group));
    members.map(|member| &*member.name).collect()
}

/// Fails if a container stands for a group that it does not lead, because its data might be outdated.
pub(crate) fn check_leads(subject: &Subject) -> Result<()> {
    if !subject.is_standby() {
        return Ok(());
    }
    let name = &subject.name;
    let message = match subject.leader {
        Some(_) => format!("the leader of {name} has changed during the backup"),
        None => format!("{name} has no leader, and its other members might have outdated data"),
    };
    let hint = "repeat the command when arpanet2 status shows one leader, and most nodes are up";
    Err(error(ErrorKind::Unavailable, message, hint))
}
