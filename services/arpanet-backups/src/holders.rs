//! Publishes which data this node has of each service, and whether that continues earlier data.

use std::collections::BTreeMap;

use arpanet_core::Result;
use arpanet_core::backup::BackupError;
use arpanet_endpoint::data::{DataAccess, DataKind, Expectation, Part, Source, Subject};

use crate::catalog::{Catalog, Holder, Lineage};
use crate::context::Context;
use crate::layout;

/// Returns the identities of the parts that show whether data was created anew. Editors replace single files, so those do not count.
pub(crate) fn identities(parts: &[Part]) -> BTreeMap<String, String> {
    let identify = |part: &Part| {
        // All nodes have the same files of a shared volume.
        let identity = if part.is_shared() { "" } else { &part.identity };
        (layout::directory(part), identity.to_owned())
    };
    let directories = parts.iter().filter(|part| !part.is_file);
    let all = BTreeMap::from_iter(directories.map(identify));
    if all.is_empty() {
        let name = |part: &Part| (layout::directory(part), part.source.clone());
        return parts.iter().map(name).collect();
    }
    all
}

/// Whether two sets of [identities] describe the same data. A service can gain and lose mounts.
///
/// Its named volumes decide if it has any, because each `down` renews the anonymous ones.
fn is_same_data(earlier: &BTreeMap<String, String>, present: &BTreeMap<String, String>) -> bool {
    let mut common = Vec::from_iter(present.keys().filter(|key| earlier.contains_key(*key)));
    if present.keys().any(|key| key.starts_with(layout::VOLUMES)) {
        common.retain(|key| key.starts_with(layout::VOLUMES));
    }
    !common.is_empty() && common.iter().all(|key| earlier[*key] == present[*key])
}

/// Returns the lineage that the data of a container continues, or `None` if it was created anew.
fn find_lineage<'a>(
    catalog: &'a Catalog,
    subject: &Subject,
    source: &Source,
) -> Option<&'a Lineage> {
    let (node, present) = (subject.holder.node, identities(&source.parts));
    let latest = catalog.holder(&subject.name)?;
    let mut known = [catalog.holder_on(&subject.name, node), Some(latest)]
        .into_iter()
        .flatten();
    // Version 0.1.6 has stored only the hash of all identities.
    let same = known.find(|holder| {
        is_same_data(&holder.identities, &present)
            || (holder.identities.is_empty() && holder.lineage.id == source.identity())
    });
    let volumes = source.parts.iter().filter(|it| it.kind != DataKind::Path);
    let has_moved = latest.data.node != node && volumes.clone().any(|part| part.has_moved);
    Some(&same.or(has_moved.then_some(latest))?.lineage)
}

impl Holder {
    /// Takes over the facts of a container.
    pub(crate) fn describe(&mut self, subject: &Subject, source: &Source) {
        self.data.clone_from(&subject.holder);
        self.group.clone_from(&subject.group);
        self.member = subject.is_group().then(|| subject.replica.clone());
        self.set_parts(&source.parts);
        let schedule = subject.schedule.map(|schedule| schedule.to_string());
        self.schedule = schedule.or(subject.has_label.then(|| "off".to_owned()));
        (self.makes_dumps, self.is_untrusted) =
            (source.policy.dump.is_some(), source.is_untrusted());
    }

    pub(crate) fn set_parts(&mut self, parts: &[Part]) {
        // The entry has no fields that the node would read anew each time.
        let stored = |part: &Part| {
            let mut own = Part::new_volume(&part.source, part.labels.clone());
            (own.kind, own.target) = (part.kind, part.target.clone());
            (own.has_driver, own.driver) = (part.has_driver, part.driver.clone());
            own
        };
        (self.identities, self.parts) = (identities(parts), parts.iter().map(stored).collect());
        let (shared, own): (Vec<&Part>, Vec<_>) = parts.iter().partition(|part| part.is_shared());
        let volumes = own.iter().filter(|part| part.kind == DataKind::Volume);
        self.data.volumes = volumes.map(|part| part.source.clone()).collect();
        // The loss of this node would take nothing along.
        self.data.is_gone = own.is_empty() && !shared.is_empty();
    }
}

