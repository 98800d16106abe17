//! Sends arbitrary requests to the API of a node.
//! Property: the HTTP API returns only documented status codes. A failed request changes nothing.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| arpanet_node::fuzzing::api_requests(bytes));
