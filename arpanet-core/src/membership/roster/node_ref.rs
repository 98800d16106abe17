//! References to nodes as users type them.

use std::str::FromStr;

use derive_more::Display;

use super::{Roster, RosterEntry};
use crate::addr::serde_through_string;
use crate::{Error, ErrorKind, NodeAddr, NodeName, Result};

/// The address or the name of a node.
///
/// ```
/// use arpanet_core::roster::NodeRef;
/// assert!(matches!("0.2".parse()?, NodeRef::Address(_)));
/// assert!(matches!("Node2".parse()?, NodeRef::Name(_)));
/// assert!("0.256".parse::<NodeRef>().is_err());
/// # Ok::<(), arpanet_core::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Display)]
pub enum NodeRef {
    /// The node's address.
    Address(NodeAddr),
    /// The node's name.
    Name(NodeName),
}

impl NodeRef {
    /// Returns the error for a cluster without this node.
    #[must_use]
    pub fn not_found(&self) -> Error {
        let message = format!("there is no node {self} in the cluster");
        Error::new(ErrorKind::NotFound, message).with_hint("arpanet2 nodes lists the nodes")
    }
}

impl FromStr for NodeRef {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if !text.contains(|character: char| character.is_alphabetic()) {
            return text.parse().map(Self::Address);
        }
        text.parse().map(Self::Name).map_err(|_| {
            let message = format!("{text:?} is neither the address nor the name of a node");
            Error::new(ErrorKind::InvalidInput, message)
                .with_hint("use an address A.B such as 0.2, or a name that arpanet2 nodes lists")
        })
    }
}

serde_through_string!(NodeRef);

impl Roster {
    /// Returns the entry of a node, also if it was removed. A name refers to its current holder if there is one.
    #[must_use]
    pub fn find(&self, node: &NodeRef) -> Option<&RosterEntry> {
        match node {
            NodeRef::Address(address) => self.entry(*address),
            NodeRef::Name(name) => {
                let entries = self.entries().filter(|entry| entry.name == *name);
                entries.max_by_key(|entry| (!entry.removed, entry.logical_time))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::roster::{NodePublicKey, Role};

    #[test]
    fn a_name_refers_to_a_removed_node_only_while_it_is_free() {
        let entry = |index: u16| {
            let node = NodeAddr::from_index(index).unwrap();
            let key = NodePublicKey::from_bytes([0; 32]);
            RosterEntry::new(node, "web".parse().unwrap(), Role::Client, key, 1)
        };
        let find = |roster: &Roster| roster.find(&"WEB".parse().unwrap()).unwrap().node;
        let mut roster = Roster::from_iter([entry(2)]);
        roster.remove(entry(2).node);
        assert_eq!(find(&roster), entry(2).node);
        roster.merge(entry(1));
        assert_eq!(find(&roster), entry(1).node);
    }
}
