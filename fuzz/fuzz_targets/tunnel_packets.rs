//! Decrypted packets of a peer, written to the TUN device.
//! Property: each decrypted WireGuard packet reaches the TUN device once, and in order.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    arpanet_wireguard::tunnel::fuzzing::packets(input);
});
