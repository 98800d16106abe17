//! Deploys the members of a group in the order of their [standing](groups::Standing), in whichever order Compose requests their starts.
//!
//! The deploy of a member is *deferred* while a member with a lower standing has yet to be deployed. Compose might request that start only
//! after the response to this one. So a deferred deploy is [detached](super::starts), and the start of the last member waits for it.

use tokio::time::sleep;

use super::journal::{Journal, Part, Progress};
use super::{Command, Commands, POLL_INTERVAL};
use crate::api::compose::Client;
use crate::docker::{Container, ContainerName, Status, labels};
use crate::error::{Error, Result};
use crate::model::{AnyContainer, Caller, Generation, Place};
use crate::services::replacement::groups;
use crate::transport::Nodes;

fn is_peer(part: &Part, member: &Container) -> bool {
    let group = member.labels().membership();
    group.is_some() && part.labels().membership() == group
}

impl Journal {
    /// Returns the members of a container's group whose start the client is certain to request.
    fn coming_peers(&self, nodes: &Nodes, member: &Container) -> Vec<&Part> {
        if self.starting_run.is_none() || self.defers_nothing {
            return Vec::new();
        }
        let mut coming = self.waiting(nodes);
        coming.retain(|part| {
            is_peer(part, member)
                && Caller::of(part.labels()) == self.starting_run
                && self.created.iter().any(|new| new.id == part.id)
        });
        coming
    }

    /// Same as [`coming_peers`](Self::coming_peers), but empty if another service would start on the member's earlier version meanwhile.
    fn awaited_peers(&self, nodes: &Nodes, member: &Container) -> Vec<&Part> {
        let coming = self.coming_peers(nodes, member);
        let service = member.labels().get(labels::SERVICE);
        let would_start_early = |part: &&Part| {
            let dependencies = || part.labels().dependencies();
            let is_awaited = |peer: &&Part| dependencies().any(|own| own.service == peer.service());
            !is_peer(part, member)
                && dependencies().any(|own| own.service == service && own.awaits_health)
                && !coming.iter().all(is_awaited)
        };
        if self.waiting(nodes).iter().any(would_start_early) {
            return Vec::new();
        }
        coming
    }

    /// Whether a successor in a group has a detached deploy.
    fn has_detached_member(&self, is_meant: impl Fn(&Part) -> bool) -> bool {
        self.created.iter().any(|part| {
            let progress = self.deploys.get(part.key()).map(|(_, progress)| *progress);
            progress == Some(Progress::Detached)
                && part.labels().membership().is_some()
                && Generation::of(part.labels()).is_some()
                && is_meant(part)
        })
    }
}

impl Command {
    /// Whether one of some members must be deployed before a successor.
    fn has_precedence(&self, others: &[&Part], successor: &Container) -> bool {
        let standing = |replica: &ContainerName| {
            groups::standing(&self.inventories.site, |known| known.replica() == replica)
        };
        (others.iter()).any(|other| standing(&other.replica) < standing(successor.replica()))
    }

    /// Whether the deploy of a successor waits for a start that the client has yet to request.
    pub(super) fn awaits_client(&self, successor: &Container) -> bool {
        let (nodes, journal) = (self.nodes(), self.journal.lock());
        self.has_precedence(&journal.awaited_peers(&nodes, successor), successor)
    }

    /// # Errors
    /// If the deploy is deferred, and the command has failed or ended. The member then keeps its version.
    pub(super) fn is_deferred(&self, successor: &Container) -> Result<bool> {
        let (nodes, journal) = (self.nodes(), self.journal.lock());
        let mut others = journal.awaited_peers(&nodes, successor);
        let is_deployed =
            |part: &&Part| is_peer(part, successor) && journal.deploys.contains_key(part.key());
        others.extend(journal.created.iter().filter(is_deployed));
        match &journal.failure {
            _ if !self.has_precedence(&others, successor) => Ok(false),
            Some(failure) => Err(failure.clone()),
            None if journal.is_over => Err(Error::conflict("a later command has taken over")),
            None => Ok(true),
        }
    }

    /// Waits for the detached deploys of a group, if a container is its last member. Dependent services then start after the change of leader.
    pub(super) async fn wait_for_group(&self, member: &Container) {
        let must_wait = || {
            let (nodes, journal) = (self.nodes(), self.journal.lock());
            journal.failure.is_none()
                && journal.has_detached_member(|part| is_peer(part, member))
                && journal.coming_peers(&nodes, member).is_empty()
        };
        while member.labels().membership().is_some() && must_wait() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Commands {
    /// Returns the health that Compose gets for a successor whose start has returned, although it does not run yet.
    ///
    /// Its predecessor serves meanwhile. A member that depends on it must not wait, because each would wait for the other.
    pub(in crate::api) fn health_while_deferred(
        &self,
        successor: &Container,
    ) -> Option<&'static str> {
        if successor.place() != Place::Next || successor.status() != Status::Created {
            return None;
        }
        let command = self
            .select(|journal| journal.has_detached_member(|part| part.key() == successor.key()))?;
        let (nodes, journal) = (command.nodes(), command.journal.lock());
        if journal.coming_peers(&nodes, successor).is_empty() {
            Some("starting")
        } else {
            Some("healthy")
        }
    }

    /// Deploys a deferred successor now, because its client is about to run a `post_start` hook in it.
    pub(in crate::api) async fn end_deferral(&self, id: &str, client: Client) {
        let is_pending = |journal: &Journal| {
            journal.has_run(client) && journal.has_detached_member(|part| part.id == id)
        };
        if let Some(command) = self.select(is_pending) {
            let _activity = command.begin_activity();
            command.journal.lock().defers_nothing = true;
            while is_pending(&command.journal.lock()) {
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}