impl Context {
    /// Stores this node's holder of a service, as that of the present data. The caller has locked [`holding`](Self::holding).
    pub(crate) async fn put_holder(&self, name: &str, mut holder: Holder) -> Result<()> {
        let catalog = self.catalog();
        holder.sequence = match catalog.holder(name) {
            Some(latest) if latest.data.node == self.node => latest.sequence,
            Some(latest) => latest.sequence + 1,
            None => 1,
        };
        let key = Holder::secret_key(name, self.node);
        self.secrets.put(&key, &holder).await
    }

    /// Changes a node's holder of a service, if it has one.
    pub(crate) async fn change_holder(
        &self,
        name: &str,
        node: arpanet_core::NodeAddr,
        change: impl FnOnce(&mut Holder),
    ) -> Result<()> {
        let _holding = self.holding.lock().await;
        let Some(mut holder) = self.catalog().holder_on(name, node).cloned() else {
            return Ok(());
        };
        change(&mut holder);
        let key = Holder::secret_key(name, node);
        self.secrets.put(&key, &holder).await
    }

    /// Stores the result of a backup for `status`.
    pub(crate) async fn note_result(&self, name: &str, failure: Option<BackupError>) -> Result<()> {
        let note = |holder: &mut Holder| {
            holder.failures = failure.as_ref().map_or(0, |_| holder.failures + 1);
            holder.failure = failure;
        };
        self.change_holder(name, self.node, note).await
    }

    /// Returns the data of a container of this node, and publishes its holder. One that has not run has no lineage yet.
    pub(crate) async fn observe(
        &self,
        data: &DataAccess,
        name: &str,
    ) -> Result<Option<(Source, Option<Lineage>)>> {
        match self.local_subject(data, name) {
            Some(subject) => self.observe_subject(data, &subject).await,
            None => Ok(None),
        }
    }

    /// Same as [`observe`](Self::observe), for a known container.
    ///
    /// A standby joins the lineage of its leader, so that it continues that when it leads. Only a leader begins a lineage.
    pub(crate) async fn observe_subject(
        &self,
        data: &DataAccess,
        subject: &Subject,
    ) -> Result<Option<(Source, Option<Lineage>)>> {
        let (_holding, name) = (self.holding.lock().await, &*subject.name);
        let Some(source) = data.source(&subject.replica).await? else {
            return Ok(None);
        };
        let describe = |catalog: &Catalog| {
            let own = catalog.holder_on(name, self.node);
            let own = own.filter(|own| own.data.joined == subject.holder.joined);
            let leader = catalog.holder(name).filter(|latest| {
                subject.is_standby() && subject.leader.is_some() && latest.member == subject.leader
            });
            let lineage = leader.map(|leader| &leader.lineage);
            let lineage = (lineage.or_else(|| find_lineage(catalog, subject, &source))).cloned();
            if own.is_some_and(|own| own.data.restoring.is_some()) {
                return own.cloned();
            } else if lineage.is_none()
                && (subject.is_standby() || !(subject.has_run || source.has_run()))
            {
                return None;
            }
            let lineage = lineage.unwrap_or_else(|| Lineage {
                id: DataAccess::new_id(),
                origin: String::new(),
                began: self.now(),
            });
            let earlier = own.filter(|own| own.lineage == lineage).cloned();
            let mut holder =
                earlier.unwrap_or_else(|| Holder::new(subject.holder.clone(), lineage));
            holder.describe(subject, &source);
            if leader.is_some() {
                (holder.failure, holder.failures) = (None, 0);
            }
            Some(holder)
        };
        let catalog = self.catalog();
        let mut holder = describe(&catalog);
        let published = if subject.is_standby() {
            catalog.holder_on(name, self.node)
        } else {
            catalog.holder(name)
        };
        if holder.is_some() && holder.as_ref() != published {
            // A node that has been away does not know the present holder.
            self.secrets.sync().await;
            holder = describe(&self.catalog());
            match &holder {
                Some(holder) if subject.is_standby() => {
                    let key = Holder::secret_key(name, self.node);
                    self.secrets.put(&key, holder).await?;
                }
                Some(holder) => self.put_holder(name, holder.clone()).await?,
                None => {}
            }
        }
        Ok(Some((source, holder.map(|holder| holder.lineage))))
    }
}

