//! Chooses the relay for one peer, without I/O.
//!
//! Only packets for the peer cause probes, so an idle pair costs nothing. A relay stays while the peer answers through it. Otherwise, a few
//! members get probes at a time, and the first one with a reply wins.

use std::time::{Duration, Instant};

use arpanet_core::NodeAddr;

/// The time without any frame from the peer after which the relay gets probes.
const SILENCE: Duration = Duration::from_millis(200);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// The unanswered rounds of probes after which other members get them too, and after which the relay is given up.
const SEARCH_ROUNDS: usize = 3;
const MAX_ROUNDS: usize = 30;
/// The interval between the further rounds.
const SLOW_INTERVAL: Duration = Duration::from_millis(500);
const PROBES_PER_ROUND: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Route {
    pub(super) relay: Option<NodeAddr>,
    /// The same, also after that relay was given up.
    pub(super) last_relay: Option<NodeAddr>,
    /// `None` if the peer has answered since the last packet for it.
    next_probe: Option<Instant>,
    unanswered_rounds: usize,
}

impl Route {
    /// Notes a packet for the peer, and returns the members that must get a probe. `candidates` returns tiers of members, the best first.
    pub(super) fn note_packet(
        &mut self,
        now: Instant,
        candidates: impl FnOnce() -> Vec<Vec<NodeAddr>>,
    ) -> Vec<NodeAddr> {
        let first_probe = if self.relay.is_some() {
            now + SILENCE
        } else {
            now
        };
        if now < *self.next_probe.get_or_insert(first_probe) {
            return Vec::new();
        }
        let round = self.unanswered_rounds;
        self.unanswered_rounds += 1;
        self.relay = self.relay.filter(|_| round < MAX_ROUNDS);
        self.next_probe = Some(
            now + if round < MAX_ROUNDS {
                PROBE_INTERVAL
            } else {
                SLOW_INTERVAL
            },
        );
        let mut probed = Vec::from_iter(self.relay);
        if self.is_searching() {
            let tiers = candidates();
            let groups =
                Vec::from_iter(tiers.iter().flat_map(|tier| tier.chunks(PROBES_PER_ROUND)));
            let turn = round.saturating_sub(if self.relay.is_some() {
                SEARCH_ROUNDS
            } else {
                0
            });
            let group = groups
                .get(turn % groups.len().max(1))
                .copied()
                .unwrap_or_default();
            probed.extend(group.iter().filter(|node| Some(**node) != self.relay));
        }
        probed
    }

    /// Notes a frame from the peer.
    pub(super) fn note_frame(&mut self, relay: NodeAddr) {
        if self.relay == Some(relay) || self.is_searching() {
            *self = Self {
                relay: Some(relay),
                last_relay: Some(relay),
                ..Self::default()
            };
        }
    }

    fn is_searching(&self) -> bool {
        self.relay.is_none() || self.unanswered_rounds > SEARCH_ROUNDS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_a_relay_that_answers_and_tries_all_others_if_it_does_not() {
        let node = |index| NodeAddr::from_index(index).unwrap();
        let (start, mut route) = (Instant::now(), Route::default());
        let send = |route: &mut Route, millis: u64| {
            let tiers = || vec![vec![node(1)], Vec::from_iter((2..=5).map(node))];
            let probed = route.note_packet(start + Duration::from_millis(millis), tiers);
            Vec::from_iter(probed.into_iter().map(NodeAddr::index))
        };
        assert_eq!(
            [0, 50, 100, 200].map(|time| send(&mut route, time)),
            [vec![1], vec![], vec![2, 3, 4], vec![5]]
        );
        route.note_frame(node(3));
        route.note_frame(node(5));
        assert_eq!(route.relay, Some(node(3)));
        // A single packet without a response proves nothing, however long ago.
        assert_eq!(
            [1_000, 60_000].map(|time| send(&mut route, time)),
            [vec![], vec![3]]
        );
        assert_eq!(
            [60_100, 60_200, 60_300].map(|time| send(&mut route, time)),
            [vec![3], vec![3], vec![3, 1]]
        );
        route.note_frame(node(1));
        assert_eq!(route.relay, Some(node(1)));
    }
}
