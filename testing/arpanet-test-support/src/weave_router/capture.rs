//! Captures frames from the bridge and sends them to it, like weave without its fast datapath. Checksums that the kernel leaves
//! to a device are missing.

use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, bind, recvfrom, send,
    socket,
};

/// The port of the bridge, and the link that frames are captured from.
pub(super) const PORT: &str = "vethwe-bridge";
pub(super) const PCAP: &str = "vethwe-pcap";
/// `PACKET_OUTGOING`: frames that this program has sent.
const OUTGOING: u8 = 4;

pub(super) struct Capture(OwnedFd);

impl Capture {
    pub(super) fn open() -> Result<Self, String> {
        let failed = |error: nix::Error| format!("{PCAP}: {error}");
        let open = socket(
            AddressFamily::Packet,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::EthAll,
        );
        let socket = open.map_err(failed)?;
        let links = nix::ifaddrs::getifaddrs().map_err(failed)?;
        let own = links
            .filter(|link| link.interface_name == PCAP)
            .find_map(|link| link.address?.as_link_addr().copied());
        let own: LinkAddr = own.ok_or_else(|| format!("{PCAP} does not exist"))?;
        bind(socket.as_raw_fd(), &own).map_err(failed)?;
        Ok(Self(socket))
    }

    /// Receives the next frame from the bridge.
    pub(super) fn recv(&self, frame: &mut [u8]) -> nix::Result<usize> {
        loop {
            let (length, from) = recvfrom::<LinkAddr>(self.0.as_raw_fd(), frame)?;
            if from.is_none_or(|from| from.pkttype() != OUTGOING) {
                return Ok(length);
            }
        }
    }

    /// Sends a frame to the bridge. Frames that are too large are lost.
    pub(super) fn send(&self, frame: &[u8]) {
        let _ = send(self.0.as_raw_fd(), frame, MsgFlags::empty());
    }
}
