//! Entry points of the fuzz targets. This crate's tests run them as well. Compiled only with `--cfg fuzzing` or `test`.
#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "for fuzz targets only"
)]

use std::cell::RefCell;
use std::time::Duration;

use arpanet_core::unstructured::Unstructured;

use super::PrivateKey;
use super::clock::BootInstant;
use super::gro::GroBatch;
use super::protocol::{COOKIE_REPLY_LEN, DATA_OVERHEAD, INITIATION_LEN, RESPONSE_LEN};
use super::protocol::{
    CookieChecker, CookieGenerator, Initiation, Keypair, MacCheck, MessageType, ReceivedInitiation,
    Timestamp,
};
use super::protocol::{data_receiver_index, receiver_index, type_bytes};

/// A peer with a session and a pending initiation.
struct FuzzedPeer {
    key: PrivateKey,
    session: Keypair,
    pending_initiation: Initiation,
    cookie_checker: CookieChecker,
    cookie_generator: CookieGenerator,
}

impl FuzzedPeer {
    fn new() -> Self {
        let (local_key, remote_key) = (key(1), key(2));
        let now = BootInstant::now();
        let timestamp = Timestamp::from_unix_time(Duration::ZERO);
        let begin = |index| {
            Initiation::create(&local_key, &remote_key.public_key(), index, timestamp).unwrap()
        };
        let (agreed, message) = begin(7);
        let (response, _) = ReceivedInitiation::consume(&remote_key, &message)
            .unwrap()
            .create_response(8)
            .unwrap();
        let (waiting, mut message) = begin(9);
        let mut cookie_generator = CookieGenerator::new(&remote_key.public_key());
        cookie_generator.add_macs(&mut message, now);
        Self {
            session: Keypair::new(&agreed.consume_response(&response).unwrap(), true, now).unwrap(),
            pending_initiation: waiting,
            cookie_checker: CookieChecker::new(&local_key.public_key()),
            cookie_generator,
            key: local_key,
        }
    }
}

thread_local! {
    /// Created once, because no input may change it.
    static FUZZED_PEER: RefCell<FuzzedPeer> = RefCell::new(FuzzedPeer::new());
}

/// Processes forged datagrams of all message types, and checks that they are rejected. In half of the runs, the sender knows
/// the receiver's public key.
pub fn datagrams(input: &[u8]) {
    const KINDS: [Option<MessageType>; 5] = [
        None,
        Some(MessageType::Initiation),
        Some(MessageType::Response),
        Some(MessageType::CookieReply),
        Some(MessageType::Data),
    ];
    let mut input = Unstructured::new(input);
    let knows_key = input.bool();
    FUZZED_PEER.with_borrow_mut(|peer| {
        while !input.is_empty() {
            let kind = input.choose(&KINDS);
            let mut datagram = input.bytes().to_vec();
            if let Some(kind) = kind {
                let length = match kind {
                    MessageType::Initiation => INITIATION_LEN,
                    MessageType::Response => RESPONSE_LEN,
                    MessageType::CookieReply => COOKIE_REPLY_LEN,
                    MessageType::Data => datagram.len().max(DATA_OVERHEAD),
                };
                datagram.resize(length, 0);
                datagram[..4].copy_from_slice(&type_bytes(kind));
                assert_eq!(MessageType::of(&datagram), Some(kind));
            }
            check_datagram(peer, datagram, knows_key);
        }
    });
}

fn check_datagram(peer: &mut FuzzedPeer, mut datagram: Vec<u8>, knows_key: bool) {
    let (kind, now) = (MessageType::of(&datagram), BootInstant::now());
    assert_eq!(
        data_receiver_index(&datagram).is_some(),
        kind == Some(MessageType::Data)
    );
    let Some(kind) = kind else { return };
    receiver_index(kind, &datagram);
    match kind {
        MessageType::Data => assert!(peer.session.open(&mut datagram).is_err()),
        MessageType::CookieReply => assert!(!peer.cookie_generator.consume_reply(&datagram, now)),
        MessageType::Initiation | MessageType::Response => {
            if knows_key {
                CookieGenerator::new(&peer.key.public_key()).add_macs(&mut datagram, now);
            }
            let from = ([192, 0, 2, 1], 9).into();
            let verdict = peer.cookie_checker.check_macs(&datagram, from, now);
            assert_eq!(knows_key, verdict != MacCheck::Drop);
            assert!(ReceivedInitiation::consume(&peer.key, &datagram).is_err());
            assert!(peer.pending_initiation.consume_response(&datagram).is_err());
        }
    }
}

/// Writes decrypted packets of a peer to the device, and checks that each arrives once and in order.
pub fn packets(input: &[u8]) {
    let mut input = Unstructured::new(input);
    let mut batch = GroBatch::new(input.bool());
    let mut packets = Vec::new();
    for packet in input.chunks() {
        if let Some(packet) = batch.try_push(packet) {
            check_write(&batch, &packets);
            batch.clear();
            packets.clear();
            assert!(
                batch.try_push(packet).is_none(),
                "an empty batch accepts any packet"
            );
        }
        packets.push(packet);
    }
    if !batch.is_empty() {
        check_write(&batch, &packets);
    }
}

/// Checks that one write contains exactly these packets. Common headers may be written once.
fn check_write(batch: &GroBatch<&[u8]>, packets: &[&[u8]]) {
    let (header, parts) = batch.write_parts();
    let header = header.as_bytes().len();
    let parts: Vec<&[u8]> = parts.collect();
    assert!(header + parts.concat().len() <= tun_rs::VIRTIO_NET_HDR_LEN + 65_535);
    let common = header - tun_rs::VIRTIO_NET_HDR_LEN;
    assert!(common == 0 || packets.len() > 1);
    let expected: Vec<&[u8]> = packets.iter().map(|packet| &packet[common..]).collect();
    assert_eq!(parts, expected);
}

fn key(byte: u8) -> PrivateKey {
    PrivateKey::from_bytes(&[byte; 32])
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::corpus::{check_inputs, seed_directory};

    use super::*;

    #[test]
    fn forged_datagrams_are_rejected() {
        check_inputs(seed_directory("tunnel_datagrams"), 1_000, datagrams);
    }

    #[test]
    fn packets_of_peers_are_written_within_device_limits() {
        check_inputs(seed_directory("tunnel_packets"), 10_000, packets);
    }
}
