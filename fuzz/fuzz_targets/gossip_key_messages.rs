//! Fuzzes the messages that transfer the cluster key.
//! Property: only members of the cluster receive its encryption key. Only nodes that may admit new nodes can replace that key.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_gossip::engine::fuzzing::key_messages(bytes));
