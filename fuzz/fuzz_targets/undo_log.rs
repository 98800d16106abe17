//! Parses arbitrary bytes as an undo log.
//! Property: the log of changes to the host's network stays readable if its last line is incomplete.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_netlink::fuzzing::undo_log(bytes));
