//! Describes the backups for users.

use std::collections::BTreeSet;

use arpanet_core::backup::{BackupsStatus, ServiceBackups};
use arpanet_endpoint::data::{DataAccess, Subject};

use crate::context::Context;
use crate::decisions::schedule::Situation;

pub(crate) fn describe(context: &Context, data: &DataAccess) -> BackupsStatus {
    let (catalog, subjects, members) = (context.catalog(), context.subjects(data), data.members());
    let scheduled = subjects.iter().filter(|subject| subject.schedule.is_some());
    let known = catalog.repositories.keys().chain(catalog.holders.keys());
    let names = BTreeSet::from_iter(known.chain(scheduled.map(|subject| &subject.name)));
    let (mut status, waiting) = (BackupsStatus::default(), data.waiting_services());
    (status.repository, status.image) = (context.location(), context.image());
    status.is_password_known = context.is_password_known();
    for name in names {
        let (history, mut service) = (&catalog.history(name, &members), ServiceBackups::default());
        let subject = subjects.iter().find(|subject| subject.name == *name);
        let holder = history.holder.as_ref();
        service.name.clone_from(name);
        service.node = holder
            .map(|it| it.data.node)
            .or(subject.map(|it| it.holder.node))
            // The data of a group is on several nodes.
            .filter(|_| !subject.is_some_and(Subject::is_group));
        service.schedule = subject
            .and_then(|subject| subject.schedule)
            .map(|schedule| schedule.to_string());
        let latest = history.backups.first().map(|it| &it.snapshot.lineage);
        let lineage = holder.map(|holder| &holder.lineage.id).or(latest);
        service.backups = Vec::from_iter(history.backups.iter().map(|stored| {
            let mut backup = stored.describe(&context.directories.store, &context.cluster);
            backup.has_earlier_volumes = Some(&stored.snapshot.lineage) != lineage;
            backup
        }));
        // The failure of an earlier container says nothing about the present one.
        let created = subject.map_or(0, |subject| subject.created);
        let failure = holder.and_then(|holder| holder.failure.clone());
        service.failure = failure.filter(|failure| failure.time >= created);
        service.damage = history.repositories.iter().find_map(|it| it.damage.clone());
        service.is_overdue = subject.is_some_and(|subject| {
            Situation {
                subject,
                history,
                has_other_place: false,
            }
            .is_overdue(context.now())
        });
        service.awaits_restore = waiting.contains(name);
        service.is_restoring =
            holder.is_some_and(|it| it.data.restoring.is_some() && !data.is_given_up(&it.data));
        if !service.backups.is_empty()
            || service.schedule.is_some()
            || service.awaits_restore
            || service.is_restoring
        {
            status.services.push(service);
        }
    }
    status
}
