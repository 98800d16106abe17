//! Forged datagrams on the tunnel's UDP port, from senders with and without its public key.
//! Property: forged WireGuard datagrams are rejected.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    arpanet_wireguard::tunnel::fuzzing::datagrams(input);
});
