//! State of the simulated underlay: connections between hosts, their delay and packet loss.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use arpanet_core::random::SeededRng;

/// Index of a host in the simulation.
pub(super) type HostIndex = usize;

/// Time after which a lost message is sent again.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of retransmissions of a message.
const MAX_RETRANSMITS: u32 = 50;

fn pair(a: HostIndex, b: HostIndex) -> (HostIndex, HostIndex) {
    (a.min(b), a.max(b))
}

#[derive(Debug)]
pub(super) struct UnderlayState {
    delay: Duration,
    loss: f64,
    delays: BTreeMap<(HostIndex, HostIndex), Duration>,
    losses: BTreeMap<(HostIndex, HostIndex), f64>,
    cut: BTreeSet<HostIndex>,
    cut_pairs: BTreeSet<(HostIndex, HostIndex)>,
    healed: BTreeMap<HostIndex, Instant>,
    healed_pairs: BTreeMap<(HostIndex, HostIndex), Instant>,
}

impl UnderlayState {
    pub(super) const fn new() -> Self {
        Self {
            delay: Duration::from_millis(1),
            loss: 0.0,
            delays: BTreeMap::new(),
            losses: BTreeMap::new(),
            cut: BTreeSet::new(),
            cut_pairs: BTreeSet::new(),
            healed: BTreeMap::new(),
            healed_pairs: BTreeMap::new(),
        }
    }

    pub(super) fn cut(&mut self, host: HostIndex) {
        self.cut.insert(host);
    }

    pub(super) fn heal(&mut self, host: HostIndex, now: Instant) {
        if self.cut.remove(&host) {
            self.healed.insert(host, now);
        }
        let healed = self
            .cut_pairs
            .extract_if(.., |(a, b)| *a == host || *b == host);
        self.healed_pairs.extend(healed.map(|pair| (pair, now)));
    }

    pub(super) fn cut_between(&mut self, a: HostIndex, b: HostIndex) {
        self.cut_pairs.insert(pair(a, b));
    }

    pub(super) fn heal_between(&mut self, a: HostIndex, b: HostIndex, now: Instant) {
        if self.cut_pairs.remove(&pair(a, b)) {
            self.healed_pairs.insert(pair(a, b), now);
        }
    }

    pub(super) fn set_delay(&mut self, delay: Duration) {
        self.delay = delay;
        self.delays.clear();
    }

    pub(super) fn set_delay_between(&mut self, a: HostIndex, b: HostIndex, delay: Duration) {
        self.delays.insert(pair(a, b), delay);
    }

    pub(super) fn set_loss(&mut self, loss: f64) {
        self.loss = loss.clamp(0.0, 1.0);
        self.losses.clear();
    }

    pub(super) fn set_loss_between(&mut self, a: HostIndex, b: HostIndex, loss: f64) {
        self.losses.insert(pair(a, b), loss.clamp(0.0, 1.0));
    }

    /// Whether no host is disconnected.
    pub(super) fn is_intact(&self) -> bool {
        self.cut.is_empty() && self.cut_pairs.is_empty()
    }

    /// Whether two hosts are connected directly, regardless of their power.
    pub(super) fn is_linked(&self, a: HostIndex, b: HostIndex) -> bool {
        a == b
            || (!self.cut.contains(&a)
                && !self.cut.contains(&b)
                && !self.cut_pairs.contains(&pair(a, b)))
    }

    /// Returns the time at which the link was last restored, or `None` if it was never cut.
    pub(super) fn healed_at(&self, a: HostIndex, b: HostIndex) -> Option<Instant> {
        [
            self.healed.get(&a),
            self.healed.get(&b),
            self.healed_pairs.get(&pair(a, b)),
        ]
        .into_iter()
        .flatten()
        .max()
        .copied()
    }

    pub(super) fn delay(&self, a: HostIndex, b: HostIndex) -> Duration {
        if a == b {
            return Duration::ZERO;
        }
        self.delays.get(&pair(a, b)).copied().unwrap_or(self.delay)
    }

    fn loss(&self, a: HostIndex, b: HostIndex) -> f64 {
        if a == b {
            return 0.0;
        }
        self.losses.get(&pair(a, b)).copied().unwrap_or(self.loss)
    }

    /// Decides randomly whether a packet is lost.
    pub(super) fn drops_packet(&self, a: HostIndex, b: HostIndex, random: &mut SeededRng) -> bool {
        random.chance(self.loss(a, b))
    }

    /// Returns the delivery time of a message, including random retransmissions.
    pub(super) fn delivery_time(
        &self,
        a: HostIndex,
        b: HostIndex,
        random: &mut SeededRng,
    ) -> Duration {
        let mut time = self.delay(a, b);
        for _ in 0..MAX_RETRANSMITS {
            if !self.drops_packet(a, b, random) {
                break;
            }
            time += RETRANSMIT_INTERVAL;
        }
        time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cuts_and_heals_links() {
        let mut network = UnderlayState::new();
        network.cut(1);
        network.cut_between(2, 3);
        assert!(network.is_linked(1, 1) && !network.is_linked(0, 1) && !network.is_linked(3, 2));
        assert!(network.is_linked(0, 2));
        network.heal(1, Instant::now());
        network.heal(3, Instant::now());
        assert!(network.is_intact() && network.is_linked(2, 3));
        assert_eq!(network.healed_at(2, 3), Some(Instant::now()));
        assert_eq!(network.healed_at(0, 2), None);
    }

    #[test]
    fn packet_loss_delays_delivery() {
        let mut network = UnderlayState::new();
        let mut random = SeededRng::new(1);
        network.set_loss(0.5);
        let slow = (0..1_000)
            .filter(|_| network.delivery_time(0, 1, &mut random) > network.delay(0, 1))
            .count();
        assert!((400..600).contains(&slow), "{slow}");
        assert_eq!(network.delivery_time(0, 0, &mut random), Duration::ZERO);
    }
}
