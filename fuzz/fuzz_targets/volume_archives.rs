//! Unpacks any bytes as the archive of a volume.
//! Property: unpacking an archive from another node changes nothing outside the target directory.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_endpoint::fuzzing::volume_archives(bytes));
