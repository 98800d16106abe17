//! Writes any bundle of files as the copy for a container.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_endpoint::fuzzing::file_bundles(bytes));
