//! Starts the further replicas of a service together, after its first one has passed.
//!
//! Compose requests the start of a replica only after the response for the previous one, and uploads its secrets just before.
//! So these requests get their responses at once, and form a *batch*. The last start of the service repeats them, and has their result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::journal::{Journal, Part};
use super::{Command, Commands};
use crate::api::compose::Client;
use crate::docker::{
    Container, ContainerId, ContainerIdBuf, ContainerKey, ContainerKeyBuf, labels,
};
use crate::error::{Error, Result};
use crate::model::{
    AnyContainer, Caller, Generation, Order, Place, RunState, Workload, stores_data,
};
use crate::services::replacement::driver::Companions;

/// The starts of one run of Compose. They are kept outside of its journal, because a later command must not discard a batch.
///
/// The ids are those that Compose has got in its list, or from its creations.
#[derive(Debug, Default)]
pub(super) struct Starts {
    /// The new containers whose start the run has yet to request.
    coming: BTreeMap<ContainerIdBuf, Part>,
    batched: Vec<(ContainerIdBuf, Part)>,
    /// The containers whose starts have joined no batch.
    unbatched: Vec<Part>,
    /// The services in whose containers the run has executed a `post_start` hook. That needs a running container.
    with_hooks: BTreeSet<String>,
}

/// The ids of the containers whose requests a start must repeat.
#[derive(Debug, Default)]
pub(in crate::api) struct Batch {
    /// These replace no container, and start at the same time.
    pub(in crate::api) first_starts: Vec<ContainerIdBuf>,
    /// The deploy of the last successor includes these. Only those that the deploy has left unfinished get a start of their own.
    pub(in crate::api) successors: Vec<ContainerIdBuf>,
    /// The command and the key of the last successor, until its request has got its result.
    deploy: Option<(Arc<Command>, ContainerKeyBuf)>,
}

impl Batch {
    /// Notes that the client has waited for the result of the last start.
    pub(in crate::api) fn end(&mut self) {
        self.deploy = None;
    }
}

/// If the client leaves, no further successor starts, and the command counts as interrupted.
impl Drop for Batch {
    fn drop(&mut self) {
        let Some((command, last)) = &self.deploy else {
            return;
        };
        let mut journal = command.journal.lock();
        if let Some(companions) = journal.batches.remove(last) {
            companions.withdrawn.cancel();
            (journal.requested).retain(|key| !companions.keys.contains(key));
            journal.has_left_batch = true;
        }
    }
}

fn generation_of(part: &Part) -> Option<u64> {
    Generation::of(part.labels()).map(|own| own.number)
}

impl Starts {
    /// Whether another replica of a container's version has passed its start, and has got no hook.
    fn has_passed_peer(&self, journal: &Journal, part: &Part) -> bool {
        let has_passed = |other: &Part| {
            other.service() == part.service()
                && generation_of(other) == generation_of(part)
                && journal.started.contains(other.key())
        };
        self.unbatched.iter().any(has_passed) && !self.with_hooks.contains(part.service())
    }
}

impl Journal {
    /// Whether a new container needs no other one, and no container is down until its start.
    fn can_batch(&self, new: &Part) -> bool {
        let own = new.labels();
        let is_harmless = match Generation::of(own) {
            Some(generation) => [Order::Deploy, Order::DeployAdded].contains(&generation.order),
            None => !self.stopped.contains_key(&new.replica) && !self.takes_over(new),
        };
        is_harmless
            && !stores_data(&new.settings.mounts(), own)
            && own.membership().is_none()
            && !Workload::of(own).has_derived()
            && new.settings.owner().is_none()
            && self.sidecars_of(new.service()).next().is_none()
    }

    /// Lets the deploy of the `last` successor of a service include others.
    fn add_to_deploy(&mut self, last: &Part, others: &[(ContainerIdBuf, Part)]) {
        let keys = Vec::from_iter(others.iter().map(|(_, own)| own.key().to_owned()));
        self.requested.extend(keys.iter().cloned());
        self.first_starts.extend(keys.iter().cloned());
        let withdrawn = CancellationToken::new();
        (self.batches).insert(last.key().to_owned(), Companions { keys, withdrawn });
    }
}

