//! Tests of timers and limits, with simulated time.

use std::time::SystemTime;

use super::*;
use crate::tunnel::PrivateKey;
use crate::tunnel::protocol::{ReceivedInitiation, TimestampSource};

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

struct TestSide {
    key: PrivateKey,
    peer: TunnelPeer,
    timestamps: Mutex<TimestampSource>,
}

/// Creates two nodes that are peers of each other.
fn two_nodes(now: BootInstant) -> (TestSide, TestSide) {
    let (a, b) = (
        PrivateKey::generate().unwrap(),
        PrivateKey::generate().unwrap(),
    );
    let (for_a, for_b) = (b.public_key(), a.public_key());
    let node = |key, of| TestSide {
        key,
        peer: TunnelPeer::new(of, now),
        timestamps: Mutex::default(),
    };
    (node(a, for_a), node(b, for_b))
}

/// Creates an initiation with this index. Returns the message and the freed indices.
fn initiate(node: &TestSide, index: u32, is_retry: bool, now: BootInstant) -> (Vec<u8>, Vec<u32>) {
    let mut state = node.peer.lock();
    // The wall clock stands still.
    let mut timestamps = node.timestamps.lock();
    let timestamp = timestamps.next(SystemTime::UNIX_EPOCH, now);
    let (initiation, message) =
        Initiation::create(&node.key, &node.peer.key, index, timestamp).unwrap();
    let freed = state.record_initiation_sent(initiation, Duration::ZERO, is_retry, now);
    (message.to_vec(), freed)
}

/// Whether the pending initiation with this index accepts the response of `peer` to `message`.
fn accepts_response(state: &PeerHandshakes, index: u32, peer: &TestSide, message: &[u8]) -> bool {
    let received = ReceivedInitiation::consume(&peer.key, message).unwrap();
    let (response, _) = received.create_response(9).unwrap();
    let initiation = state.initiation(index).unwrap();
    initiation.consume_response(&response).is_ok()
}

fn keypair(index: u32, now: BootInstant) -> Arc<Keypair> {
    let (a, b) = two_nodes(now);
    let (message, _) = initiate(&a, 1, false, now);
    let (_, keys) = ReceivedInitiation::consume(&b.key, &message)
        .unwrap()
        .create_response(index)
        .unwrap();
    Arc::new(Keypair::new(&keys, false, now).unwrap())
}

#[test]
fn retries_an_initiation_for_90_seconds() {
    let start = BootInstant::now();
    let (a, _) = two_nodes(start);
    a.peer.lock().stage_packet(b"waits");
    let (mut now, mut retries, mut index) = (start, 0, 0);
    initiate(&a, index, false, now);
    loop {
        assert_eq!(a.peer.lock().check_timer(now).0, HandshakeTimer::Idle);
        assert_eq!(
            a.peer.lock().check_timer(now + seconds(4)).0,
            HandshakeTimer::Idle
        );
        now = now + seconds(5);
        let (due, freed) = a.peer.lock().check_timer(now);
        if due == HandshakeTimer::GivenUp {
            assert_eq!(freed, [index - 1, index], "pending initiations");
            break;
        }
        assert_eq!(due, HandshakeTimer::Retry);
        retries += 1;
        index += 1;
        initiate(&a, index, true, now);
    }
    assert_eq!((retries, now), (17, start + seconds(90)));
    let mut state = a.peer.lock();
    assert!(state.take_staged_packets().is_empty());
    assert!(!state.is_initiating() && state.initiation(index).is_none());
}

#[test]
fn rejects_replayed_initiations_while_the_wall_clock_stands_still() {
    let mut now = BootInstant::now();
    let (a, b) = two_nodes(now);
    let mut last = None;
    for index in 0..3 {
        now = now + seconds(1);
        let (message, _) = initiate(&a, index, false, now);
        let timestamp = ReceivedInitiation::consume(&b.key, &message)
            .unwrap()
            .timestamp;
        let mut state = b.peer.lock();
        assert!(state.accepts_initiation(timestamp, now));
        state.record_initiation_accepted(timestamp, now);
        let later = now + seconds(60);
        assert!(!state.accepts_initiation(timestamp, later), "a replay");
        assert!(
            last.is_none_or(|last| !state.accepts_initiation(last, later)),
            "older"
        );
        last = Some(timestamp);
    }
}

