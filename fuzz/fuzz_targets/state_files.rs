//! Reads arbitrary bytes as the state files of a node.
//! Property: a parsed value stays the same when it is written and parsed again.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    arpanet_join::fuzzing::state(bytes);
    arpanet_gossip::engine::fuzzing::state(bytes);
    arpanet_core::fuzzing::claim(bytes);
});
