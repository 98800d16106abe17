//! A queue of the TUN device. `tun_rs` cannot read segmented packets from a queue that another process has opened.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use tun_rs::{VIRTIO_NET_HDR_GSO_UDP_L4, VIRTIO_NET_HDR_LEN, VirtioNetHdr, checksum, gso_split};

/// Values of the header in front of each packet (`linux/virtio_net.h`).
const GSO_NONE: u8 = 0;
const NEEDS_CHECKSUM: u8 = 1;
const UDP_HEADER_LEN: u16 = 8;
/// Position of the byte whose upper half is the length of a TCP header, in words.
const TCP_DATA_OFFSET: usize = 12;

/// A non-blocking queue whose packets have a virtio header.
#[derive(Debug)]
pub(super) struct TunQueue {
    file: File,
    /// Whether the kernel accepts segmented UDP packets, as since Linux 6.2.
    pub(super) has_udp_gso: bool,
}

impl TunQueue {
    pub(super) fn new(descriptor: OwnedFd, has_udp_gso: bool) -> Self {
        Self {
            file: descriptor.into(),
            has_udp_gso,
        }
    }

    /// Reads a packet into `scratch`, and writes its segments with complete checksums to `buffers`, each at `offset`. Returns their number.
    pub(super) fn receive<B: AsRef<[u8]> + AsMut<[u8]>>(
        &self,
        scratch: &mut [u8],
        buffers: &mut [B],
        sizes: &mut [usize],
        offset: usize,
    ) -> io::Result<usize> {
        let length = (&self.file).read(scratch)?;
        let header = VirtioNetHdr::decode(&scratch[..length])?;
        let packet = scratch
            .get_mut(VIRTIO_NET_HDR_LEN..length)
            .ok_or_else(malformed)?;
        if header.gso_type != GSO_NONE {
            let is_ipv6 = packet.first().is_some_and(|first| first >> 4 == 6);
            let header = with_header_length(header, packet).ok_or_else(malformed)?;
            return gso_split(packet, header, buffers, sizes, offset, is_ipv6);
        }
        if header.flags & NEEDS_CHECKSUM != 0 {
            complete_checksum(&header, packet).ok_or_else(malformed)?;
        }
        let buffer = buffers[0].as_mut().get_mut(offset..offset + packet.len());
        buffer.ok_or_else(malformed)?.copy_from_slice(packet);
        sizes[0] = packet.len();
        Ok(1)
    }
}

impl AsFd for TunQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

fn malformed() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the packet does not match its virtio header",
    )
}

/// Sets the length of the IP and transport headers. For a forwarded packet, the kernel's value can include payload.
fn with_header_length(mut header: VirtioNetHdr, packet: &[u8]) -> Option<VirtioNetHdr> {
    let transport_length = match header.gso_type {
        VIRTIO_NET_HDR_GSO_UDP_L4 => UDP_HEADER_LEN,
        _ => u16::from(packet.get(usize::from(header.csum_start) + TCP_DATA_OFFSET)? >> 4) * 4,
    };
    header.hdr_len = header.csum_start.checked_add(transport_length)?;
    Some(header)
}

/// Completes a checksum whose field contains the sum of the pseudo header.
fn complete_checksum(header: &VirtioNetHdr, packet: &mut [u8]) -> Option<()> {
    let covered = packet.get_mut(header.csum_start.into()..)?;
    // In UDP, zero means that there is no checksum.
    let sum = match !checksum(covered, 0) {
        0 => u16::MAX,
        sum => sum,
    };
    *covered
        .get_mut(header.csum_offset.into()..)?
        .first_chunk_mut()? = sum.to_be_bytes();
    Some(())
}
