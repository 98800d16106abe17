//! Decides the next step in the replacement of a service's containers, without I/O.
//!
//! A step follows from the names and states of the containers. So any node can continue after an interruption at any point.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::NodeAddr;
use arpanet_core::cluster::NodeStatus;

use crate::docker::{ContainerIdBuf, ContainerKey, ContainerName};
use crate::error::Result;
use crate::model::{Generation, Member, Order, Place, Workload};

/// The number of a node's containers that take a step at a time. It is low, because each successor needs memory beside its predecessor.
pub const MAX_STEPS_PER_NODE: usize = 2;

/// Leaves only one launch to each node that uses over half of its memory. On the others, two successors fit if they need as much as their predecessors.
pub fn limit_launches_by_memory(
    first: &Member,
    companions: &mut Vec<&Member>,
    statuses: &[NodeStatus],
) {
    if first.generation.order.stops_first() {
        return;
    }
    let has_room = |node: NodeAddr| {
        let status = statuses.iter().find(|status| status.address == node);
        let resources = status.and_then(|own| own.resources).unwrap_or_default();
        resources.memory_used_bytes <= resources.memory_bytes / 2
    };
    let mut launching = BTreeSet::from([first.node]);
    companions.retain(|own| launching.insert(own.node) || has_room(own.node));
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Starts the container unless it runs, waits until it is ready, and gives it traffic.
    Launch,
    Rename(Place),
    /// Waits for the end of its connections, and stops it.
    Retire,
    Remove,
}

pub type Step<'a> = (&'a Member, Action);

/// The containers of a service, and the state of the replacement that only the caller has.
#[derive(Debug, Clone, Copy)]
pub struct Situation<'a> {
    pub members: &'a [Member],
    /// The keys of the successors whose start a client has requested. Other successors start only if they are [complete](Member::is_complete).
    pub requested: &'a [&'a ContainerKey],
    /// The ids of the launched containers, with the reason if they have not become ready.
    pub verdicts: &'a BTreeMap<ContainerIdBuf, Result<(), String>>,
}

/// The containers that belong to one name, in ascending order of their generations.
struct Replica<'a> {
    members: Vec<&'a Member>,
}

impl<'a> Replica<'a> {
    /// Returns the latest container in a place.
    fn find(&self, place: Place) -> Option<&'a Member> {
        let mut members = self.members.iter().copied();
        members.rfind(|member| member.place == place)
    }

    /// Returns the container that takes over the name next.
    fn successor(&self) -> Option<&'a Member> {
        let (next, current) = (self.find(Place::Next)?, self.find(Place::Current));
        let is_earlier = |current: &Member| current.generation.number < next.generation.number;
        current.is_none_or(is_earlier).then_some(next)
    }

    /// Returns the step for a container that is ready.
    fn hand_over(&self, ready: &'a Member) -> Step<'a> {
        // If its engine has had no room to rename a predecessor, only its removal frees the name.
        let mut members = self.members.iter();
        let holder = members.find(|own| own.name == own.replica && own.id != ready.id);
        match (self.find(Place::Current), holder) {
            (Some(current), _) => (current, Action::Rename(Place::Old)),
            (None, Some(holder)) => discard(holder),
            (None, None) => (ready, Action::Rename(Place::Current)),
        }
    }
}

/// Returns the step that leads to the removal of a container, without a failed request.
fn discard(member: &Member) -> Step<'_> {
    match member.place {
        _ if !member.is_running => (member, Action::Remove),
        Place::Old | Place::Failed => (member, Action::Retire),
        _ => (member, Action::Rename(Place::Old)),
    }
}

/// Selects a step. Steps that need an unreachable node come last, so that they do not delay the
/// other replicas.
fn select<'a>(steps: impl Iterator<Item = Step<'a>>) -> Option<Step<'a>> {
    steps.min_by_key(|(member, action)| (member.is_lost, *action == Action::Retire))
}

