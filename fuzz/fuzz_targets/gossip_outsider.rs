//! Fuzzes datagrams of senders without the cluster key.
//! Property: gossip datagrams from senders without the cluster's encryption key change nothing.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_gossip::engine::fuzzing::outsider(bytes));
