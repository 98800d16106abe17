//! Records of other nodes: claims, ranges and networks.
//! Property: no IP address gets two owners, whatever other nodes publish.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_core::fuzzing::records(bytes));
