//! Knows which runs of Compose are still connected. A run keeps a connection open until it ends, however slow it is.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::Client;
use crate::transport::ClientConnection;

/// The runs of this node's clients.
#[derive(Debug, Default)]
pub(in crate::api) struct Runs {
    /// The open connections of each run with a trace id. The other runs look alike, so a `compose logs` would keep them all alive.
    connections: Mutex<BTreeMap<Client, Vec<ClientConnection>>>,
    /// The project and the client of each open stream of events, as for an attached `up`.
    followers: Mutex<Vec<Weak<(String, Client)>>>,
}

impl Runs {
    pub(in crate::api) fn note_request(&self, client: Client, connection: &ClientConnection) {
        if client.trace_id().is_some() {
            let mut all = self.connections.lock();
            all.retain(|_, own| {
                own.retain(|other| other.is_open() && other != connection);
                !own.is_empty()
            });
            all.entry(client).or_default().push(connection.clone());
        }
    }

    pub(super) fn is_connected(&self, client: Client) -> bool {
        (self.connections.lock().get(&client))
            .is_some_and(|own| own.iter().any(ClientConnection::is_open))
    }

    /// Notes a stream of a project's events, which lasts as long as the result.
    pub(in crate::api) fn note_follower(
        &self,
        project: &str,
        client: Client,
    ) -> Arc<(String, Client)> {
        let mut followers = self.followers.lock();
        let stream = Arc::new((project.to_owned(), client));
        followers.retain(|other| other.strong_count() > 0);
        followers.push(Arc::downgrade(&stream));
        stream
    }

    /// Whether a client follows the events of a project. It then inspects containers at any time, and stays after its last start.
    pub(super) fn follows(&self, project: &str, client: Client) -> bool {
        (self.followers.lock().iter().filter_map(Weak::upgrade))
            .any(|other| other.0 == project && other.1 == client)
    }
}
