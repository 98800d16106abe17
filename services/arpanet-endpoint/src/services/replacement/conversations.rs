//! Decides when waiting for the connections of a replaced container has become futile.
//!
//! A connection with a single request ends by itself, and an early stop signal could cut it. One that a client keeps reusing ends only
//! when the server closes it, which it does after that signal.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::time::Duration;

use crate::transport::traffic::Traffic;

/// A connection counts as reused after this many further requests with their responses. A single one can be the rest of a handshake.
const MIN_EXCHANGES: u32 = 2;
/// A connection whose last data was a response counts as unused after this time. Until then, the response can continue.
const IDLE_TIME: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Conversation {
    last: Traffic,
    awaits_response: bool,
    exchanges: u32,
}

impl Conversation {
    const fn is_reused(&self) -> bool {
        self.exchanges >= MIN_EXCHANGES
    }
}

/// The connections of clients, by their two ends.
#[derive(Debug, Default)]
pub(super) struct Conversations(BTreeMap<(u16, SocketAddrV4), Conversation>);

impl Conversations {
    /// Takes the current state of all connections.
    pub(super) fn update(&mut self, all: &[Traffic]) {
        let mut earlier = std::mem::take(&mut self.0);
        for &current in all {
            let key = (current.port, current.remote);
            let mut own = earlier.remove(&key).unwrap_or(Conversation {
                last: current,
                awaits_response: false,
                exchanges: 0,
            });
            own.awaits_response |= current.received_bytes > own.last.received_bytes;
            if own.awaits_response && current.sent_bytes > own.last.sent_bytes {
                (own.awaits_response, own.exchanges) = (false, own.exchanges + 1);
            }
            own.last = current;
            self.0.insert(key, own);
        }
    }

    /// Whether clients keep sending requests, and no other connection can be in the middle of one.
    pub(super) fn are_endless(&self) -> bool {
        self.0.values().any(Conversation::is_reused) && self.are_between_requests()
    }

    /// Whether each connection is reused or idle. An idle one can still be a response that pauses.
    pub(super) fn are_between_requests(&self) -> bool {
        let is_unused = |Conversation { last, .. }: &Conversation| {
            last.sent_bytes > 0 && (IDLE_TIME..=last.since_received).contains(&last.since_sent)
        };
        self.0.values().all(|own| own.is_reused() || is_unused(own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A connection gets the received and the sent bytes, and the seconds since each, for a number of the sample.
    fn are_endless(connections: &[fn(u64) -> [u64; 4]]) -> bool {
        let mut conversations = Conversations::default();
        for sample in 0..10 {
            let all = connections.iter().zip(1..).map(|(connection, client)| {
                let [received_bytes, sent_bytes, received, sent] = connection(sample);
                Traffic {
                    port: 80,
                    remote: SocketAddrV4::new([10, 1, 0, 2].into(), client),
                    sent_bytes,
                    received_bytes,
                    since_sent: Duration::from_secs(sent),
                    since_received: Duration::from_secs(received),
                }
            });
            conversations.update(&Vec::from_iter(all));
        }
        conversations.are_endless()
    }

    #[test]
    fn only_reused_connections_end_the_wait_and_a_single_request_prolongs_it() {
        let busy: fn(u64) -> [u64; 4] = |sample| [sample, sample, 0, 0];
        let pooled: fn(u64) -> [u64; 4] = |_| [9, 9, 5, 5];
        assert!(are_endless(&[busy]) && are_endless(&[busy, pooled]) && !are_endless(&[pooled]));
        let single_requests: [fn(u64) -> [u64; 4]; 4] = [
            // It waits for its first response, or for a later one.
            |_| [9, 0, 5, 5],
            |_| [9, 9, 3, 5],
            // A download and an upload.
            |sample| [9, sample, 5, 0],
            |sample| [sample, 9, 0, 5],
        ];
        for request in single_requests {
            assert!(
                !are_endless(&[request]) && !are_endless(&[busy, request]),
                "{:?}",
                request(9)
            );
        }
    }
}
