//! Splits messages that are longer than a datagram, and reassembles them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use crate::link_table::SenderId;
use crate::wire::{MAX_MESSAGE_BYTES, MAX_PACKET_BYTES, Packet};

const MAX_FRAGMENT_BYTES: usize = MAX_PACKET_BYTES - 32;
const MAX_PARTIAL_PER_SENDER: usize = 16;
const MAX_PARTIAL_MESSAGES: usize = 512;
const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Splits a message. If a message is repeated with the same id, its fragments complete those of the first
/// transmission.
pub(crate) fn split_message(message: &[u8], message_id: u64) -> Vec<Packet> {
    let count = u8::try_from(message.len().div_ceil(MAX_FRAGMENT_BYTES)).unwrap_or(u8::MAX);
    (0..count)
        .zip(message.chunks(MAX_FRAGMENT_BYTES))
        .map(|(index, data)| Packet::Fragment {
            message_id,
            index,
            count,
            data: Bytes::copy_from_slice(data),
        })
        .collect()
}

#[derive(Debug)]
struct PartialMessage {
    fragments: Vec<Option<Bytes>>,
    updated_at: Duration,
}

/// Reassembles messages from fragments. The number of incomplete messages is limited.
#[derive(Debug, Default)]
pub(crate) struct ReassemblyBuffer {
    partial_messages: BTreeMap<(SenderId, u64), PartialMessage>,
}

impl ReassemblyBuffer {
    /// Adds a fragment. Returns the message when it is complete.
    pub(crate) fn add_fragment(
        &mut self,
        sender: SenderId,
        message_id: u64,
        index: u8,
        count: u8,
        data: Bytes,
        now: Duration,
    ) -> Option<Vec<u8>> {
        let (index, count) = (usize::from(index), usize::from(count));
        if index >= count
            || count > MAX_MESSAGE_BYTES.div_ceil(MAX_FRAGMENT_BYTES)
            || data.len() > MAX_FRAGMENT_BYTES
        {
            return None;
        }
        self.partial_messages
            .retain(|_, partial| now < partial.updated_at + REASSEMBLY_TIMEOUT);
        let key = (sender, message_id);
        if !self.partial_messages.contains_key(&key) {
            let of_sender = self
                .partial_messages
                .range((sender, 0)..=(sender, u64::MAX));
            if self.partial_messages.len() >= MAX_PARTIAL_MESSAGES {
                return None;
            }
            if of_sender.clone().count() >= MAX_PARTIAL_PER_SENDER
                && let Some((&oldest, _)) = of_sender.min_by_key(|(_, partial)| partial.updated_at)
            {
                self.partial_messages.remove(&oldest);
            }
        }
        let partial = self
            .partial_messages
            .entry(key)
            .or_insert_with(|| PartialMessage {
                fragments: vec![None; count],
                updated_at: now,
            });
        if partial.fragments.len() != count {
            return None;
        }
        partial.updated_at = now;
        partial.fragments[index] = Some(data);
        if partial.fragments.iter().any(Option::is_none) {
            return None;
        }
        let partial = self.partial_messages.remove(&key)?;
        Some(Vec::from_iter(partial.fragments.into_iter().flatten()).concat())
    }
}

#[cfg(test)]
mod tests {
    use arpanet_core::NodeAddr;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn reassembles_fragments_in_any_order(length in 1..MAX_MESSAGE_BYTES, keys in prop::collection::vec(any::<u64>(), 32)) {
            let message: Vec<u8> = (0..length).map(|i| i as u8).collect();
            let mut fragments: Vec<_> = keys.into_iter().zip(split_message(&message, 3)).collect();
            fragments.sort_by_key(|(key, _)| *key);
            let sender = SenderId { node: NodeAddr::from_index(1).unwrap(), key_prefix: 0 };
            let mut buffer = ReassemblyBuffer::default();
            let mut complete = None;
            for (_, packet) in fragments {
                prop_assert!(complete.is_none());
                let Packet::Fragment { message_id, index, count, data } = packet else { unreachable!() };
                complete = buffer.add_fragment(sender, message_id, index, count, data, Duration::ZERO);
            }
            prop_assert_eq!(complete, Some(message));
        }
    }
}
