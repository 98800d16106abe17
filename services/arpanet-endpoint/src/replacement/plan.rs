//! Decides the next step in the replacement of a service's containers. Without I/O.
//!
//! A step follows from the names and states of the containers. So any node can continue after an interruption at any point.

use std::collections::BTreeMap;

use super::member::{Member, Order, Place};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Starts the container unless it runs, waits until it is ready, and gives it traffic.
    Launch,
    Rename(Place),
    /// Waits for the end of its connections, and stops it.
    Retire,
    Remove,
}

pub(super) type Step<'a> = (&'a Member, Action);

/// A service, and what the caller knows beyond its containers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Situation<'a> {
    pub(super) members: &'a [Member],
    /// The key of the successor whose start a client has requested. Others may lack their secrets, or wait for a migration.
    pub(super) requested: Option<&'a str>,
    /// The ids of the launched containers, with the reason if they have not become ready.
    pub(super) verdicts: &'a BTreeMap<String, Result<(), String>>,
}

/// The containers that belong to one name, from the lowest generation.
struct Replica<'a>(Vec<&'a Member>);

impl<'a> Replica<'a> {
    /// Returns the latest container in a place.
    fn find(&self, place: Place) -> Option<&'a Member> {
        self.0.iter().rfind(|it| it.place == place).copied()
    }

    /// Returns the container that takes over the name next.
    fn successor(&self) -> Option<&'a Member> {
        let (next, current) = (self.find(Place::Next)?, self.find(Place::Current));
        let is_later = |it: &Member| it.generation.number < next.generation.number;
        current.is_none_or(is_later).then_some(next)
    }

    /// Returns the step for a container that is ready.
    fn hand_over(&self, ready: &'a Member) -> Step<'a> {
        match self.find(Place::Current) {
            Some(current) => (current, Action::Rename(Place::Old)),
            None => (ready, Action::Rename(Place::Current)),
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

/// Selects a step. One that needs an unreachable node must not delay the other replicas.
fn select<'a>(steps: impl Iterator<Item = Step<'a>>) -> Option<Step<'a>> {
    steps.min_by_key(|(member, action)| (member.is_lost, *action == Action::Retire))
}

impl<'a> Situation<'a> {
    /// Returns `None` if the service is settled, or waits for a client.
    pub(super) fn next_step(&self) -> Option<Step<'a>> {
        let mut by_name = BTreeMap::<&str, Vec<&Member>>::new();
        for member in self
            .members
            .iter()
            .filter(|it| it.place != Place::Temporary)
        {
            by_name.entry(&member.replica).or_default().push(member);
        }
        let replicas = Vec::from_iter(by_name.into_values().map(|mut all| {
            all.sort_by_key(|it| (it.generation.number, self.is_requested(it), &it.id));
            Replica(all)
        }));
        let failed = self.members.iter().filter(|it| it.place == Place::Failed);
        match failed.map(|it| it.generation.number).max() {
            Some(generation) => self.roll_back(&replicas, generation),
            None => self.roll_forward(&replicas),
        }
    }

    fn is_requested(&self, member: &Member) -> bool {
        self.requested == Some(&member.key)
    }

    fn verdict(&self, member: &Member) -> Option<bool> {
        self.verdicts.get(&member.id).map(Result::is_ok)
    }

    /// The predecessors stay until all replicas have passed, so that each can return.
    fn roll_forward(&self, replicas: &[Replica<'a>]) -> Option<Step<'a>> {
        let broken = replicas.iter().filter_map(|replica| {
            let is_on_trial = replica.successor().is_none() && replica.find(Place::Old).is_some();
            (replica.find(Place::Current)).filter(|it| it.is_broken && is_on_trial)
        });
        if let Some(step) = select(broken.map(|it| (it, Action::Rename(Place::Failed)))) {
            return Some(step);
        }
        select(replicas.iter().filter_map(|it| self.advance(it))).or_else(|| {
            let is_complete = replicas.iter().all(|it| it.successor().is_none());
            let old = self.members.iter().filter(|it| it.place == Place::Old);
            let old = Vec::from_iter(old.filter(|_| is_complete));
            let running = old.iter().filter(|it| it.is_running && !it.is_lost);
            select(running.map(|it| discard(it))).or_else(|| select(old.into_iter().map(discard)))
        })
    }

    fn advance(&self, replica: &Replica<'a>) -> Option<Step<'a>> {
        let (successor, current) = (replica.successor(), replica.find(Place::Current));
        let mut next = replica.0.iter().filter(|it| it.place == Place::Next);
        if let Some(superseded) = next.find(|it| Some(**it) != successor) {
            // Another node can be restoring it, because it has given up the move.
            let is_lost_move =
                successor.is_some_and(|it| it.is_lost && it.generation.order.is_move());
            return (!is_lost_move).then(|| discard(superseded));
        }
        let Some(successor) = successor else {
            let abandoned = replica.find(Place::Old).filter(|_| current.is_none());
            return abandoned.map(|it| (it, Action::Rename(Place::Current)));
        };
        let order = successor.generation.order;
        let is_requested = self.is_requested(successor) || (order.is_move() && !successor.is_lost);
        match self.verdict(successor) {
            None if order == Order::MoveStopped && is_requested => {
                Some(replica.hand_over(successor))
            }
            None if order == Order::MoveStopFirst && is_requested => {
                let running = replica.find(Place::Old).filter(|it| it.is_running);
                Some(match current {
                    Some(current) => (current, Action::Rename(Place::Old)),
                    None => running.map_or((successor, Action::Launch), discard),
                })
            }
            Some(true) => Some(replica.hand_over(successor)),
            None if !is_requested && (successor.is_lost || !successor.has_started) => None,
            None if is_requested || successor.is_running => {
                // An interrupted deploy has left it, and it can have the successor's address.
                let earlier = replica.find(Place::Old).filter(|_| current.is_some());
                Some(earlier.map_or((successor, Action::Launch), discard))
            }
            _ => Some((successor, Action::Rename(Place::Failed))),
        }
    }

    /// The failed container goes last, because its name records the decision.
    fn roll_back(&self, replicas: &[Replica<'a>], generation: u64) -> Option<Step<'a>> {
        let restorations = replicas
            .iter()
            .filter_map(|it| self.restore(it, generation));
        let surplus = self.members.iter().filter(|it| match it.place {
            Place::Old => true,
            Place::Next => it.generation.number <= generation,
            Place::Current => {
                it.generation.number == generation && it.generation.order == Order::DeployAdded
            }
            Place::Temporary | Place::Failed => false,
        });
        let failed = self.members.iter().filter(|it| it.place == Place::Failed);
        let mut running = failed.clone().filter(|it| it.is_running);
        let exclusive = running.find(|it| it.generation.order == Order::MoveStopFirst);
        (exclusive.map(discard))
            .or_else(|| select(restorations))
            .or_else(|| select(surplus.map(discard)))
            .or_else(|| select(failed.map(discard)))
    }

    /// Returns the step that gives the name back to the predecessor of a failed generation.
    fn restore(&self, replica: &Replica<'a>, generation: u64) -> Option<Step<'a>> {
        let current = replica.find(Place::Current);
        if current.is_some_and(|it| it.generation.number != generation) {
            return None;
        }
        let is_earlier =
            |it: &&&Member| it.generation.number < generation && it.place != Place::Failed;
        let earlier = *replica.0.iter().rfind(is_earlier)?;
        let should_run = current.is_none_or(|it| it.is_running || it.is_broken);
        match (earlier.place, self.verdict(earlier)) {
            // The later version serves, unlike this one.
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
