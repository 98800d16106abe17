//! Fuzzes packets of a malicious member, which has the cluster key.
//! Property: a malicious node can change only the data that it publishes itself.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_gossip::engine::fuzzing::insider(bytes));
