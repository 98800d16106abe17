//! Limits password guesses. [`GuessLimiter`] decides without I/O or a clock of its own, and [`GuessQueue`] runs it.
//!
//! A limit on connections would let attackers lock out others. So the limit is on answers: the server answers whether a
//! proof is correct only when its turn has come. An unanswered proof reveals nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use arpanet_util::dual_stack::rate_limit_key;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// Wrong guesses of a source within [`WINDOW`]. Further ones are rejected.
const MAX_PER_SOURCE: usize = 5;
const WINDOW: Duration = Duration::from_secs(60);
/// Wrong guesses of all sources that are answered without delay. With one more per [`INTERVAL`], at most 100 are
/// answered in any minute.
const BURST: u32 = 40;
/// Interval between answers after [`BURST`] wrong guesses.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of sources with stored guesses. At 100 guesses per minute, a source is displaced after 40 minutes.
const MAX_SOURCES: usize = 4096;
/// Maximum time of a proof in the queue. Joining nodes give up after 9 s.
const MAX_WAIT: Duration = Duration::from_secs(6);

/// Decision about a proof in the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GuessDecision {
    /// Answer the proof, and count it if it is wrong.
    Answer,
    /// Reject the proof. The source's next proof is accepted after this time.
    Reject(Duration),
    /// Decide again after this time, or when another proof has left the queue.
    Wait(Duration),
}

/// Counts wrong guesses and orders the proofs in the queue.
#[derive(Debug, Default)]
struct GuessLimiter {
    /// Last wrong guesses of each source, in chronological order.
    wrong_guesses: HashMap<IpAddr, VecDeque<Instant>>,
    /// Time at which all wrong guesses so far are covered at one per [`INTERVAL`] (the theoretical arrival time of
    /// GCRA).
    theoretical_arrival: Option<Instant>,
    /// Sources of the proofs in the queue, in the order of their arrival.
    waiting: BTreeMap<u64, IpAddr>,
    next_id: u64,
}

impl GuessLimiter {
    fn enqueue(&mut self, source: IpAddr) -> u64 {
        self.next_id += 1;
        self.waiting.insert(self.next_id, source);
        self.next_id
    }

    /// Decides about a proof in the queue. A correct proof must wait like a wrong one, or the delay would reveal the
    /// result.
    fn decide(&mut self, id: u64, is_correct: bool, now: Instant) -> GuessDecision {
        let Some(source) = self.waiting.get(&id).copied() else {
            return GuessDecision::Reject(INTERVAL);
        };
        if let Some(wait) = self.blocked_for(source, now) {
            return GuessDecision::Reject(wait);
        }
        let allowance = INTERVAL * (BURST - 1);
        let wait = self.theoretical_arrival.map_or(Duration::ZERO, |end| {
            end.saturating_duration_since(now + allowance)
        });
        if !wait.is_zero() {
            return GuessDecision::Wait(wait);
        }
        if self.next_proof() != Some(id) {
            return GuessDecision::Wait(INTERVAL);
        }
        if !is_correct {
            self.record_wrong_guess(source, now);
        }
        GuessDecision::Answer
    }

    /// Returns the next proof: that of the source with the oldest last wrong guess, or without any.
    ///
    /// So an attacker's address delays a correct proof once, by one [`INTERVAL`]. Among equals, the newest proof is
    /// first, so that proofs in advance bring no advantage.
    fn next_proof(&self) -> Option<u64> {
        let last_wrong = |source| {
            self.wrong_guesses
                .get(source)
                .and_then(|guesses| guesses.back())
        };
        self.waiting
            .iter()
            .min_by_key(|(id, source)| (last_wrong(source), Reverse(**id)))
            .map(|(id, _)| *id)
    }

    fn blocked_for(&self, source: IpAddr, now: Instant) -> Option<Duration> {
        let guesses = self.wrong_guesses.get(&source)?;
        let oldest = guesses.len().checked_sub(MAX_PER_SOURCE)?;
        let end = *guesses.get(oldest)? + WINDOW;
        (end > now).then(|| end.duration_since(now))
    }

