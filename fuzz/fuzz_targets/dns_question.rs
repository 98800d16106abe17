//! Handles arbitrary bytes as a DNS query.
//! Property: each DNS response matches its query, and respects the size limit.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_dns::fuzzing::dns_query(bytes));
