//! Unpacks any bytes as the archive of a volume.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_endpoint::fuzzing::volume_archives(bytes));