impl<'a> Situation<'a> {
    /// Returns `None` if the service is settled, or waits for a client.
    pub fn next_step(&self) -> Option<Step<'a>> {
        let replicas = self.replicas();
        let failed = self.in_place(Place::Failed);
        match failed.map(|member| member.generation.number).max() {
            Some(generation) => self.roll_back(&replicas, generation),
            None => select(self.forward_steps(&replicas).into_iter()),
        }
    }

    /// Whether each container has the name of its replica, and no step is left.
    pub fn is_settled(&self) -> bool {
        self.members
            .iter()
            .all(|member| member.place == Place::Current)
            && self.next_step().is_none()
    }

    /// Returns the other containers that take the next step at the same time. A rollback has none. A deploy of Compose has some for removals, and if several starts are requested.
    ///
    /// The first replica of a version is launched alone, so that a broken version gets no further.
    pub fn companions(&self, (first, action): Step<'_>) -> Vec<&'a Member> {
        let is_peer = |other: &Member| other.generation.number == first.generation.number;
        let is_first_launch =
            action == Action::Launch && !self.in_place(Place::Current).any(is_peer);
        let is_rollback = action == Action::Rename(Place::Failed)
            || self.in_place(Place::Failed).next().is_some();
        let is_parallel = (first.is_from_api && first.workload != Workload::GroupMember)
            || self.requested.len() > 1
            || action == Action::Remove;
        if !is_parallel || is_first_launch || is_rollback {
            return Vec::new();
        }
        let mut counts = BTreeMap::from([(first.node, 1)]);
        let mut companions = Vec::new();
        for (other, own_action) in self.forward_steps(&self.replicas()) {
            let count = counts.entry(other.node).or_default();
            let is_alike = own_action == action && is_peer(other) && other.id != first.id;
            if is_alike && !other.is_lost && *count < MAX_STEPS_PER_NODE {
                *count += 1;
                companions.push(other);
            }
        }
        companions
    }

    /// Returns the ready successor on the same node that gets the name which a step frees.
    pub fn local_heir(&self, (member, action): Step<'_>) -> Option<&'a Member> {
        let is_rollback = self.in_place(Place::Failed).next().is_some();
        if action != Action::Rename(Place::Old) || member.place != Place::Current || is_rollback {
            return None;
        }
        let replicas = self.replicas();
        let replica = replicas
            .iter()
            .find(|replica| replica.members.contains(&member))?;
        let is_ready =
            |next: &&Member| next.node == member.node && self.verdict(next) == Some(true);
        // After a partition, a further container can have the name.
        let holders = replica
            .members
            .iter()
            .filter(|own| own.place == Place::Current);
        replica
            .successor()
            .filter(is_ready)
            .filter(|_| holders.count() == 1)
    }

    /// Whether a step launches this successor or gives it the name, or whether no step follows after that.
    pub fn is_handover(&self, successor: &Member, step: Option<Step<'_>>) -> bool {
        let is_ready = self.verdict(successor) == Some(true);
        match step {
            Some((member, Action::Launch)) => member.id == successor.id,
            Some((member, Action::Rename(Place::Current))) => is_ready && member.id == successor.id,
            Some((member, Action::Rename(Place::Old))) => is_ready && successor.succeeds(member),
            Some(_) => false,
            None => {
                is_ready
                    && self
                        .in_place(Place::Current)
                        .any(|own| own.id == successor.id)
            }
        }
    }

    /// Returns the keys of the new containers that must be watched before this step, because it ends the chance of their rollback.
    pub fn monitored(&self, step: Option<Step<'_>>) -> Vec<&'a ContainerKey> {
        let is_end = step.is_none_or(|(_, action)| action == Action::Remove)
            && self
                .in_place(Place::Next)
                .chain(self.in_place(Place::Failed))
                .next()
                .is_none();
        let is_new = |own: &&Member| {
            self.is_requested(own) || self.in_place(Place::Old).any(|old| own.succeeds(old))
        };
        let new = self.in_place(Place::Current).filter(is_new);
        let latest = new
            .map(|own| own.generation.number)
            .max()
            .filter(|_| is_end);
        let watched = self.in_place(Place::Current).filter(|own| {
            let Generation { number, order } = own.generation;
            own.is_monitored && Some(number) == latest && !order.is_move() && !order.is_on_data()
        });
        watched.map(|own| &*own.key).collect()
    }

    /// Whether a successor has started beside the single replica of its service, whose program has never run twice before.
    pub fn was_second_instance(&self, successor: &Member) -> bool {
        successor.generation.order == Order::Deploy
            && successor.has_started
            && self.replicas().len() == 1
    }

    fn replicas(&self) -> Vec<Replica<'a>> {
        let mut by_name = BTreeMap::<&ContainerName, Vec<&Member>>::new();
        let members = self.members.iter();
        for member in members.filter(|member| member.place != Place::Temporary) {
            by_name.entry(&member.replica).or_default().push(member);
        }
        Vec::from_iter(by_name.into_values().map(|mut all| {
            let rank = |member: &Member| (member.generation.number, self.is_requested(member));
            all.sort_by_key(|member| (rank(member), &member.id));
            Replica { members: all }
        }))
    }

    fn in_place(&self, place: Place) -> impl Iterator<Item = &'a Member> {
        let members = self.members.iter();
        members.filter(move |member| member.place == place)
    }

    fn is_requested(&self, member: &Member) -> bool {
        self.requested.contains(&&*member.key)
    }

    /// Whether a successor may start now.
    fn is_due(&self, successor: &Member) -> bool {
        let has = |place| {
            self.in_place(place)
                .any(|other| other.replica == successor.replica)
        };
        // Only a request for its start has taken the name from its predecessor.
        let has_begun =
            successor.generation.order.stops_first() && has(Place::Old) && !has(Place::Current);
        self.is_requested(successor)
            || ((successor.is_complete() || has_begun) && !successor.is_lost)
    }

    fn verdict(&self, member: &Member) -> Option<bool> {
        self.verdicts.get(&member.id).map(Result::is_ok)
    }

    /// Returns the steps that can be next, in any order, while no container has failed. The predecessors
    /// stay until all replicas have passed, so that a rollback can restore each of them.
    fn forward_steps(&self, replicas: &[Replica<'a>]) -> Vec<Step<'a>> {
        let broken = replicas.iter().filter_map(|replica| {
            let current = replica.find(Place::Current)?;
            let has_predecessor = |old: &&Member| old.place == Place::Old && current.succeeds(old);
            let is_on_trial =
                replica.successor().is_none() && replica.members.iter().any(has_predecessor);
            let has_failed_monitor = self.verdict(current) == Some(false)
                && self.monitored(None).contains(&&*current.key);
            ((current.is_broken && is_on_trial) || has_failed_monitor).then_some(current)
        });
        let successors = replicas.iter().filter_map(Replica::successor);
        let broken = broken.chain(successors.filter(|next| self.verdict(next) == Some(false)));
        let is_complete = replicas.iter().all(|replica| replica.successor().is_none());
        let old = || self.in_place(Place::Old).filter(|_| is_complete);
        let running = old().filter(|member| member.is_running && !member.is_lost);
        let by_priority = [
            Vec::from_iter(broken.map(|member| (member, Action::Rename(Place::Failed)))),
            Vec::from_iter(
                replicas
                    .iter()
                    .filter_map(|replica| self.make_room(replica)),
            ),
            Vec::from_iter(replicas.iter().filter_map(|replica| self.advance(replica))),
            Vec::from_iter(running.map(discard)),
            Vec::from_iter(old().map(discard)),
        ];
        let most_urgent = by_priority.into_iter().find(|steps| !steps.is_empty());
        most_urgent.unwrap_or_default()
    }

    /// Returns the step that stops the predecessor of a successor which must not run beside it.
    fn make_room(&self, replica: &Replica<'a>) -> Option<Step<'a>> {
        replica.successor().filter(|next| {
            next.generation.order.stops_first() && self.is_due(next) && self.verdict(next).is_none()
        })?;
        match replica.find(Place::Current) {
            Some(current) => Some((current, Action::Rename(Place::Old))),
            None => replica
                .find(Place::Old)
                .filter(|old| old.is_running)
                .map(discard),
        }
    }

    fn advance(&self, replica: &Replica<'a>) -> Option<Step<'a>> {
        let (successor, current) = (replica.successor(), replica.find(Place::Current));
        let mut next = (replica.members.iter()).filter(|next| next.place == Place::Next);
        if let Some(superseded) = next.find(|member| Some(**member) != successor) {
            // If the successor of a move is lost, another node can have given up the move and be
            // restoring this container. It must then not be discarded.
            let is_lost_move =
                successor.is_some_and(|next| next.is_lost && next.generation.order.is_move());
            return (!is_lost_move).then(|| discard(superseded));
        }
        let Some(successor) = successor else {
            let abandoned = replica.find(Place::Old).filter(|_| current.is_none());
            return abandoned.map(|old| (old, Action::Rename(Place::Current)));
        };
        let is_due = self.is_due(successor);
        match self.verdict(successor) {
            None if successor.generation.order == Order::MoveStopped && is_due => {
                Some(replica.hand_over(successor))
            }
            Some(true) => Some(replica.hand_over(successor)),
            None if !is_due && (successor.is_lost || !successor.has_started) => None,
            None if is_due || successor.is_running => {
                // An interrupted deploy can have left an old container. It is discarded first,
                // because it can have the successor's address.
                let earlier = replica.find(Place::Old).filter(|_| current.is_some());
                Some(earlier.map_or((successor, Action::Launch), discard))
            }
            _ => Some((successor, Action::Rename(Place::Failed))),
        }
    }

    /// Returns the next step of a rollback. The failed container is removed last, because its name
    /// records the decision to roll back.
    fn roll_back(&self, replicas: &[Replica<'a>], generation: u64) -> Option<Step<'a>> {
        let restore = |replica| self.restore(replica, generation);
        let restorations = replicas.iter().filter_map(restore);
        let surplus = self.members.iter().filter(|member| match member.place {
            Place::Old => true,
            Place::Next => member.generation.number <= generation,
            Place::Current => {
                member.generation.number == generation
                    && member.generation.order == Order::DeployAdded
            }
            Place::Temporary | Place::Failed => false,
        });
        let failed = || self.in_place(Place::Failed);
        let mut running = failed().filter(|member| member.is_running);
        let exclusive = running.find(|member| member.generation.order.stops_first());
        // The predecessors of a deploy that stops first can return only after all its containers have stopped.
        let condemned = self.members.iter().find(|member| {
            let Generation { number, order } = member.generation;
            let is_enlisted = [Place::Next, Place::Current].contains(&member.place);
            is_enlisted && number == generation && order.stops_first() && !order.is_move()
        });
        (condemned.map(|member| (member, Action::Rename(Place::Failed))))
            .or_else(|| exclusive.map(discard))
            .or_else(|| select(restorations))
            .or_else(|| select(surplus.map(discard)))
            .or_else(|| select(failed().map(discard)))
    }

    /// Returns the step that gives the name back to the predecessor of a failed generation.
    fn restore(&self, replica: &Replica<'a>, generation: u64) -> Option<Step<'a>> {
        let current = replica.find(Place::Current);
        let is_on_shared_data = self
            .in_place(Place::Failed)
            .any(|failed| failed.generation.order == Order::DeployOnSharedData);
        if current
            .is_some_and(|current| current.generation.number != generation || is_on_shared_data)
        {
            return None;
        }
        let is_earlier =
            |other: &&&Member| other.generation.number < generation && other.place != Place::Failed;
        let earlier = *replica.members.iter().rfind(is_earlier)?;
        let should_run = !is_on_shared_data
            && current.is_none_or(|current| current.is_running || current.is_broken);
        match (earlier.place, self.verdict(earlier)) {
            // The predecessor has not become ready, but the later version is serving, so the later
            // version keeps the name.
            (_, Some(false)) if current.is_some() => None,
            (Place::Old, None) if earlier.is_running => Some((earlier, Action::Retire)),
            (Place::Old, None) => Some((earlier, Action::Rename(Place::Next))),
            (_, None) if should_run => Some((earlier, Action::Launch)),
            _ => Some(replica.hand_over(earlier)),
        }
    }
}

#[cfg(test)]
mod tests;
