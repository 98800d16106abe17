//! Parses requests of nodes that know the password, and responses of seeds.
//! Property: even with the cluster's password, no node can join without a valid signature, or with another node's address.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_join::fuzzing::sealed_messages(bytes));
