//! A container whose engine is unreachable.

use super::{AnyContainer, ContainerSummary, DISPOSABLE_HINT, Link, LinkState, Node, Place};
use crate::error::Error;

/// The last known state of a container whose engine is unreachable. It can still run, because its host can be only cut off.
#[derive(Debug, Clone)]
pub struct LostContainer<L = LinkState> {
    pub node: Node<L>,
    pub summary: ContainerSummary,
    /// Whether it still gets traffic, because only its engine does not respond.
    pub serves: bool,
    /// Whether a client has stopped it since. Its `summary` then does not run.
    pub is_stopped: bool,
}

impl<L: Link> LostContainer<L> {
    /// Returns the container without the connection to its node.
    pub fn snapshot(&self) -> LostContainer {
        LostContainer {
            node: self.node.snapshot(),
            summary: self.summary.clone(),
            serves: self.serves,
            is_stopped: self.is_stopped,
        }
    }

    pub fn is_on_hidden_node(&self) -> bool {
        self.node.is(|info| info.is_hidden)
    }

    /// Returns the error for a request that needs the container.
    pub fn unreachable(&self) -> Error {
        let (container, name, node) = (&self.summary, &self.summary.name, &self.node.name);
        let error = self.node.unreachable(&format!("the container {name} is"));
        match &container.data {
            _ if self.is_on_hidden_node() => error.with_hint(format!(
                "it has hidden its Docker API: run the command on {node}, or arpanet2 expose docker"
            )),
            Some(data) => {
                let subject = format!("the container {name} and {data} are");
                let mut error = self.node.unreachable(&subject);
                if container.has_only_anonymous_volumes() {
                    error.hint = error.hint.map(|hint| format!("{hint}; {DISPOSABLE_HINT}"));
                }
                error
            }
            None if container.place() == Place::Next => {
                let subject = format!("the successor of {} is", container.replica());
                (self.node.unreachable(&subject))
                    .with_hint("run docker compose up again, which uses the other nodes")
            }
            None if self.node.hangs() => error,
            None => error.with_hint(format!(
                "start {node}, or replace the container: docker compose up, or docker rm -f {name}"
            )),
        }
    }
}
