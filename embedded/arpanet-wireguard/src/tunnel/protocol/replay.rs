//! Detection of replayed packets (RFC 6479).

const WORD_BITS: u64 = 64;
const WORD_COUNT: u64 = 128;
/// Maximum delay of a packet, in packets. One word is subtracted, because the latest is only partly filled.
const WINDOW_SIZE: u64 = (WORD_COUNT - 1) * WORD_BITS;

/// The received counters among the last 8,128.
#[derive(Debug)]
pub(super) struct ReplayFilter {
    /// The highest received counter plus one.
    next_counter: u64,
    seen: [u64; WORD_COUNT as usize],
}

impl Default for ReplayFilter {
    fn default() -> Self {
        Self {
            next_counter: 0,
            seen: [0; WORD_COUNT as usize],
        }
    }
}

impl ReplayFilter {
    /// Creates a filter that rejects all counters below this one.
    pub(super) fn starting_at(next_counter: u64) -> Self {
        let mut filter = Self::default();
        if let Some(last) = next_counter.checked_sub(1) {
            filter.next_counter = next_counter;
            filter.seen.fill(u64::MAX);
            filter.seen[(last / WORD_BITS % WORD_COUNT) as usize] >>=
                WORD_BITS - 1 - last % WORD_BITS;
        }
        filter
    }

    /// Returns the highest received counter plus one.
    pub(super) const fn next_counter(&self) -> u64 {
        self.next_counter
    }

    /// Records a counter. Returns `false` if it was received before or is too old. The packet must have been authenticated.
    pub(super) fn accept(&mut self, counter: u64) -> bool {
        if counter >= self.next_counter {
            // Clears the words between the last counter and this one, at most all of them.
            let (last_word, current_word) = (
                self.next_counter.saturating_sub(1) / WORD_BITS,
                counter / WORD_BITS,
            );
            for word in (last_word + 1..=current_word).take(WORD_COUNT as usize) {
                self.seen[(word % WORD_COUNT) as usize] = 0;
            }
            self.next_counter = counter + 1;
        } else if self.next_counter - counter > WINDOW_SIZE {
            return false;
        }
        let word = &mut self.seen[(counter / WORD_BITS % WORD_COUNT) as usize];
        let bit = 1 << (counter % WORD_BITS);
        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn accepts_late_packets_within_the_window() {
        let mut window = ReplayFilter::default();
        assert!(window.accept(WINDOW_SIZE + 9));
        assert!(window.accept(10));
        assert!(!window.accept(9));
        assert!(!window.accept(10));
        assert!(window.accept(u64::MAX - 1));
        assert!(!window.accept(WINDOW_SIZE + 10));
    }

    #[test]
    fn continues_after_a_counter() {
        for next in [0, 1, 63, 64, 65, 3 * WINDOW_SIZE] {
            let mut window = ReplayFilter::starting_at(next);
            assert!(window.accept(next + 100));
            assert!((0..next).all(|counter| !window.accept(counter)), "{next}");
            assert!(
                (next..next + 100).all(|counter| window.accept(counter)),
                "{next}"
            );
        }
    }

    proptest! {
        #[test]
        fn accepts_each_counter_once(
            steps in prop::collection::vec((0_u64..3 * WINDOW_SIZE, 0_u64..2 * WINDOW_SIZE), 1..400),
        ) {
            let (mut window, mut seen, mut highest) = (ReplayFilter::default(), HashSet::new(), 0);
            let mut base = 0_u64;
            for (forward, backward) in steps {
                // Mostly small steps, with some large ones.
                base += if forward % 7 == 0 { forward } else { forward % 5 };
                let counter = base.saturating_sub(if backward % 3 == 0 { backward } else { backward % 70 });
                let is_in_window = seen.is_empty() || counter + WINDOW_SIZE > highest;
                let expected = is_in_window && !seen.contains(&counter);
                prop_assert_eq!(window.accept(counter), expected, "{} after {}", counter, highest);
                if expected {
                    seen.insert(counter);
                    highest = highest.max(counter);
                }
            }
        }
    }
}