impl Commands {
    /// Notes that a run of Compose is about to request the starts of its new containers.
    ///
    /// `id_of` returns the id by which the run knows a container, or `None` if it will not start that.
    pub(in crate::api) fn note_coming_starts(
        &self,
        project: &str,
        client: Client,
        id_of: impl Fn(&ContainerKey, &ContainerId) -> Option<ContainerIdBuf>,
    ) {
        let has_batch =
            (self.starts.get(&client)).is_some_and(|own| !own.lock().batched.is_empty());
        // Runs without a trace id look alike.
        if has_batch || client.trace_id().is_none() {
            return;
        }
        let (site, mut starts) = (&self.inventories.site, Starts::default());
        let (nodes, caller) = (site.nodes(), Some(client.new_caller(site.local.node)));
        if let Some(command) = self.of_run(project, client) {
            let journal = command.journal.lock();
            // After a restart, `check_no_lost_batch` finds only the containers that this run has created. So no others join a batch.
            for new in &journal.created {
                if let Some(id) = id_of(new.key(), &new.id)
                    && let Some((_, known)) = nodes.container(&id)
                    && Caller::of(known.labels()) == caller
                {
                    starts.coming.insert(id, new.clone());
                }
            }
        }
        self.starts.insert(client, Arc::new(Mutex::new(starts)));
    }

    pub(super) fn note_hook(&self, container: &Container, client: Client) {
        if let Some(starts) = self.starts.get(&client) {
            let service = container.labels().get(labels::SERVICE);
            starts.lock().with_hooks.insert(service.to_owned());
        }
    }

    /// Fails if this agent has restarted in the middle of a run's starts, and can have lost a batch. That run would otherwise succeed without it.
    pub(in crate::api) fn check_no_lost_batch(
        &self,
        id: &ContainerId,
        client: Client,
    ) -> Result<()> {
        if client.trace_id().is_none() {
            return Ok(());
        }
        if self.known_runs.get(&client).is_none() {
            let site = &self.inventories.site;
            let (nodes, caller) = (site.nodes(), Some(client.new_caller(site.local.node)));
            let (mut started, mut unstarted) = (BTreeSet::new(), BTreeSet::new());
            for known in nodes.containers() {
                if Caller::of(known.labels()) != caller || known.id() == id {
                    continue;
                }
                if known.is_unstarted() {
                    unstarted.insert(known.unit());
                } else {
                    started.insert(known.unit());
                }
            }
            if let Some(service) = started.intersection(&unstarted).next() {
                let message = format!("arpanet2 has restarted during the starts of {service}");
                return Err(Error::conflict(message).with_hint("run the command again"));
            }
        }
        self.known_runs.insert(client, ());
        Ok(())
    }

    /// Returns whether a client has stopped a new replica since its start has joined a batch. That start then counts as done.
    pub(in crate::api) fn skip_if_stopped(&self, id: &ContainerId, client: Client) -> bool {
        let nodes = self.inventories.site.nodes();
        let Some((_, known)) = nodes.container(id) else {
            return false;
        };
        let state = (self.inventories.desired(&known.unit())).run_state(known.number());
        if known.place() != Place::Current || !matches!(state, Some(RunState::Stopped(_))) {
            return false;
        }
        if let Some(command) = self.of_run(known.labels().get(labels::PROJECT), client) {
            let mut journal = command.journal.lock();
            journal.requested.insert(known.key().to_owned());
            journal.started.insert(known.key().to_owned());
        }
        true
    }

    /// Notes the request for a start. Returns `None` if that has joined a batch, and otherwise the batch that it ends.
    pub(in crate::api) fn join_batch(&self, id: &ContainerId, client: Client) -> Option<Batch> {
        let mut batch = Batch::default();
        let Some(shared) = self.starts.get(&client) else {
            return Some(batch);
        };
        let mut starts = shared.lock();
        let Some(part) = starts.coming.remove(id) else {
            return Some(batch);
        };
        if starts.coming.is_empty() {
            self.starts.remove(&client);
        } else {
            self.starts.insert(client, Arc::clone(&shared));
        }
        let command = self.of_run(part.labels().get(labels::PROJECT), client);
        let mut journal = command.as_ref().map(|own| own.journal.lock());
        let is_peer = |other: &Part| other.service() == part.service();
        if starts.coming.values().any(is_peer) {
            if let Some(journal) = &mut journal
                && journal.can_batch(&part)
                && starts.has_passed_peer(journal, &part)
            {
                journal.last_activity.renew();
                starts.batched.push((id.to_owned(), part));
                return None;
            }
            starts.unbatched.push(part);
            return Some(batch);
        }
        let peers = starts.batched.extract_if(.., |(_, other)| is_peer(other));
        let (successors, others): (Vec<_>, Vec<_>) =
            peers.partition(|(_, other)| generation_of(other).is_some());
        if let Some(journal) = &mut journal
            && journal.can_batch(&part)
            && generation_of(&part).is_some()
            && !successors.is_empty()
        {
            journal.add_to_deploy(&part, &successors);
            batch.deploy = command.clone().map(|own| (own, part.key().to_owned()));
        }
        batch.successors = Vec::from_iter(successors.into_iter().map(|(id, _)| id));
        batch.first_starts = Vec::from_iter(others.into_iter().map(|(id, _)| id));
        Some(batch)
    }
}
