//! Fuzzes false updates of a malicious member about another one.
//! Property: a node that is falsely reported dead counts as alive again soon after the reports end.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_gossip::engine::fuzzing::members(bytes));
