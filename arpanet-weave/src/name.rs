//! The names of weave routers. They have the form of Ethernet addresses, and the bridge uses its router's name as its address.

use std::fmt;
use std::str::FromStr;

use arpanet_core::{Error, ErrorKind, NodeAddr};
use hex::FromHex;

use crate::error::backend_error;

/// The first bytes of the names that arpanet2 assigns: locally administered, and not used for other links.
const PREFIX: [u8; 4] = [0x06, 0xA2, 0x0A, 0xFF];

/// The name of a weave router.
///
/// ```
/// use arpanet_weave::PeerName;
/// let name = PeerName::from_node("2.12".parse()?);
/// assert_eq!(name.to_string(), "06:a2:0a:ff:02:0c");
/// assert_eq!("06:a2:0a:ff:02:0c".parse::<PeerName>()?, name);
/// assert!("h1".parse::<PeerName>().is_err());
/// # Ok::<(), arpanet_core::Error>(())
/// ```
#[derive(derive_more::Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[debug("{self}")]
pub struct PeerName([u8; 6]);

impl PeerName {
    /// Derives the name of a node's router from the node's unique address.
    #[must_use]
    pub const fn from_node(node: NodeAddr) -> Self {
        let [p, q, r, s] = PREFIX;
        let [a, b] = node.octets();
        Self([p, q, r, s, a, b])
    }

    /// Returns the node that the name belongs to. `None` if arpanet2 has not assigned the name.
    #[must_use]
    pub fn node(self) -> Option<NodeAddr> {
        let [p, q, r, s, a, b] = self.0;
        ([p, q, r, s] == PREFIX)
            .then(|| NodeAddr::new(a, b))
            .flatten()
    }
}

impl FromStr for PeerName {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let mut name = [0; 6];
        let mut parts = text.split(':');
        for byte in &mut name {
            let digits = parts.next().unwrap_or_default();
            [*byte] = <[u8; 1]>::from_hex(digits).map_err(|_| invalid_name(text))?;
        }
        match parts.next() {
            None => Ok(Self(name)),
            Some(_) => Err(invalid_name(text)),
        }
    }
}

fn invalid_name(text: &str) -> Error {
    backend_error(
        ErrorKind::InvalidInput,
        format!("{text:?} is not a valid name of a weave router"),
    )
    .with_hint("use the form 06:a2:0a:ff:02:0c")
}

impl fmt::Display for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique_and_reversible() {
        let names: BTreeSet<PeerName> = (0..=u16::MAX)
            .filter_map(NodeAddr::from_index)
            .map(|node| {
                let name = PeerName::from_node(node);
                assert_eq!(name.node(), Some(node));
                assert_eq!(name.to_string().parse::<PeerName>().unwrap(), name);
                name
            })
            .collect();
        assert_eq!(names.len(), 65_534);
    }

    #[test]
    fn names_are_locally_administered_unicast_addresses() {
        assert_eq!(PREFIX[0] & 0b11, 0b10);
    }

    #[test]
    fn rejects_invalid_names() {
        let unmanaged: PeerName = "0a:00:00:00:00:01".parse().unwrap();
        assert_eq!(unmanaged.node(), None);
        for bad in [
            "",
            "06:a2:0a:ff:02",
            "06:a2:0a:ff:02:0c:00",
            "6:a2:0a:ff:2:c",
            "06-a2-0a-ff-02-0c",
        ] {
            assert_eq!(
                bad.parse::<PeerName>().unwrap_err().kind(),
                ErrorKind::InvalidInput,
                "{bad}"
            );
        }
    }
}