/// Returns the containers of this node that have run, except for those that have a duplicate.
pub(crate) fn local_subjects(context: &Context, all: &[Subject]) -> Vec<Subject> {
    let is_unique = |own: &Subject| all.iter().filter(|other| other.name == own.name).count() == 1;
    let local = all.iter().filter(|own| own.holder.node == context.node);
    local
        .filter(|own| own.has_run && is_unique(own))
        .cloned()
        .collect()
}

/// Whether the periodic tasks have nothing to do on this node. They then need not read all containers of the cluster.
pub(crate) fn is_unused(context: &Context, data: &DataAccess) -> bool {
    context.catalog().holders.is_empty() && !data.can_have_schedules()
}

/// Keeps the holders of this node up to date.
#[derive(Debug, Default)]
pub(crate) struct Follower {
    /// The [runs](Subject::run) of the containers at their last observation, by their replicas. That of a standby includes its leader.
    runs: BTreeMap<String, String>,
}

impl Follower {
    pub(crate) async fn pass(&mut self, context: &Context, data: &DataAccess) {
        let earlier = std::mem::take(&mut self.runs);
        if is_unused(context, data) {
            return;
        }
        let (catalog, all) = (context.catalog(), data.subjects());
        for subject in local_subjects(context, &all) {
            let subject = subject.for_group();
            let (name, mut run) = (&subject.name, subject.run.clone());
            let holder = catalog.holder(name);
            if subject.is_standby() {
                let latest = holder.map(|holder| (&holder.member, &holder.lineage.id));
                run += &format!(" {:?} {latest:?}", subject.leader);
            }
            let is_known = earlier.get(&subject.replica) == Some(&run)
                && (subject.is_standby()
                    || holder.is_some_and(|holder| holder.data.node == context.node));
            // A restore must know all members of a group, also those that have lost their containers.
            if (subject.schedule.is_some() || holder.is_some() || subject.is_group())
                && (is_known || context.observe(data, name).await.is_ok())
            {
                self.runs.insert(subject.replica, run);
            }
        }
        for name in catalog.holders.keys() {
            let is_here = |subject: &Subject| {
                subject.holder.node == context.node
                    && (subject.name == *name || subject.for_group().name == *name)
            };
            let Some(Holder {
                data: own, member, ..
            }) = catalog.holder_on(name, context.node)
            else {
                continue;
            };
            let has_left_group = |subject: &Subject| {
                Some(&subject.name) == member.as_ref() && subject.for_group().name != *name
            };
            if all.iter().any(has_left_group) {
                let leave = |holder: &mut Holder| {
                    holder.member = None;
                    holder.data.is_gone = true;
                };
                let _ = context.change_holder(name, context.node, leave).await;
                continue;
            }
            if own.is_gone
                || own.joined != data.joined()
                || own.restoring.is_some()
                || all.iter().any(is_here)
            {
                continue;
            }
            let is_removed = if own.volumes.is_empty() {
                data.expectation(name) == Expectation::Nothing
            } else {
                !own.volumes.iter().any(|volume| data.has_volume(volume))
            };
            // A node that has just joined again does not know its volumes yet.
            if is_removed && crate::context::is_up(data, context.node) {
                let remove = |holder: &mut Holder| holder.data.is_gone |= holder.data == *own;
                let _ = context.change_holder(name, context.node, remove).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_renewed_mounts_make_new_data() {
        let parse = |text: &str| {
            let pairs = text.split(' ').filter_map(|item| item.split_once('='));
            BTreeMap::from_iter(pairs.map(|(path, id)| (format!("/data/{path}"), id.to_owned())))
        };
        for (earlier, present, is_same) in [
            ("volumes/a=1", "volumes/a=1 volumes/b=2", true),
            (
                "volumes/a=1 anonymous/x=2",
                "volumes/a=1 anonymous/x=3",
                true,
            ),
            (
                "volumes/a=1 paths/conf=2",
                "volumes/a=3 paths/conf=2",
                false,
            ),
            (
                "volumes/a=1 paths/conf=2",
                "volumes/b=3 paths/conf=2",
                false,
            ),
            (
                "anonymous/x=1 paths/conf=2",
                "anonymous/x=3 paths/conf=2",
                false,
            ),
        ] {
            assert_eq!(
                is_same_data(&parse(earlier), &parse(present)),
                is_same,
                "{present}"
            );
        }
    }
}
