//! Arbitrary requests of an engine to the network driver.
//! Property: arpanet2's network driver for Docker answers every request with JSON, and keeps its state file readable.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_docker::driver::fuzzing::requests(bytes));
