//! Parses any bytes as an archive of `docker save`.
//! Property: a `docker save` archive is accepted only if it has all its layers.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_endpoint::fuzzing::image_archives(bytes));
