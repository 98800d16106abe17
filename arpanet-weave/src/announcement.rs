//! The name and port of a node's weave router, as it publishes them. Routers that arpanet2 launches have known values, so their
//! announcement is optional.

use arpanet_core::overlay::Announcement;
use arpanet_core::{ErrorKind, NodeAddr, Result};
use bytes::Bytes;

use crate::PeerName;
use crate::error::backend_error;

/// The name and port of a node's weave router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RouterAnnouncement {
    pub(crate) name: PeerName,
    pub(crate) port: u16,
}

impl RouterAnnouncement {
    /// Encodes the announcement as `NAME PORT`.
    pub(crate) fn encode(self) -> Announcement {
        Announcement(Bytes::from(format!("{} {}", self.name, self.port)))
    }

    /// Decodes a node's announcement. If it is empty, the name follows from the node's address.
    pub(crate) fn decode(node: NodeAddr, announcement: &Announcement, port: u16) -> Result<Self> {
        if announcement.0.is_empty() {
            let name = PeerName::from_node(node);
            return Ok(Self { name, port });
        }
        let text = std::str::from_utf8(&announcement.0).unwrap_or_default();
        let decoded = text.split_once(' ').and_then(|(name, port)| {
            Some(Self {
                name: name.parse().ok()?,
                port: port.parse().ok()?,
            })
        });
        decoded.ok_or_else(|| {
            backend_error(
                ErrorKind::InvalidInput,
                format!("the announcement of node {node} does not describe a weave router"),
            )
            .with_hint("check whether that node uses another overlay")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_announcements_and_derives_missing_ones() {
        let node: NodeAddr = "0.2".parse().unwrap();
        let announcement = RouterAnnouncement {
            name: "0a:00:00:00:00:02".parse().unwrap(),
            port: 7000,
        };
        assert_eq!(
            RouterAnnouncement::decode(node, &announcement.encode(), 6783).unwrap(),
            announcement
        );
        let derived = RouterAnnouncement::decode(node, &Announcement::default(), 6783).unwrap();
        assert_eq!(
            (derived.name, derived.port),
            (PeerName::from_node(node), 6783)
        );
        for garbage in [
            &b"?"[..],
            b"0a:00:00:00:00:02",
            b"0a:00:00:00:00:02 x",
            &[0xFF; 32],
        ] {
            let garbage = Announcement(Bytes::copy_from_slice(garbage));
            let error = RouterAnnouncement::decode(node, &garbage, 6783).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput);
        }
    }
}
