//! Responses of a faulty Consul.
//! Property: malformed responses from Consul or Weave cause only error messages of limited size.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_consul::fuzzing::consul_responses(bytes));
