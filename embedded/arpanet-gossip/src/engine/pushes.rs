//! Sends this node's writes in as few messages as possible. Each message wakes every member, and needs an acknowledgement.

use std::net::SocketAddr;
use std::time::Duration;

use super::broadcast::BroadcastPayload;
use super::{GossipEngine, OperationId};
use crate::wire::{Delta, GossipMessage, SignedRecord, TARGET_MESSAGE_BYTES};

/// The limit for combining writes. A push is repeated as a whole, so a longer one would waste more after the loss of one datagram.
const MAX_PUSH_BYTES: usize = 4 * TARGET_MESSAGE_BYTES;

/// Consecutive writes that have not been sent yet.
#[derive(Debug)]
pub(super) struct OpenPush {
    id: u64,
    delta: Delta,
}

impl OpenPush {
    fn can_take(&self, next: &Delta) -> bool {
        let records = self.delta.records.iter().chain(&next.records);
        (self.delta.generation, self.delta.to) == (next.generation, next.from)
            && records.map(SignedRecord::encoded_size).sum::<usize>() <= MAX_PUSH_BYTES
    }
}

impl GossipEngine {
    /// Lets [`publish`](Self::publish) and [`retract`](Self::retract) wait for the next [`send_open_push`](Self::send_open_push).
    /// The writes in one push then have the same operation.
    pub(crate) const fn collect_writes(&mut self) {
        self.collects_writes = true;
    }

    /// Sends the write of a caller, at once unless writes are [collected](Self::collect_writes).
    pub(super) fn push(&mut self, delta: Delta, now: Duration) -> OperationId {
        let operation = self.add_to_push(delta, now);
        if !self.collects_writes {
            self.send_open_push(now);
        }
        operation
    }

    /// Adds a write to the open push. If that is full, it is sent, and the write opens the next one.
    pub(super) fn add_to_push(&mut self, delta: Delta, now: Duration) -> OperationId {
        if let Some(open) = self.open_push.as_mut().filter(|open| open.can_take(&delta)) {
            open.delta.to = delta.to;
            open.delta.records.extend(delta.records);
            return OperationId(open.id);
        }
        self.send_open_push(now);
        let id = self.fresh_id();
        self.open_push = Some(OpenPush { id, delta });
        OperationId(id)
    }

    /// Sends the collected writes to all living members. Does nothing if there are none.
    pub(crate) fn send_open_push(&mut self, now: Duration) {
        if let Some(OpenPush { id, delta }) = self.open_push.take() {
            let message = GossipMessage::Push { id, delta };
            self.broadcast(id, BroadcastPayload::Message(message), now);
            self.has_new_push = !self.transmits.is_empty();
        }
    }

    /// Like [`poll_transmit`](Self::poll_transmit), but returns the fragments of a new push together, so that they wake their receiver once.
    ///
    /// A firewall or a faulty network card can drop a batch as one long datagram. So retries are sent singly, unless a new push is waiting, too.
    pub(crate) fn poll_batch(&mut self) -> Option<(SocketAddr, Vec<Vec<u8>>)> {
        let to = self.transmits.front()?.to;
        let count = match self.has_new_push {
            true => self
                .transmits
                .iter()
                .take_while(|next| next.to == to)
                .count(),
            false => 1,
        };
        self.has_new_push &= count < self.transmits.len();
        let datagrams = self.transmits.drain(..count).map(|next| next.datagram);
        Some((to, datagrams.collect()))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::engine::GossipEvent;
    use crate::engine::test_support::{engine_with, entry, first_cluster_key};

    const NOW: Duration = Duration::from_secs(10);

    fn finished_operations(engine: &mut GossipEngine) -> Vec<OperationId> {
        let events = std::iter::from_fn(|| engine.poll_event());
        let ids = events.filter_map(|event| match event {
            GossipEvent::OperationFinished { id, .. } => Some(id),
            _ => None,
        });
        ids.collect()
    }

    #[test]
    fn collected_writes_share_a_push_until_it_is_full() {
        // Without other members, an operation finishes when its push is sent.
        let mut engine = engine_with(1, [entry(1)].into_iter().collect(), first_cluster_key());
        engine.handle_timer(NOW);
        engine.collect_writes();
        finished_operations(&mut engine);
        let value = |length| Bytes::from(vec![0; length]);

        let first = engine.publish(NOW, "a", value(100)).unwrap();
        assert_eq!(engine.publish(NOW, "b", value(100)).unwrap(), first);
        assert_eq!(engine.retract(NOW, "a"), first);
        assert_eq!(finished_operations(&mut engine), []);

        let second = engine
            .publish(NOW, "c", value(MAX_PUSH_BYTES - 100))
            .unwrap();
        assert_eq!(finished_operations(&mut engine), [first]);
        engine.send_open_push(NOW);
        engine.send_open_push(NOW);
        assert_eq!(finished_operations(&mut engine), [second]);
    }
}
