//! What a container of any docker client wants.
//! Property: no container label produces a health check with an interval of zero.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_core::fuzzing::labels(bytes));
