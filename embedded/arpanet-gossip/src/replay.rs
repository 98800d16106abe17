//! A sliding window over the counters of one link (RFC 4303, section 3.4.3).

const WINDOW_SIZE: u64 = 1_024;

/// Remembers the highest counter and which of the 1,023 before it were received.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReplayWindow {
    highest: u64,
    seen: [u64; (WINDOW_SIZE / 64) as usize],
}

impl ReplayWindow {
    /// Whether this counter is new. A second call with the same counter returns `false`. Counters start at 1.
    pub(crate) fn accept(&mut self, number: u64) -> bool {
        if number == 0 || self.highest.saturating_sub(number) >= WINDOW_SIZE {
            return false;
        }
        if number > self.highest {
            if number - self.highest >= WINDOW_SIZE {
                self.seen = [0; (WINDOW_SIZE / 64) as usize];
            } else {
                for passed in self.highest + 1..=number {
                    let (word, bit) = Self::bit_position(passed);
                    self.seen[word] &= !bit;
                }
            }
            self.highest = number;
        }
        let (word, bit) = Self::bit_position(number);
        let is_new = self.seen[word] & bit == 0;
        self.seen[word] |= bit;
        is_new
    }

    const fn bit_position(number: u64) -> (usize, u64) {
        let slot = number % WINDOW_SIZE;
        ((slot / 64) as usize, 1 << (slot % 64))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn accepts_each_counter_once(numbers in prop::collection::vec(1..3_000u64, 1..200)) {
            let mut window = ReplayWindow::default();
            let mut seen = std::collections::BTreeSet::new();
            for number in numbers {
                let newest = seen.last().copied().unwrap_or(0);
                let expected = number + WINDOW_SIZE > newest && seen.insert(number);
                prop_assert_eq!(window.accept(number), expected, "{}", number);
            }
        }
    }

    #[test]
    fn accepts_the_highest_counters() {
        let mut window = ReplayWindow::default();
        assert!(window.accept(u64::MAX));
        assert!(!window.accept(u64::MAX));
        assert!(window.accept(u64::MAX - 1));
        assert!(!window.accept(1));
    }
}
