//! Sends arbitrary bytes to a seed without knowing the password.
//! Property: no node can join without the cluster's password.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_join::fuzzing::unauthenticated_client(bytes));
