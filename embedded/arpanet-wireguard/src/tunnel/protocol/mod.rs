//! The WireGuard protocol without I/O: handshakes, cookies, messages and sessions.
//!
//! The constants and section numbers refer to the paper: Donenfeld, "WireGuard: Next Generation Kernel Network Tunnel",
//! <https://www.wireguard.com/papers/wireguard.pdf>.

mod cookie;
mod handshake;
mod keypair;
mod message;
mod replay;

use std::time::Duration;

pub(super) use cookie::{CookieChecker, CookieGenerator, MacCheck};
pub(super) use handshake::{Initiation, ReceivedInitiation, Timestamp, TimestampSource};
pub(super) use keypair::{Keypair, SavedSession};
#[cfg(any(test, fuzzing))]
pub(super) use message::{COOKIE_REPLY_LEN, INITIATION_LEN, RESPONSE_LEN, type_bytes};
pub(super) use message::{
    DATA_HEADER_LEN, DATA_OVERHEAD, MessageType, TAG_LEN, data_receiver_index, receiver_index,
};

/// Age of a session after which its initiator starts a new handshake when it sends.
pub(super) const REKEY_AFTER_TIME: Duration = Duration::from_secs(120);
/// Age of a session after which it is not used any more.
pub(super) const REJECT_AFTER_TIME: Duration = Duration::from_secs(180);
/// Time after which an initiation is repeated, plus a random delay that avoids repeated collisions.
pub(super) const REKEY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a handshake is given up.
pub(super) const REKEY_ATTEMPT_TIME: Duration = Duration::from_secs(90);
/// Time within which received data is answered, with an empty packet if necessary.
pub(super) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time between two accepted initiations of a peer. It limits the load that a peer can cause.
pub(super) const INITIATION_INTERVAL: Duration = Duration::from_millis(20);
/// Time in which an initiation can be answered. Two retries have been sent by then.
pub(super) const INITIATION_LIFETIME: Duration = Duration::from_secs(10);
/// Number of packets after which a session is renewed.
pub(super) const REKEY_AFTER_MESSAGES: u64 = 1 << 60;
/// Maximum number of packets in a session, so that no counter is used twice.
pub(super) const REJECT_AFTER_MESSAGES: u64 = u64::MAX - (1 << 13);