#[test]
fn accepts_one_initiation_per_20_milliseconds() {
    let start = BootInstant::now();
    let (_, b) = two_nodes(start);
    let mut state = b.peer.lock();
    let mut accepted = 0;
    // A peer sends an initiation every millisecond for one second. The timestamps increase.
    for millis in 0..1_000 {
        let (now, time) = (start + Duration::from_millis(millis), seconds(millis));
        if state.accepts_initiation(Timestamp::from_unix_time(time), now) {
            state.record_initiation_accepted(Timestamp::from_unix_time(time), now);
            accepted += 1;
        }
    }
    assert_eq!(accepted, 50);
}

#[test]
fn expires_unanswered_initiations() {
    let start = BootInstant::now();
    let (a, b) = two_nodes(start);
    let (first, _) = initiate(&a, 1, false, start);
    initiate(&a, 2, false, start + seconds(5));
    let mut state = a.peer.lock();
    assert!(accepts_response(&state, 1, &b, &first));
    assert!(state.complete_initiation(1).is_empty());
    assert!(state.expire(start + seconds(14)).is_empty());
    assert!(state.initiation(2).is_some(), "can still be answered");
    assert_eq!(state.expire(start + seconds(15)), [2]);
    assert!(state.initiation(2).is_none());
}

#[test]
fn accepts_responses_to_the_last_two_initiations() {
    let now = BootInstant::now();
    let (a, b) = two_nodes(now);
    let (first, _) = initiate(&a, 1, false, now);
    let (second, _) = initiate(&a, 2, false, now);
    let mut state = a.peer.lock();
    assert!(accepts_response(&state, 1, &b, &first));
    assert!(
        state.complete_initiation(1).is_empty(),
        "the session uses this index"
    );
    assert!(!state.is_initiating() && state.initiation(1).is_none());
    assert!(accepts_response(&state, 2, &b, &second));
    assert!(state.complete_initiation(2).is_empty());
    drop(state);
    initiate(&a, 3, false, now);
    initiate(&a, 4, false, now);
    assert_eq!(initiate(&a, 5, false, now).1, [3], "two can be pending");
    assert_eq!(
        a.peer.lock().complete_initiation(5),
        [4],
        "earlier initiations are deleted"
    );
}

#[test]
fn limits_age_and_number_of_sessions() {
    let start = BootInstant::now();
    let (a, _) = two_nodes(start);
    let mut state = a.peer.lock();
    for index in 0..4 {
        let at = start + seconds(index.into());
        assert!(state.add_keypair(keypair(index, at), None).is_empty());
    }
    assert_eq!(state.add_keypair(keypair(4, start + seconds(9)), None), [0]);
    let current = Arc::clone(&state.keypairs[0]);
    let fifth = state.add_keypair(keypair(5, start + seconds(9)), Some(&current));
    assert_eq!(fifth, [2], "session 1 is used for sending");
    assert!(state.expire(start + seconds(180)).is_empty());
    assert_eq!(state.expire(start + seconds(182)), [1]);
    assert_eq!(state.expire(start + seconds(189)), [3, 4, 5]);
}

#[test]
fn sends_a_keepalive_10_seconds_after_receiving_data() {
    let now = BootInstant::now();
    let (a, _) = two_nodes(now);
    let traffic = &a.peer.traffic;
    traffic.received(80, false, now);
    assert!(
        !traffic.needs_keepalive(now + seconds(60)),
        "no data was received"
    );
    traffic.received(80, true, now);
    traffic.received(80, true, now + seconds(5));
    assert!(!traffic.needs_keepalive(now + seconds(9)));
    assert!(traffic.needs_keepalive(now + seconds(10)));
    traffic.sent(32, false, now + seconds(10));
    assert!(!traffic.needs_keepalive(now + seconds(60)));
    assert_eq!(traffic.received.load(Ordering::Relaxed), 240);
}

#[test]
fn requests_a_handshake_after_15_seconds_without_a_reply() {
    let now = BootInstant::now();
    let (a, _) = two_nodes(now);
    let traffic = &a.peer.traffic;
    traffic.sent(80, true, now);
    assert!(!traffic.take_reply_timeout(now + seconds(14)));
    assert!(traffic.take_reply_timeout(now + seconds(15)));
    assert!(!traffic.take_reply_timeout(now + seconds(60)));
    traffic.sent(80, true, now + seconds(60));
    traffic.received(32, false, now + seconds(61));
    assert!(!traffic.take_reply_timeout(now + seconds(99)));
    traffic.sent(32, false, now + seconds(99));
    assert!(
        !traffic.take_reply_timeout(now + seconds(200)),
        "no reply is expected"
    );
}