    fn record_wrong_guess(&mut self, source: IpAddr, now: Instant) {
        self.theoretical_arrival =
            Some(self.theoretical_arrival.map_or(now, |end| end.max(now)) + INTERVAL);
        if self.wrong_guesses.len() >= MAX_SOURCES && !self.wrong_guesses.contains_key(&source) {
            let oldest = self
                .wrong_guesses
                .iter()
                .min_by_key(|(_, guesses)| guesses.back());
            if let Some(oldest) = oldest.map(|(source, _)| *source) {
                self.wrong_guesses.remove(&oldest);
            }
        }
        let guesses = self.wrong_guesses.entry(source).or_default();
        guesses.push_back(now);
        if guesses.len() > MAX_PER_SOURCE {
            guesses.pop_front();
        }
    }
}

/// Proofs that wait for an answer.
#[derive(Debug, Default)]
pub(crate) struct GuessQueue {
    limiter: Mutex<GuessLimiter>,
    changed: Notify,
}

impl GuessQueue {
    /// Waits until a proof may be answered, and counts it if it is wrong. A cancelled call counts nothing.
    ///
    /// # Errors
    /// The time before the next attempt, if the source has too many wrong guesses or the queue is too long.
    pub(crate) async fn wait_for_turn(
        &self,
        source: IpAddr,
        is_correct: bool,
    ) -> Result<(), Duration> {
        let id = self.limiter.lock().enqueue(rate_limit_key(source));
        let waiting = WaitingProof { queue: self, id };
        let decision = async {
            loop {
                // Subscribe before the decision, so that no later change is missed.
                let changed = self.changed.notified();
                let decision = self
                    .limiter
                    .lock()
                    .decide(waiting.id, is_correct, Instant::now());
                match decision {
                    GuessDecision::Answer => return Ok(()),
                    GuessDecision::Reject(wait) => return Err(wait),
                    GuessDecision::Wait(wait) => tokio::select! {
                        () = sleep(wait) => {}
                        () = changed => {}
                    },
                }
            }
        };
        timeout(MAX_WAIT, decision).await.unwrap_or(Err(INTERVAL))
    }
}

/// Removes the proof from the queue when dropped.
struct WaitingProof<'a> {
    queue: &'a GuessQueue,
    id: u64,
}

