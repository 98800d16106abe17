//! Addresses, networks, names and probes from text.
//! Property: a parsed value stays the same when it is written and parsed again.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_core::fuzzing::addresses(bytes));
