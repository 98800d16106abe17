//! Writes any bundle of files as the copy for a container.
//! Property: unpacking an archive from another node changes nothing outside the target directory.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_endpoint::fuzzing::file_bundles(bytes));