impl Drop for WaitingProof<'_> {
    fn drop(&mut self) {
        self.queue.limiter.lock().waiting.remove(&self.id);
        self.queue.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::task::JoinSet;

    use super::GuessDecision::{Answer, Reject};
    use super::*;

    fn source(number: u32) -> IpAddr {
        IpAddr::from((0x0a00_0000 + number).to_be_bytes())
    }

    /// Enqueues a proof, decides about it once, and removes it.
    fn guess(
        limiter: &mut GuessLimiter,
        source: IpAddr,
        is_correct: bool,
        now: Instant,
    ) -> GuessDecision {
        let id = limiter.enqueue(source);
        let decision = limiter.decide(id, is_correct, now);
        limiter.waiting.remove(&id);
        decision
    }

    #[test]
    fn rejects_a_source_after_five_wrong_guesses_in_a_minute() {
        let mut limiter = GuessLimiter::default();
        let start = Instant::now();
        for second in 0..5 {
            let now = start + Duration::from_secs(second);
            assert_eq!(guess(&mut limiter, source(1), false, now), Answer);
        }
        let now = start + Duration::from_secs(20);
        let rejected = Reject(Duration::from_secs(40));
        assert_eq!(guess(&mut limiter, source(1), false, now), rejected);
        assert_eq!(guess(&mut limiter, source(1), true, now), rejected);
        assert_eq!(guess(&mut limiter, source(2), false, now), Answer);
        let later = start + WINDOW;
        assert_eq!(guess(&mut limiter, source(1), false, later), Answer);
        let rejected = Reject(Duration::from_secs(1));
        assert_eq!(guess(&mut limiter, source(1), false, later), rejected);
    }

    #[test]
    fn does_not_count_correct_proofs() {
        let mut limiter = GuessLimiter::default();
        let now = Instant::now();
        for _ in 0..1000 {
            assert_eq!(guess(&mut limiter, source(1), true, now), Answer);
        }
    }

    #[test]
    fn answers_at_most_a_hundred_wrong_guesses_in_any_minute() {
        let mut limiter = GuessLimiter::default();
        let start = Instant::now();
        let mut answered: VecDeque<Duration> = VecDeque::new();
        let mut max_answered = 0;
        // Guess twice per second from new addresses, with a break in which the burst is replenished.
        for half_second in (0..1_000).chain(1_200..20_000) {
            let at = Duration::from_millis(500) * half_second;
            if guess(&mut limiter, source(half_second), false, start + at) == Answer {
                answered.push_back(at);
            }
            while answered.front().is_some_and(|first| *first + WINDOW <= at) {
                answered.pop_front();
            }
            max_answered = max_answered.max(answered.len());
        }
        assert!((95..=100).contains(&max_answered), "{max_answered}");
        assert_eq!(limiter.wrong_guesses.len(), MAX_SOURCES);
    }

    #[test]
    fn treats_an_ipv6_64_as_one_source() {
        let [first, same_network, other_network] = [
            [0x2001, 0xdb8, 0, 1, 0, 0, 0, 1],
            [0x2001, 0xdb8, 0, 1, 9, 9, 9, 9],
            [0x2001, 0xdb8, 0, 2, 0, 0, 0, 1],
        ]
        .map(|ip| rate_limit_key(IpAddr::from(ip)));
        assert!(first == same_network && first != other_network);
    }

    #[tokio::test(start_paused = true)]
    async fn correct_proofs_wait_at_most_a_second_during_an_attack() {
        let queue = Arc::new(GuessQueue::default());
        // Each address keeps several proofs in the queue, which together use nearly all connections.
        let mut guessers = JoinSet::new();
        for number in 0..120 {
            let queue = Arc::clone(&queue);
            guessers.spawn(async move {
                loop {
                    if let Err(wait) = queue.wait_for_turn(source(number % 30), false).await {
                        sleep(wait).await;
                    }
                }
            });
        }
        // Wait until the burst is used up and each address has a wrong guess.
        sleep(Duration::from_secs(30)).await;
        assert_eq!(queue.limiter.lock().wrong_guesses.len(), 30);
        for number in 0..300 {
            let started = Instant::now();
            let result = queue.wait_for_turn(source(1_000 + number), true).await;
            assert_eq!(result, Ok(()));
            let elapsed = started.elapsed();
            assert!(
                elapsed <= INTERVAL + Duration::from_millis(10),
                "{elapsed:?}"
            );
            sleep(Duration::from_millis(700)).await;
        }
        assert!(queue.limiter.lock().waiting.len() <= 120);
    }

    #[tokio::test(start_paused = true)]
    async fn rejects_proofs_that_wait_too_long() {
        let queue = GuessQueue::default();
        for number in 0..BURST {
            assert_eq!(queue.wait_for_turn(source(number), false).await, Ok(()));
        }
        let started = Instant::now();
        let queue = Arc::new(queue);
        let mut results = JoinSet::new();
        for number in 0..50 {
            let queue = Arc::clone(&queue);
            results.spawn(async move { queue.wait_for_turn(source(100 + number), false).await });
        }
        let results = results.join_all().await;
        assert!(
            results
                .iter()
                .all(|decision| matches!(decision, Ok(()) | Err(INTERVAL)))
        );
        let answered = results.iter().filter(|decision| decision.is_ok()).count();
        assert!((5..=7).contains(&answered), "{answered}");
        assert!(started.elapsed() <= MAX_WAIT + Duration::from_millis(10));
    }
}
