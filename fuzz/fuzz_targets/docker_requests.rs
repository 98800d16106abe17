//! Arbitrary data of a client of the Docker API.
//! Property: arpanet2 forwards only permitted requests to Docker, no matter how a client splits them into chunks.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_docker::fuzzing::docker_requests(bytes));
