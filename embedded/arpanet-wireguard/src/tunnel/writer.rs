//! Writes packets to the TUN device, with GRO.

use std::io::{self, IoSlice};

use nix::sys::uio::writev;

use super::gro::GroBatch;
use super::queue::TunQueue;

/// Collects packets and writes them in batches. Their inner checksums are not verified, as in the kernel's WireGuard,
/// because the tunnel has authenticated the packets.
pub(super) struct TunWriter<'a>(GroBatch<&'a [u8]>);

impl<'a> TunWriter<'a> {
    pub(super) fn new(device: &TunQueue) -> Self {
        Self(GroBatch::new(device.has_udp_gso))
    }

    /// Adds a packet. Writes the previous ones first if it can't be joined to them.
    pub(super) fn push(&mut self, packet: &'a [u8], device: &TunQueue) -> io::Result<()> {
        if let Some(packet) = self.0.try_push(packet) {
            self.flush(device)?;
            // An empty batch accepts any packet.
            self.0.try_push(packet);
        }
        Ok(())
    }

    /// Writes the collected packets.
    pub(super) fn flush(&mut self, device: &TunQueue) -> io::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        let written = {
            let (header, parts) = self.0.write_parts();
            let mut slices = Vec::with_capacity(64);
            slices.push(IoSlice::new(header.as_bytes()));
            slices.extend(parts.map(IoSlice::new));
            writev(device, &slices)
        };
        self.0.clear();
        match written {
            Err(nix::errno::Errno::EBADFD) => Err(nix::errno::Errno::EBADFD.into()),
            Err(error) => {
                // Like packets that a full network card drops, this one is retransmitted by the transport protocol.
                tracing::debug!(%error, "the TUN device rejected a packet");
                Ok(())
            }
            Ok(_) => Ok(()),
        }
    }
}
