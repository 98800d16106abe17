//! The label `arpanet.node`, which limits the nodes of a container.

use std::str::FromStr;

use crate::membership::node_labels::NodeLabels;
use crate::{Error, ErrorKind, NodeAddr, Result};

const SYNTAX_HINT: &str =
    "use a list of NODE, !NODE, KEY=VALUE and KEY!=VALUE, separated by commas";

/// The nodes on which a container may run: a list of terms, separated by commas. The default allows all nodes.
///
/// | term | meaning |
/// | --- | --- |
/// | `node3`, `0.3` | This node, or another one that the list names |
/// | `disk=ssd` | A node with this label |
/// | `gpu` | A node that has a label with this key, or another one that the list names |
/// | `!node3`, `!gpu`, `!disk=ssd`, `disk!=ssd` | The opposite |
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Constraint(Vec<Term>);

/// The properties of a node that a [`Constraint`] can name.
#[derive(Debug, Clone, Copy, derive_more::Constructor)]
pub struct NodeProperties<'a> {
    address: NodeAddr,
    name: &'a str,
    labels: &'a NodeLabels,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Term {
    is_negated: bool,
    name: String,
    value: Option<String>,
}

impl FromStr for Constraint {
    type Err = Error;

    /// Ignores spaces, and quotes around the list. `==` means `=`, as in Swarm.
    fn from_str(text: &str) -> Result<Self> {
        let terms = text.trim().trim_matches(['"', '\'']).split(',');
        let terms = terms.map(str::trim).filter(|term| !term.is_empty());
        terms.map(Term::parse).collect::<Result<_>>().map(Self)
    }
}

impl Term {
    fn parse(text: &str) -> Result<Self> {
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value.strip_prefix('=').unwrap_or(value).trim())),
            None => (text, None),
        };
        let plain = name.strip_prefix('!');
        let plain = plain.or_else(|| name.strip_suffix('!').filter(|_| value.is_some()));
        let (is_negated, name) = (plain.is_some(), plain.unwrap_or(name).trim());
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._/-".contains(&byte);
        if name.is_empty() || !name.bytes().all(is_allowed) {
            let message = format!("{:?} in arpanet.node is not valid", Error::sanitize(text));
            return Err(Error::new(ErrorKind::InvalidInput, message).with_hint(SYNTAX_HINT));
        }
        Ok(Self {
            is_negated,
            name: name.to_owned(),
            value: value.map(str::to_owned),
        })
    }

    fn matches(&self, node: NodeProperties<'_>) -> bool {
        let label = node.labels.get(&self.name);
        match &self.value {
            Some(value) => label == Some(value),
            None => {
                node.name.eq_ignore_ascii_case(&self.name)
                    || node.address.to_string() == self.name
                    || label.is_some()
            }
        }
    }

    const fn is_alternative(&self) -> bool {
        !self.is_negated && self.value.is_none()
    }
}

impl Constraint {
    /// Rejects a name that matches no node and no label. A misspelt negated name would otherwise
    /// allow the very node that it should exclude.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] for the first such name.
    pub fn check_names(&self, nodes: &[NodeProperties<'_>]) -> Result<()> {
        let is_known = |term: &&Term| {
            (nodes.iter()).any(|node| term.matches(*node) || node.labels.contains_key(&term.name))
        };
        let Some(unknown) = self.0.iter().find(|term| !is_known(term)) else {
            return Ok(());
        };
        let name = &unknown.name;
        let message = format!("{name} in arpanet.node is neither a node nor a label of a node");
        Err(Error::new(ErrorKind::InvalidInput, message)
            .with_hint(format!("arpanet2 nodes lists them; {SYNTAX_HINT}")))
    }

    /// Returns the end of a sentence about a node that does not satisfy this constraint.
    #[must_use]
    pub fn violation(&self, node: NodeProperties<'_>) -> Option<String> {
        let (alternatives, required): (Vec<&Term>, Vec<&Term>) =
            self.0.iter().partition(|term| term.is_alternative());
        if !alternatives.is_empty() && !alternatives.iter().any(|term| term.matches(node)) {
            return Some("is not selected by arpanet.node".to_owned());
        }
        let term = (required.iter()).find(|term| term.matches(node) == term.is_negated)?;
        Some(match (&term.value, term.is_negated) {
            (Some(value), false) => format!("does not have the label {}={value}", term.name),
            (Some(value), true) => format!("has the label {}={value}", term.name),
            (None, _) => format!("is excluded by !{}", term.name),
        })
    }
}
